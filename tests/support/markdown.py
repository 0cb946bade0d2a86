"""Find the repository's Markdown pages, and read their code blocks, links and anchors as GitHub does."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from markdown_it import MarkdownIt
from markdown_it.token import Token

from fabfile.common.resources import RESOURCES_DIR

DOCS_DIR = RESOURCES_DIR / "docs"
PAGES = sorted(
    page
    for pattern in ("*.md", "docs/**/*.md", "examples/**/*.md", "benchmarks/*.md")
    for page in RESOURCES_DIR.glob(pattern)
)
# The changelog describes earlier releases, whose commands, keys and files may be gone.
CURRENT_PAGES = [page for page in PAGES if page.name != "CHANGELOG.md"]


@dataclass(frozen=True, slots=True)
class CodeBlock:
    """A fenced code block. `line` is the 1-based line of its opening fence."""

    language: str
    text: str
    line: int


def page_id(page: Path) -> str:
    """Return the page's path in the repository, for test ids."""
    return str(page.relative_to(RESOURCES_DIR))


@cache
def _tokens(page: Path) -> list[Token]:
    return MarkdownIt().enable("table").parse(page.read_text(encoding="utf-8"))


def _inline_tokens(page: Path) -> list[Token]:
    return [child for token in _tokens(page) for child in token.children or ()]


def code_blocks(page: Path) -> list[CodeBlock]:
    """Return the fenced code blocks, including those in lists."""
    return [CodeBlock(t.info.strip(), t.content, t.map[0] + 1) for t in _tokens(page) if t.type == "fence" and t.map]


def code_spans(page: Path) -> list[str]:
    """Return the text of each piece of inline code."""
    return [token.content for token in _inline_tokens(page) if token.type == "code_inline"]


def links(page: Path) -> list[str]:
    """Return the targets of all links and images."""
    return [str(token.attrs[name]) for token in _inline_tokens(page) for name in ("href", "src") if name in token.attrs]


def headings(page: Path) -> list[str]:
    """Return the text of each heading, without markup."""
    tokens = _tokens(page)
    return [
        "".join(child.content for child in tokens[index + 1].children or ())
        for index, token in enumerate(tokens)
        if token.type == "heading_open"
    ]


def anchors(page: Path) -> set[str]:
    """Return the anchors of the headings. Repeated headings are numbered."""
    counts = Counter(re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", "-") for text in headings(page))
    return {f"{slug}-{number}" if number else slug for slug, count in counts.items() for number in range(count)}
