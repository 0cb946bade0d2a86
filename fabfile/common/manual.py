"""Find the documentation pages that hints cite.

Messages cite a page by its path in a checkout. The wheel contains the pages, and `nexus help PAGE` prints them.
"""

from __future__ import annotations

import re
from pathlib import Path

from .resources import RESOURCES_DIR

_DOCS_DIR = RESOURCES_DIR / "docs"
# Alerts already include the command, because they are sent from hosts.
_CITATION = re.compile(r"(?:nexus help )?(?<![\w./-])docs/([\w/-]+)\.md(?:#[\w-]+)?")


def find_page(name: str) -> Path | None:
    """Return the page for `runbook/host-down` or `docs/runbook/host-down.md`, or the index for `runbook`, if it exists."""
    name = name.partition("#")[0].removeprefix("docs/").removesuffix(".md").removesuffix("/")
    pages = {str(path.relative_to(_DOCS_DIR)): path for path in _DOCS_DIR.rglob("*.md")}
    return pages.get(f"{name}.md") or pages.get(f"{name}/index.md")


def cite_by_command(text: str, program: str) -> str:
    """Replace the path of each page in `text` with the command that prints it. The user's own files are not affected."""
    return _CITATION.sub(lambda match: f"{program} help {match[1]}" if find_page(match[1]) else match[0], text)
