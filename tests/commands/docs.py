"""The `docs` command, which regenerates the reference and builds the documentation site."""

from __future__ import annotations

import subprocess
import sys

from invoke.context import Context

from fabfile.common.errors import NexusError
from fabfile.common.resources import RESOURCES_DIR
from fabfile.session.console.command import command
from fabfile.session.console.output import print_message
from tests.commands.testing import SITE_STEP


@command()
def docs(c: Context, debug: bool = False) -> None:
    """Regenerate the reference pages and JSON Schemas, and build the site in build/site. Fails on a broken link."""
    from fabfile.common.atomic_write import write_atomically
    from tests.commands.generated_docs import generated

    for path, text in generated().items():
        if not path.is_file() or path.read_text(encoding="utf-8") != text:
            path.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(path, text.encode(), 0o644)
            print_message(f"{path.relative_to(RESOURCES_DIR)}: written")
    if subprocess.run([sys.executable, "-m", *SITE_STEP.arguments], cwd=RESOURCES_DIR).returncode:
        raise NexusError("the site failed to build", "fix the problems above, then run ./inv docs again")
    print_message("The site is in build/site. To preview it: .venv/bin/zensical serve")
