"""Links, anchors and repository paths resolve, both in the Markdown files and in the hints of the code."""

from __future__ import annotations

import re
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest

from fabfile.common.manual import find_page
from fabfile.common.resources import RESOURCES_DIR
from tests.support.markdown import CURRENT_PAGES, DOCS_DIR, PAGES, anchors, links, page_id

TOP_LEVEL = ("fabfile/", "remote_agents/", "templates/", "tests/", "docs/", "examples/", "benchmarks/")
# The docs abbreviate the path of a source file by omitting one of these directories.
BASES = ("", "fabfile", "remote_agents", "remote_agents/nexus_agents", "remote_agents/scripts")


def missing_paths(text: str) -> list[str]:
    """Return the paths in inline code that start at the top level or name a source file, and do not exist."""
    spans = re.findall(r"`([^`]+)`", re.sub(r"```.*?```", "", text, flags=re.S))
    words = (word.partition("::")[0] for span in spans for word in span.split())
    paths = (word for word in words if re.fullmatch(r"\w[\w.-]*/[\w./-]*", word))
    return [
        path
        for path in paths
        if (path.startswith(TOP_LEVEL) or path.endswith((".py", ".sh", ".j2")))
        and not any((RESOURCES_DIR / base / path).exists() for base in BASES)
    ]


@pytest.mark.parametrize("page", CURRENT_PAGES, ids=page_id)
def test_paths_in_page_exist(page: Path) -> None:
    assert missing_paths(page.read_text()) == []


def test_missing_paths_are_detected() -> None:
    text = (
        "`fabfile/gone/` `pytest tests/gone.py::test_a` `ssh/gone.py` `session/ssh/fleet.py` `/etc/gone.sh` `nexus/primary`"
    )
    assert missing_paths(text) == ["fabfile/gone/", "tests/gone.py", "ssh/gone.py"]


def missing_tests(text: str) -> list[str]:
    """Return the references of the form `tests/PATH.py::NAME` whose file does not define that test."""
    cited = re.findall(r"`(tests/[\w/]+\.py)::(\w+)", text)
    return [f"{path}::{name}" for path, name in cited if f"\ndef {name}(" not in (RESOURCES_DIR / path).read_text()]


def test_every_requirement_names_a_test_that_exists() -> None:
    text = (DOCS_DIR / "development/requirements.md").read_text()
    evidence = {row.split(" | ")[-1] for row in text.splitlines() if row.startswith("| ")} - {"Test |"}
    assert [cell for cell in evidence if not cell.startswith(("`tests/", "Cannot be run: "))] == []
    assert missing_tests(text) == []
    assert missing_tests("`tests/unit/docs/test_links.py::test_gone`")


def resolves(link: str, source: Path) -> bool:
    """Return whether the file and the anchor of a relative link in `source` exist."""
    path, _, anchor = unquote(link).partition("#")
    target = (source.parent / path).resolve() if path else source
    return target.exists() and (not anchor or target.suffix != ".md" or anchor in anchors(target))


def relative_links(page: Path) -> list[str]:
    return [link for link in links(page) if not urlsplit(link).scheme]


@pytest.mark.parametrize("page", PAGES, ids=page_id)
def test_links_resolve(page: Path) -> None:
    broken = [link for link in relative_links(page) if not resolves(link, page)]
    assert not broken, " ".join(broken)


def test_index_lists_every_guide() -> None:
    guides = DOCS_DIR / "guides"
    assert {page.name for page in guides.glob("*.md")} - set(links(guides / "index.md")) == {"index.md"}


def test_broken_links_are_detected(tmp_path: Path) -> None:
    page = tmp_path / "a.md"
    page.write_text("# The `a.b_c` key\n[1](#the-ab_c-key) [2](a.md#gone) ![3](b.svg) [4](https://example.org) `[5](c.md)`")
    assert [link for link in relative_links(page) if not resolves(link, page)] == ["a.md#gone", "b.svg"]


@pytest.mark.parametrize("page", [page for page in PAGES if DOCS_DIR in page.parents], ids=page_id)
def test_links_stay_in_the_site(page: Path) -> None:
    """The site has only the files in docs/, and no directory listings. Name anything else in inline code."""
    targets = {link: (page.parent / (urlsplit(link).path or page.name)).resolve() for link in relative_links(page)}
    assert [link for link, target in targets.items() if DOCS_DIR not in target.parents or target.is_dir()] == []


def test_pages_named_in_the_code_exist() -> None:
    patterns = ("fabfile/**/*", "remote_agents/**/*", "templates/**/*", "examples/**/*", "docs/examples/**/*", "*.yml")
    files = (file for pattern in patterns for file in RESOURCES_DIR.glob(pattern))
    broken = [
        f"{page_id(file)}: {path}"
        for file in files
        if file.suffix in (".py", ".sh", ".j2", ".js", ".yml", ".yaml")
        for path in re.findall(r"(?:(?<![\w/])|(?<=\\n))docs/[\w./-]+\.\w+(?:#[\w-]+)?", file.read_text(encoding="utf-8"))
        if not resolves(path, RESOURCES_DIR / "README.md")
    ]
    assert not broken, "\n".join(broken)


def test_pages_of_help_commands_exist():
    """Alerts and hints also name a page as the argument of `nexus help`."""
    files = [*RESOURCES_DIR.glob("fabfile/**/*.py"), *RESOURCES_DIR.glob("remote_agents/**/*.py"), *CURRENT_PAGES]
    pattern = r"(?:nexus|inv) help ((?:docs|guides|concepts|reference|runbook)[\w/#-]*(?:\.md)?)"
    names = {name for file in files for name in re.findall(pattern, file.read_text(encoding="utf-8"))}
    assert names
    assert [name for name in names if not find_page(name)] == []
