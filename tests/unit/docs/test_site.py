"""The site's navigation, strict build and search. `./inv test` builds the real site in a step of its own."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest
from markdown_it import MarkdownIt
from selenium.webdriver import ActionChains

from fabfile.common.resources import RESOURCES_DIR
from tests.commands.testing import CAN_BUILD_SITE, SITE_STEP, default_steps
from tests.support.browser import open_browser, wait_until
from tests.support.markdown import DOCS_DIR, page_id

pytestmark = pytest.mark.skipif(not CAN_BUILD_SITE, reason="the site generator requires Python 3.11")

CONFIG = (RESOURCES_DIR / "zensical.toml").read_text()
# The search dialog is in a shadow root.
SEARCH_RESULTS = "return [...document.body.children].flatMap(e => [...e.shadowRoot?.querySelectorAll('a') ?? []]).join()"


def build(project: Path, config: str) -> subprocess.CompletedProcess[str]:
    (project / "zensical.toml").write_text(config)
    return subprocess.run([sys.executable, "-m", *SITE_STEP.arguments], cwd=project, capture_output=True, text=True)


def test_navigation_lists_every_page_once() -> None:
    pages = (str(page.relative_to(DOCS_DIR)) for page in DOCS_DIR.rglob("*.md"))
    assert sorted(re.findall(r'"(\S+\.md)"', CONFIG)) == sorted(pages)


@pytest.mark.parametrize("page", sorted(DOCS_DIR.rglob("*.md")), ids=page_id)
def test_page_has_the_same_structure_as_on_github(page: Path) -> None:
    """The site's parser needs a blank line before a list, and four spaces before a block in a list item."""
    from markdown import markdown

    text = page.read_text(encoding="utf-8")
    options = {"pymdownx.highlight": {"use_pygments": False}}
    site = markdown(text, extensions=["tables", "pymdownx.superfences", *options], extension_configs=options)
    block = re.compile(r"<(/?(?:[ou]l|li|pre|table|h\d))\b")
    assert block.findall(site) == block.findall(MarkdownIt().enable("table").render(text))


def test_default_tier_builds_the_site() -> None:
    assert SITE_STEP in default_steps(unit=False, only="")


@pytest.mark.slow
@pytest.mark.parametrize(("link", "is_valid"), [("a.md#title", True), ("gone.md", False), ("a.md#gone", False)])
def test_build_fails_on_a_broken_link(tmp_path: Path, link: str, is_valid: bool) -> None:
    shutil.copytree(DOCS_DIR / "assets", tmp_path / "docs/assets")
    (tmp_path / "docs/index.md").write_text(f"[link]({link})\n")
    (tmp_path / "docs/a.md").write_text("# Title\n")
    result = build(tmp_path, re.sub(r"(?ms)^nav = .*?^\]", "", CONFIG))
    assert (result.returncode == 0) == is_valid, result.stderr


@pytest.fixture
def site_url(tmp_path: Path) -> Iterator[str]:
    shutil.copytree(DOCS_DIR, tmp_path / "docs")
    result = build(tmp_path, CONFIG)
    assert result.returncode == 0, result.stderr
    with ThreadingHTTPServer(
        ("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path / "build/site")
    ) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


@pytest.mark.slow
def test_search_works_without_third_party_requests(site_url: str, tmp_path: Path) -> None:
    external = re.compile(r'(?:\bsrc|<link [^>]*href)="(?:https?:)?//')
    assert [page for page in tmp_path.glob("build/site/**/*.html") if external.search(page.read_text("utf-8"))] == []
    with open_browser() as browser:
        browser.set_window_size(1400, 900)
        browser.get(site_url)
        wait_until(lambda: browser.execute_script("return [...document.body.children].some(e => e.shadowRoot)"))
        browser.find_element("css selector", ".md-search__button").click()
        wait_until(lambda: browser.execute_script("return !!document.activeElement.shadowRoot"))
        ActionChains(browser).send_keys("drain_timeout").perform()
        wait_until(lambda: "#drain_timeout" in browser.execute_script(SEARCH_RESULTS))
        requests = browser.execute_script("return performance.getEntriesByType('resource').map(entry => entry.name)")
    assert [url for url in requests if not url.startswith(site_url)] == []
