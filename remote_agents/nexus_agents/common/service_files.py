"""Install a service's file. A deploy sends this module with a script, so it imports only the standard library."""

import os
import shutil
import tempfile
from pathlib import Path


def install_file(path: Path, mode: int, group: str, content: bytes) -> None:
    """Write the file atomically. Its two directories are accessible to the same users."""
    for directory in (path.parent.parent, path.parent):
        directory.mkdir(0o700, exist_ok=True)
        shutil.chown(directory, os.geteuid(), group)
        directory.chmod(0o750 if mode & 0o040 else 0o700)
    # The name is visible to the probe, so that the remains of an interrupted write are pruned.
    descriptor, temporary = tempfile.mkstemp(prefix="new-", dir=path.parent)
    try:
        with open(descriptor, "wb") as file:
            shutil.chown(temporary, group=group)
            os.fchmod(descriptor, mode)
            file.write(content)
            file.flush()
            os.fsync(descriptor)
        os.replace(temporary, path)
    finally:
        Path(temporary).unlink(missing_ok=True)
    for directory in path.parents[:3]:
        _sync_directory(directory)


def _sync_directory(directory: Path) -> None:
    """Make the directory's entries survive a power loss."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
