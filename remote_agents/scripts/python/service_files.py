"""Install or remove the secrets, project files, registry logins and certificates of services.

usage: service_files install   stdin: a JSON list of [PATH, MODE, GROUP, CONTENT IN BASE64]
       service_files remove    stdin: a JSON list of paths

A path has the form DIRECTORY/APPLICATION/NAME. Only the directories of the given applications are changed, so several
applications can be deployed at the same time.
"""

import base64
import json
import os
import shutil
import sys
import tempfile
from contextlib import suppress
from pathlib import Path


def install(path: Path, mode: int, group: str, content: bytes) -> None:
    """Write the file atomically. Its two directories are accessible to the same users."""
    for directory in (path.parent.parent, path.parent):
        directory.mkdir(0o700, exist_ok=True)
        shutil.chown(directory, os.geteuid(), group)
        directory.chmod(0o750 if mode & 0o040 else 0o700)
    # The name is visible to the probe, so that the remains of an interrupted write are pruned.
    descriptor, temporary = tempfile.mkstemp(prefix="new-", dir=path.parent)
    with open(descriptor, "wb") as file:
        shutil.chown(temporary, group=group)
        os.fchmod(descriptor, mode)
        file.write(content)
        file.flush()
        os.fsync(descriptor)
    os.replace(temporary, path)


def sync_directory(directory: Path) -> None:
    """Make the directory's entries survive a power loss."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def main(argv: list[str]) -> int:
    """Run the command in `argv`, and return the exit code."""
    request = json.load(sys.stdin)
    try:
        if argv == ["install"]:
            for path, mode, group, content in request:
                install(Path(path), int(mode, 8), group, base64.b64decode(content))
            for directory in {parent for path, *_ in request for parent in list(Path(path).parents)[:3]}:
                sync_directory(directory)
        else:
            for path in map(Path, request):
                path.unlink(missing_ok=True)
                with suppress(OSError):  # it has other files
                    path.parent.rmdir()
    except (OSError, LookupError) as error:
        print(error, file=sys.stderr)
        return 1
    return 0
