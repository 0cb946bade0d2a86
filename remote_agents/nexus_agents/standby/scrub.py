"""Find damaged data in an image, and record it in the image's state. Functions raise OSError.

The active host reports its damage. A standby's damage makes the active host send a full copy.
"""

from __future__ import annotations

import errno
import os
import stat
from dataclasses import replace
from pathlib import Path

from ..common.notify import log
from ..common.runtime import wall_time
from ..protocol.standby import ImageState
from . import btrfs, contents
from .image import Image

INTERVAL = 7 * 86400.0  # seconds between two scrubs
_SUSPECT_INTERVAL = 600.0  # the same while the image is damaged, or a transfer cannot read it
_READ_SIZE = 1 << 20  # bytes


def is_due(state: ImageState, at: float, *, has_read_error: bool = False) -> bool:
    """Return whether to scrub the image at the Unix time `at`. `has_read_error` is about the last transfer."""
    return abs(at - state.scrubbed_at) >= (_SUSPECT_INTERVAL if state.damage or has_read_error else INTERVAL)


def scrub(image: Image) -> None:
    """Verify the checksums of the whole image, and store which file of the volumes is damaged, if any is."""
    damage = ""
    if image.read_state().damage or not btrfs.scrub(image.root):
        # btrfs does not say whether the damage is in the volumes, in an old copy, or in a block that no file uses.
        if damage := _find_damage(image):
            log(f"{damage} is damaged")
        else:
            log("the image had damaged blocks, but the volumes are intact")
    with image.locked():
        image.write_state(replace(image.read_state(), scrubbed_at=wall_time(), damage=damage))


def _find_damage(image: Image) -> str:
    """Return the path of a file in the volumes that cannot be read, or an empty string."""
    known = image.read_state().damage
    with contents.frozen_volumes(image) as root:
        if root is None:
            return ""
        file = root / known
        if known and os.path.realpath(file) == os.path.join(os.path.realpath(root), known) and _is_damaged(file):
            return known
        errors: list[OSError] = []
        for volume in sorted(contents.list_volumes(root)):
            for directory, _, names in os.walk(root / volume, onerror=errors.append):
                for path in (Path(directory, name) for name in names):
                    if _is_damaged(path):
                        return _printable(path.relative_to(root))
        unlisted = (Path(error.filename) for error in errors if error.errno in btrfs.DAMAGE_ERRORS)
        return next((_printable(path.relative_to(root)) for path in unlisted), "")


def _printable(path: Path) -> str:
    return os.fsencode(path).decode(errors="backslashreplace")


def _is_damaged(path: Path) -> bool:
    """Return whether reading the file fails because of damage. A new snapshot has no cached pages that could hide it."""
    try:
        if stat.S_ISREG(path.lstat().st_mode):
            with open(path, "rb", buffering=0) as file:
                while True:  # until there is no more data, which raises ENXIO
                    file.seek(file.tell(), os.SEEK_DATA)
                    file.read(_READ_SIZE)
    except OSError as error:
        if error.errno in btrfs.DAMAGE_ERRORS:
            return True
        if error.errno not in (errno.ENXIO, errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG):
            raise
    return False
