"""The documentation site. CI builds the real one in a step of its own."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

from fabfile.common.resources import RESOURCES_DIR
from fabfile.common.version import PREVIOUS_VERSION
from tests.commands.testing import SITE_STEP, full_steps
from tests.support.markdown import DOCS_DIR, page_id
from tests.support.toolkit_releases import RELEASE_COMMITS

CONFIG = (RESOURCES_DIR / "zensical.toml").read_text()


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


def test_ci_builds_the_site() -> None:
    parts = re.findall(r"--full (\S+)", (RESOURCES_DIR / ".ci/run").read_text())
    assert SITE_STEP in full_steps(",".join(parts).split(","), "")


@pytest.mark.parametrize(
    "page", [p for p in sorted(DOCS_DIR.rglob("*.md")) if "development" not in p.parts[-2:]], ids=page_id
)
def test_page_for_users_names_no_test_and_no_earlier_release(page):
    """Only the upgrade guide names one, the release from which a cluster can upgrade."""
    allowed = {"{}.{}.0".format(*PREVIOUS_VERSION)} if page.name == "upgrade.md" else set()
    text = page.read_text(encoding="utf-8")
    assert {*re.findall(r"\btest_\w+", text), *RELEASE_COMMITS.keys() & re.findall(r"\d[\d.]*\d", text)} <= allowed
