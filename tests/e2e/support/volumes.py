"""Fill, compare, locate and remove a test volume."""

from __future__ import annotations

import inspect
import json
from typing import Any

from tests.e2e.support.lab import Lab
from tests.support import unusual_files

NAME = "odd.data"
VOLUME_DIR = f"/var/lib/nexus-volumes/{NAME}"
SERVICE = f"  keeper: {{command: [sleep, infinity], volumes: ['{NAME}:/srv/data']}}\n"
_TREE = """
import hashlib, os, stat, sys
for directory, dirs, files in os.walk(os.fsencode(sys.argv[1])):
    dirs.sort()
    for path in [directory, *(os.path.join(directory, f) for f in sorted(dirs + files))]:
        i = os.lstat(path)
        content = os.readlink(path) if stat.S_ISLNK(i.st_mode) else b""
        if stat.S_ISREG(i.st_mode):
            content = hashlib.sha256(open(path, "rb").read()).hexdigest(), i.st_nlink
        print(os.path.relpath(path, os.fsencode(sys.argv[1])), oct(i.st_mode), i.st_uid, i.st_gid, i.st_mtime_ns, content)
"""


def tree(lab: Lab, host: str) -> str:
    """List the volume's files with their modes, owners, nanosecond mtimes, links and checksums."""
    return lab.run(host, f"python3 - {VOLUME_DIR}", stdin=_TREE)


def fill(lab: Lab, host: str, size: int) -> None:
    """Create files with unusual names, modes and links in the volume. The largest has `size` bytes."""
    call = f"{unusual_files.create_files.__name__}(Path({VOLUME_DIR!r}), {size})"
    lab.run(host, "python3 -", stdin=f"{inspect.getsource(unusual_files)}\n{call}\n")


def volumes(lab: Lab) -> dict[tuple[str, str], dict[str, Any]]:
    return {(v["name"], v["host"]): v for v in json.loads(lab.inv("volume.list", "--json").stdout)}


def volume_host(lab: Lab) -> str:
    [host] = [host for (name, host), volume in volumes(lab).items() if name == NAME and "leftover" not in volume["state"]]
    return host


def other_worker(host: str) -> str:
    """Return the one of w1 and w2 that is not `host`."""
    return "w1" if host == "w2" else "w2"


def try_remove(lab: Lab, name: str, host: str) -> bool:
    return lab.inv("volume.remove", name, "--host", host, "--yes").returncode == 0
