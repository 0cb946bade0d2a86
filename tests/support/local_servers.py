"""Ports, binaries and polling for tests that start real servers."""

from __future__ import annotations

import fcntl
import functools
import gzip
import os
import random
import shutil
import socket
import subprocess
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from fabfile.session.artifacts.binaries import cache_dir
from fabfile.session.artifacts.model import Artifact
from tests.support.platforms import IS_LINUX

TIMEOUT = 60.0  # seconds; only a failing test waits this long
# Below Linux's ephemeral range, so the kernel never assigns one of these to another socket before the server binds it.
_PORTS = range(20000, 32768)
_MAX_RESERVED = 128  # limits open descriptors; older ports have been bound or are no longer in use
_reserved: deque[socket.socket] = deque()
_random = random.SystemRandom()  # hypothesis seeds the global generator identically in every process


def wait(condition: Callable[[], object], seconds: float = TIMEOUT) -> None:
    """Poll until `condition` is true. Fail the test after `seconds`."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"condition not met within {seconds:g} s"
        time.sleep(0.02)


def free_ports(count: int) -> list[int]:
    """Return unused TCP ports, reserved against other callers in this and other processes."""
    ports: list[int] = []
    while len(ports) < count:
        if _reserve(port := _random.choice(_PORTS)):
            ports.append(port)
    return ports


def _reserve(port: int) -> bool:
    lock = socket.socket(socket.AF_UNIX) if IS_LINUX else socket.socket(type=socket.SOCK_DGRAM)
    try:
        # An abstract name is exclusive and disappears with its process. macOS has none, so a UDP port is the lock there.
        lock.bind(f"\0nexus-test-port-{port}" if IS_LINUX else ("127.0.0.1", port + len(_PORTS)))
        with socket.socket() as probe:
            probe.bind(("", port))
    except OSError:
        lock.close()
        return False
    _reserved.append(lock)
    if len(_reserved) > _MAX_RESERVED:
        _reserved.popleft().close()
    return True


def unpacked_binary(artifact: Artifact) -> Path:
    """Return the path of the executable, which is decompressed once into the download cache."""
    shared = cache_dir(os.environ) / "test-binaries" / artifact.sha256 / artifact.program
    shared.parent.mkdir(parents=True, exist_ok=True)
    with shared.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not shared.exists():
            partial = shared.with_suffix(".partial")
            with gzip.open(artifact.packed) as source, partial.open("wb") as target:
                shutil.copyfileobj(source, target)
            partial.chmod(0o755)
            partial.replace(shared)
    return shared


def unpack_binary(artifact: Artifact, directory: Path) -> Path:
    """Return a symlink in `directory` to the executable."""
    link = directory / artifact.program
    link.unlink(missing_ok=True)
    link.symlink_to(unpacked_binary(artifact))
    return link


@functools.cache
def install_from_conda(package: str, version: str, name: str) -> str | None:
    """Install a package from conda-forge into the cache, and return the path of its program `name`.

    Returns None if micromamba is missing or the installation fails.
    """
    installer, directory = shutil.which("micromamba"), cache_dir(os.environ) / f"conda-{package}-{version}"
    if installer is None:
        return None
    directory.parent.mkdir(parents=True, exist_ok=True)
    with directory.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # shared with other test processes
        program = directory / "bin" / name
        if not program.exists():
            argv = [installer, "create", "-y", "-q", "-p", str(directory), "-c", "conda-forge", f"{package}={version}"]
            with suppress(subprocess.TimeoutExpired):
                subprocess.run(argv, capture_output=True, timeout=300, check=False)
        return str(program) if program.exists() else None
