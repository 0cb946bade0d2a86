"""The documentation site. CI builds the real one in a step of its own.

These cases need real processes. The others are in tests/unit.
"""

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
from selenium.webdriver import ActionChains

from tests.commands.testing import SITE_STEP
from tests.support.browser import open_browser, wait_until
from tests.support.markdown import DOCS_DIR
from tests.unit.docs.test_site import CONFIG

# The search dialog is in a shadow root.
SEARCH_RESULTS = "return [...document.body.children].flatMap(e => [...e.shadowRoot?.querySelectorAll('a') ?? []]).join()"


def build(project: Path, config: str) -> subprocess.CompletedProcess[str]:
    (project / "zensical.toml").write_text(config)
    return subprocess.run([sys.executable, "-m", *SITE_STEP.arguments], cwd=project, capture_output=True, text=True)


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
