"""Choose the copy from which a database continues, and set the others aside.

A member starts a generation only from a volume that has that generation's seed. Everything else ignores the seed, so a
command that is interrupted before it publishes has changed nothing.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from ..common.errors import HostError
from ..common.formatting import Reporter, sanitize_line
from ..ssh.remote import Remote
from .operations import VolumeUsers, old_copy_suffix, wait_until_unused
from .transfer import run_volume_script


@dataclass(frozen=True, slots=True)
class Copy:
    """What a host has in a database's volume.

    Attributes:
        versions: The major versions of its data directories. Empty if it has no data.
        generation: 0 unless it belongs to a member.
        member: The name of that member without its application, such as `db-2`.
        left: The last generation that it has left.
    """

    versions: frozenset[str]
    generation: int = 0
    member: str = ""
    left: int = 0


def read_copy(remote: Remote, volume: str) -> Copy:
    """Inspect the volume, which need not exist. Raises HostError."""
    text = "\n".join(run_volume_script(remote, "database", volume, repeat=True))
    versions = frozenset(re.findall(r"^version ([0-9.]{1,4})$", text, re.MULTILINE))
    member = re.search(r"^member ([0-9]{1,12}) ([a-z0-9_-]+)$", text, re.MULTILINE)
    left = re.search(r"^left ([0-9]{1,12})$", text, re.MULTILINE)
    return Copy(versions, int(member[1]), member[2]) if member else Copy(versions, left=int(left[1]) if left else 0)


def next_generation(now: float, *known: int) -> int:
    """Return a generation after all `known` ones, even if this machine's clock is behind. `now` is in Unix seconds."""
    return max(int(now), max(known, default=0) + 1)


def write_seed(remote: Remote, volume: str, generation: int, *, may_create: bool = False) -> None:
    """Let a generation start from this host's copy. Generation 0 is a single server.

    Args:
        may_create: Allow an empty database if the host has no data.

    Raises:
        HostError: The host is unreachable, or lacks the volume.
    """
    seed = f"{generation} new" if may_create else str(generation or "single")
    run_volume_script(remote, "seed", volume, seed, repeat=True)


def retire_copies(remotes: Iterable[Remote], volume: str, report: Reporter, services: Sequence[str] = ()) -> None:
    """Rename the volume on these hosts to an old copy, once it is unused and `services` have stopped there.

    A failure is only reported, because a member never uses the data of an earlier generation.
    """
    for remote in remotes:
        try:
            wait_until_unused(remote, volume, VolumeUsers(services), report)
            for line in run_volume_script(remote, "retire", volume, old_copy_suffix("replaced")):
                report(f"{remote.host.name}: the old copy is saved as {sanitize_line(line.removeprefix('saved '))}")
        except HostError as error:
            report(f"warning: an old copy of {volume} keeps its name: {error.first_line}")
