"""Run the programs of btrfs-progs and util-linux. Every function raises OSError with the program's message."""

from __future__ import annotations

import errno
import os
import re
import stat
import subprocess
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

ENVIRONMENT = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C"}
DAMAGE_ERRORS = (errno.EIO, errno.EUCLEAN)  # for a wrong checksum, and for invalid metadata
_SYSFS = Path("/sys/fs/btrfs")
_SCRUB_RATE = 50 << 20  # bytes per second
_SCRUB_FOUND_DAMAGE = 3  # an exit code; see btrfs-scrub(8)
_SUBVOLUME_INODE = 256  # of the root directory of every subvolume; see btrfs-subvolume(8)


@dataclass(frozen=True, slots=True, kw_only=True)
class Subvolume:
    """The output of `btrfs subvolume show`. `generation` and `created_in` are btrfs transaction numbers."""

    generation: int
    created_in: int
    is_read_only: bool
    is_received: bool


def run(*argv: str | Path) -> str:
    """Run a program, and return its output."""
    return _run(*argv).stdout


def _run(*argv: str | Path, allowed: int = 0) -> subprocess.CompletedProcess[str]:
    result = subprocess.run(
        argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", env=ENVIRONMENT, check=False
    )
    if result.returncode not in (0, allowed):
        raise OSError(f"{argv[0]}: {last_error(result.stderr)}")
    return result


def last_error(output: str) -> str:
    """Return the line of a program's stderr that explains its failure."""
    lines = output.strip().splitlines() or ["failed"]
    return next((line for line in lines if line.startswith("ERROR: ")), lines[-1]).removeprefix("ERROR: ")


def is_directory(path: Path) -> bool:
    """Return whether the path is a directory, and not a symlink to one."""
    return path.is_dir() and not path.is_symlink()


def is_subvolume(path: Path) -> bool:
    """Return whether the path is a subvolume, and not a symlink to one."""
    try:
        info = path.lstat()
    except FileNotFoundError:
        return False
    return stat.S_ISDIR(info.st_mode) and info.st_ino == _SUBVOLUME_INODE


def show(path: Path) -> Subvolume:
    """Return the state of a subvolume."""
    fields = dict(re.findall(r"^\t([A-Za-z ]+): *\t+(.*)$", run("btrfs", "subvolume", "show", path), re.M))
    try:
        return Subvolume(
            generation=int(fields["Generation"]),
            created_in=int(fields["Gen at creation"]),
            is_read_only="readonly" in fields["Flags"],
            is_received=fields["Received UUID"] != "-",
        )
    except (LookupError, ValueError) as error:
        raise OSError(f"cannot parse the output of btrfs subvolume show: {error!r}") from error


def sync(path: Path) -> None:
    """Write all pending changes of the file system, including those to mapped files. Writes nothing if there are none."""
    run("btrfs", "filesystem", "sync", path)


def snapshot(source: Path, target: Path, *, read_only: bool) -> None:
    """Create a snapshot. `target` must not exist."""
    run("btrfs", "subvolume", "snapshot", *(["-r"] if read_only else []), source, target)


def require_no_nested_subvolume(path: Path) -> None:
    """Raise OSError if the subvolume contains another subvolume.

    Any user can create a nested subvolume, and a snapshot shows it as an empty directory.
    """
    if nested := run("btrfs", "subvolume", "list", "-o", path).partition("\n")[0]:
        name = nested.partition(" path ")[2].partition("/")[2]
        raise OSError(f"{name} is a btrfs subvolume, which a snapshot would omit; replace it with a directory")


def delete(path: Path) -> None:
    """Delete a subvolume, a directory or a file, if it exists. No symlink is followed."""
    if is_subvolume(path):
        try:
            run("btrfs", "subvolume", "delete", path)
        except OSError:  # it contains nested subvolumes
            run("btrfs", "property", "set", "-f", "-t", "subvol", path, "ro", "false")
    if os.path.lexists(path):
        run("rm", "-rf", "--", path)


@cache
def receivable_version() -> int:
    """Return the newest stream format that this host's btrfs-progs handle. Version 2 can describe holes in files."""
    found = re.search(r"v(\d+)\.(\d+)", run("btrfs", "--version"))
    return 2 if found and (int(found[1]), int(found[2])) >= (6, 2) else 1


def sendable_version() -> int:
    """Return the newest stream format that this host's kernel and btrfs-progs can both write."""
    with suppress(FileNotFoundError):
        return min(receivable_version(), int((_SYSFS / "features/send_stream_version").read_text()))
    return 1


def scrub(path: Path) -> bool:
    """Read the whole file system at a low priority, and return whether all checksums are correct."""
    # Most I/O schedulers ignore priorities, so the rate is limited too. /sys is read-only in a container.
    with suppress(OSError):
        uuid = run("findmnt", "--noheadings", "--output", "UUID", path).strip()
        (_SYSFS / uuid / "devinfo/1/scrub_speed_max").write_text(str(_SCRUB_RATE))
    return not _run("btrfs", "scrub", "start", "-B", "-f", "-c", "3", path, allowed=_SCRUB_FOUND_DAMAGE).returncode


def cancel_scrub(path: Path) -> None:
    """End the scrub, if one is running. Most kernels do not end it when its process is killed."""
    with suppress(OSError):
        run("btrfs", "scrub", "cancel", path)


def unallocated(path: Path) -> int:
    """Return the bytes that btrfs has not yet allocated to data or metadata.

    Without unallocated space, either kind can run out while `df` still shows free space.
    """
    if found := re.search(r"Device unallocated:\s+(\d+)", run("btrfs", "filesystem", "usage", "--raw", path)):
        return int(found[1])
    raise OSError("cannot parse the output of btrfs filesystem usage")
