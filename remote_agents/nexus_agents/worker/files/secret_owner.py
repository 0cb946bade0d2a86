"""The `secret-owner` subcommand: give a container's secret files to its user.

Usage: `nexus-agents.pyz secret-owner INSTANCE IMAGE USER`

Programs such as ssh refuse a key that other users can read. The worker agent cannot change owners, so the container's unit
runs this as root before each start. Only root can write to the directory, and no program of the image runs.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path

from ..images.users import default_user, resolve_id
from ..units.service import RUNTIME_DIR
from .staging import instance_dir


def main(argv: Sequence[str]) -> int:
    """Return 0, or 1 after printing the error. USER is empty for the image's default user."""
    instance, image, user = argv
    try:
        user = user or default_user(image)
        uid = resolve_id(image, "passwd", user.partition(":")[0])
        restrict(Path(instance_dir(instance, RUNTIME_DIR), "secrets"), uid, may_switch_user=not user)
    except OSError as error:
        print(f"cannot set the owner of the secret files: {error}", file=sys.stderr)
        return 1
    return 0


def restrict(directory: Path, uid: int, *, may_switch_user: bool) -> None:
    """Make the files in `directory` readable by `uid` only.

    An image that names no user often starts as root and reads its passwords later as another user, which is unknown here.
    With `may_switch_user`, single-line values therefore stay readable inside the container.
    """
    for path in directory.iterdir():
        os.chown(path, uid, -1)
        if not may_switch_user or b"\n" in path.read_bytes():
            path.chmod(0o400)
