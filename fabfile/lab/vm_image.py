"""Build and cache the disk image of the lab's virtual machine."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from ..common.errors import NexusError
from ..common.file_lock import wait_for_lock
from ..session.artifacts.binaries import cache_dir
from . import apt, node_image
from .apt import Log
from .node_image import build_failure_reason

# The guest's network, from the range reserved for tests (RFC 2544). It exists only inside QEMU.
NETWORK = "198.18.200.0/24"
ADDRESS = "198.18.200.15"
GATEWAY = "198.18.200.2"
KERNEL, INITRD, DISK = "vmlinuz", "initrd.img", "disk.img"
_REQUIRED_TOOLS = {"mmdebstrap": "mmdebstrap", "mkfs.ext4": "e2fsprogs"}  # program -> Debian package
_SETUP_SCRIPT = Path(__file__).parent / "node" / "vm-setup.sh"
_DISK_SIZE = "4G"  # a sparse file; about 1 GB is used


def bootstrap_options() -> list[str]:
    """Return the recipe as mmdebstrap options."""
    return [
        *node_image.bootstrap_options(),
        "--include=linux-image-cloud-amd64,udev",
        f'--customize-hook=sh {_SETUP_SCRIPT.name} "$1" {ADDRESS}/24 {GATEWAY}',
    ]


def image_directory(suite: str) -> Path:
    """Return the image's directory in the user's cache. Its name hashes all inputs, so a changed recipe is rebuilt."""
    recipe = "\0".join((node_image.image_tag(), *bootstrap_options(), _SETUP_SCRIPT.read_text(), _DISK_SIZE))
    return cache_dir(os.environ) / "lab-vm" / f"{suite}-{hashlib.sha256(recipe.encode()).hexdigest()[:12]}"


def ensure_vm_image(suite: str, log: Log) -> Path:
    """Return the directory that holds KERNEL, INITRD and DISK, building it if necessary (as root).

    The directory appears by rename once it is complete, so an interrupted build is never used.
    """
    image = image_directory(suite)
    if image.is_dir():
        return image
    image.parent.mkdir(parents=True, exist_ok=True)
    with wait_for_lock(image.parent / "lock", lambda: log("waiting for another build of the disk image")) as lock:
        if image.is_dir():
            return image
        if missing := [package for program, package in _REQUIRED_TOOLS.items() if not shutil.which(program)]:
            apt.install_packages(missing, log)
        log("building the virtual machine's disk image (once; about two minutes)")
        started = time.monotonic()
        # Remove interrupted builds and images of other recipes. A running machine keeps its files open.
        _remove_directories([path for path in image.parent.iterdir() if path.is_dir()])
        work = image.with_name("partial")
        work.mkdir()
        try:
            _build(suite, work, image.with_name("build.log"), lock)
            work.rename(image)
        finally:
            _remove_directories([work])
        log(f"disk image ready in {time.monotonic() - started:.0f} s: {image}")
    return image


def _build(suite: str, work: Path, log_path: Path, lock: int) -> None:
    root = work / "root"

    def run(*command: str) -> None:
        with log_path.open("ab") as output:
            # The child inherits the lock: if this process is killed, the next build waits for the orphan to exit.
            result = subprocess.run(
                command,
                cwd=_SETUP_SCRIPT.parent,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=[lock],
                check=False,
            )
        if result.returncode != 0:
            raise NexusError(
                f"cannot build the virtual machine's disk image: {build_failure_reason(log_path)}", f"read {log_path}"
            )

    log_path.unlink(missing_ok=True)
    # In its own mount namespace, a killed build cannot leave /dev or /proc mounted below the cache.
    run("mmdebstrap", "--mode=unshare", "--format=directory", *bootstrap_options(), suite, str(root))
    for name in (KERNEL, INITRD):
        shutil.copyfile(max((root / "boot").glob(f"{name}-*")), work / name)
    run("mkfs.ext4", "-q", "-d", str(root), str(work / DISK), _DISK_SIZE)
    _remove_directories([root])


def _remove_directories(directories: Sequence[Path]) -> None:
    subprocess.run(["rm", "-rf", "--one-file-system", "--", *map(str, directories)], check=False)
