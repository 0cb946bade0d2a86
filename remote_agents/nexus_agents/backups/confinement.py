"""Keep restic inside the volume that it reads.

restic runs as root and opens each file by its path. A running service could replace a directory with a symlink after restic
has listed it, and so get any file of the host into its own backup.
"""

from __future__ import annotations

import ctypes
import errno
import os
from collections.abc import Callable
from pathlib import Path

# See unshare(2), mount(2) and mount_setattr(2).
_CLONE_NEWNS = 0x20000
_MS_BIND, _MS_REC, _MS_SLAVE = 0x1000, 0x4000, 0x80000
_SYS_MOUNT_SETATTR = 442  # on all supported architectures
_AT_FDCWD, _AT_RECURSIVE, _MOUNT_ATTR_NOSYMFOLLOW = -100, 0x8000, 0x200000


def make_confine_hook(directory: Path) -> Callable[[], None]:
    """Return a `preexec_fn` after which the process can read the symlinks in `directory`, but cannot follow them.

    It has no effect without root privileges, or before Linux 5.14.
    """
    # Mount the parent, because volume.sh treats a process that mounts the volume itself as a writer. The exception is a
    # parent such as / or /usr, whose symlinks restic needs.
    target = bytes(directory.parent if len(directory.parents) > 2 else directory)
    libc, attributes = ctypes.CDLL(None, use_errno=True), (ctypes.c_uint64 * 4)(_MOUNT_ATTR_NOSYMFOLLOW)
    unshare, mount, syscall, long = libc.unshare, libc.mount, libc.syscall, ctypes.c_long

    def confine() -> None:
        if not _succeeded(unshare(_CLONE_NEWNS), errno.EPERM):
            return
        _succeeded(mount(None, b"/", None, long(_MS_REC | _MS_SLAVE), None))
        _succeeded(mount(target, target, None, long(_MS_REC | _MS_BIND), None))
        size = long(ctypes.sizeof(attributes))
        result = syscall(long(_SYS_MOUNT_SETATTR), long(_AT_FDCWD), target, long(_AT_RECURSIVE), attributes, size)
        _succeeded(result, errno.ENOSYS, errno.EINVAL)
        os.chdir(os.getcwd())  # the working directory is still on the previous mount

    return confine


def _succeeded(result: int, *tolerated: int) -> bool:
    if result and (code := ctypes.get_errno()) not in tolerated:
        raise OSError(code, os.strerror(code))
    return not result
