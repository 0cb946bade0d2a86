"""Check a database's new image against its data, before any server stops for it."""

from __future__ import annotations

import re
from typing import NamedTuple

from nexus_agents.protocol import naming

from ...common.errors import RefusedError
from ...common.formatting import sanitize_line
from ...common.refusals import Refusal
from ...config.model.postgres import Database
from ...session.context import Session
from ...session.images import pull_missing_image
from ...session.ssh.errors import checked
from .plan import DatabaseState

_DESCRIBE = ("sh", "-c", "postgres --version || echo; getconf GNU_LIBC_VERSION || echo another C library")
_RUN_TIMEOUT = 120.0  # seconds


class _Programs(NamedTuple):
    """What must stay the same for as long as the data exists."""

    major: str
    libc: str

    def __str__(self) -> str:
        return f"PostgreSQL {self.major} with {self.libc}"


def check_new_image(session: Session, state: DatabaseState, desired: Database) -> None:
    """Compare a changed image with a running server. Without one, only the server's own check at its start applies.

    Raises:
        RefusedError: It has another major version or C library.
        HostError: It cannot be pulled or run.
    """
    if not state.deployed:
        return
    servers = [(member.host, member.name) for member in state.members if member.status]
    if not state.layout and state.placed and state.placed not in state.unreachable:
        servers = [(state.placed, state.deployed.name)]
    old, new = state.deployed.service, desired.service
    for host, name in servers if (old.image, old.image_ids) != (new.image, new.image_ids) else ():
        remote, image = session[host], new.image_ids.get(host, str(new.image))
        if (running := remote.run(["docker", "exec", naming.instance_id(name), *_DESCRIBE], repeat=True)).code:
            continue
        checked(remote.host, pull_missing_image(remote, image))
        argv = ["docker", "run", "--rm", "--network=none", "--entrypoint=", image, *_DESCRIBE]
        found = _parse(checked(remote.host, remote.run(argv, timeout=_RUN_TIMEOUT, repeat=True)).stdout)
        if found != (needed := _parse(running.stdout)):
            raise RefusedError(
                Refusal.DATABASE_VERSION,
                f"the new image of {desired.name} has {found}, but its data needs {needed}",
                "no service was changed; set `image` to a tag that names the data's major version and Debian release",
            )
        return


def _parse(output: bytes) -> _Programs:
    version, _, libc = output.decode(errors="replace").partition("\n")
    major = re.search(r"[0-9]+", version)
    return _Programs(major[0] if major else "?", sanitize_line(libc.strip()))
