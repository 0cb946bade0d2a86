"""The `volume-owner` subcommand: give an empty volume to a container's user.

Usage: `nexus-agents.pyz volume-owner IMAGE USER PATH MOUNT`

The volumes unit runs this as root before each start. USER is empty for the image's default user. MOUNT is the value of
Docker's `--mount` for the volume at PATH.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

from ...common.untrusted_paths import change_owner
from ..images.users import created_container, default_user, resolve_id

_IGNORED = ("lost+found", ".nexus-ops")


def main(argv: Sequence[str]) -> int:
    """Change the volume's owner if the volume is empty. Return the exit code: 0, or 1 after printing the error."""
    image, user, path, mount = argv
    try:
        has_data = any(name not in _IGNORED for name in os.listdir(path))
        if has_data or (not user and os.stat(path).st_uid != 0) or not (owner := resolve_owner(image, user)):
            return 0
        if user:
            # Creating a container copies the image's files into the volume. They must change owner too.
            with created_container(image, "--mount", mount):
                pass
            change_owner(path, *owner, _IGNORED)
        else:
            os.chown(path, *owner)
    except OSError as error:
        print(f"cannot set the owner of {path}: {error}", file=sys.stderr)
        return 1
    return 0


def resolve_owner(image: str, user: str) -> tuple[int, int] | None:
    """Return the UID and the GID, which is -1 if no group is given. Return None if the image has no such user."""
    try:
        name, _, group = (user or default_user(image)).partition(":")
        if not name:
            return None
        return resolve_id(image, "passwd", name), resolve_id(image, "group", group) if group else -1
    except OSError as error:  # not fatal: `docker run` reports a missing image or user more precisely
        print(f"cannot look up the user of {image}: {error}", file=sys.stderr)
        return None
