"""`nexus-agents.pyz secret-owner SERVICE IMAGE USER`: give a container's secret files to the user that it runs as.

Programs such as ssh refuse a key that other users can read. The worker agent cannot change owners, so the container's unit
runs this as root before each start. Only root can write to the directory, and no program of the image runs.
"""

from __future__ import annotations

import io
import os
import subprocess
import sys
import tarfile
from collections.abc import Sequence
from pathlib import Path

from .instance_files import own_folder
from .instance_units import ENV

DOCKER = "/usr/bin/docker"
_MAX_PASSWD = 1 << 20  # bytes


def main(argv: Sequence[str]) -> int:
    """Return 0, or 1 after printing the error. USER is empty for the image's default user."""
    service, image, user = argv
    try:
        user = user or _docker("image", "inspect", "--format", "{{.Config.User}}", image).decode().strip()
        name = user.partition(":")[0]
        uid = known_uid(name)
        if uid is None:
            uid = uid_in(_passwd(service, image), name)
        restrict(Path(own_folder(service, ENV), "secrets"), uid, may_switch_user=not user)
    except (OSError, tarfile.TarError) as error:
        print(f"cannot set the owner of the secret files: {error}", file=sys.stderr)
        return 1
    return 0


def known_uid(name: str) -> int | None:
    """Return the user ID, or None if only the image's /etc/passwd has it."""
    if name in ("", "root"):
        return 0
    return int(name) if name.isdecimal() else None


def uid_in(passwd: str, name: str) -> int:
    """Look up `name` in the text of a passwd file. Raises OSError if it is missing."""
    for fields in (line.split(":") for line in passwd.splitlines()):
        if fields[0] == name and len(fields) > 2 and fields[2].isdecimal():
            return int(fields[2])
    raise OSError(f"the image has no user {name}")


def restrict(directory: Path, uid: int, *, may_switch_user: bool) -> None:
    """Make the files in `directory` readable by `uid` only.

    An image that names no user often starts as root and reads its passwords later as another user, which is unknown here.
    With `may_switch_user`, single-line values therefore stay readable inside the container.
    """
    for path in directory.iterdir():
        os.chown(path, uid, -1)
        if not may_switch_user or b"\n" in path.read_bytes():
            path.chmod(0o400)


def _passwd(service: str, image: str) -> str:
    """Read /etc/passwd from a container that is never started. Nothing is unpacked on the host."""
    name = f"nexus-passwd-{service}"
    remove = [DOCKER, "rm", "--force", "--volumes", name]
    subprocess.run(remove, capture_output=True, check=False)
    _docker("create", "--pull", "never", "--network", "none", "--name", name, image, "none")
    try:
        archive = _docker("cp", "--follow-link", f"{name}:/etc/passwd", "-")
    finally:
        subprocess.run(remove, capture_output=True, check=False)
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        member = tar.next()
        file = tar.extractfile(member) if member and member.isfile() else None
        return file.read(_MAX_PASSWD).decode(errors="replace") if file else ""


def _docker(*args: str) -> bytes:
    done = subprocess.run([DOCKER, *args], capture_output=True, check=False)
    if done.returncode:
        raise OSError(f"docker {args[0]}: {done.stderr.decode(errors='replace').strip()}")
    return done.stdout
