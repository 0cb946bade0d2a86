"""Choose the copy of a volume from which a database continues, and rename the other copies to old copies.

A seed is a marker in the volume that names a generation. A member starts a generation only from a volume that has that
generation's seed. Nothing else acts on the seed, so a command that is interrupted before it publishes the new specs has
no effect.

A restored copy starts a new generation, which the other members join. An absent member needs no fence: it cannot commit
alone, no proxy of the new generation uses it, and it sets its data aside when it returns.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import override

from nexus_agents.protocol import keys
from nexus_agents.protocol.postgres import BACKUP_SCRIPT
from nexus_agents.protocol.volumes import members_by_host

from ...common.errors import HostError, MultipleErrors, RefusedError, parsing_host_data
from ...common.formatting import Reporter, sanitize_line
from ...common.refusals import Refusal
from ...common.resources import REMOTE_DIR
from ...config.model.postgres import Database, find_databases
from ...config.model.service import Services
from ...session.consul_client.published_services import desired_services_value, fetch_published_services, parse_published
from ...session.ssh.fleet import for_each_host
from ...session.ssh.remote import Remote
from .context import VolumeContext
from .model import Placement, parse_volume_listing
from .operations import old_copy_suffix
from .plain import Volume
from .transfer import run_volume_script
from .users import VolumeUsers, wait_until_unused

_MAX_ATTEMPTS = 10  # attempts to write the specs; writes can conflict, because all applications share the key


@dataclass(frozen=True, slots=True)
class Copy:
    """The PostgreSQL data in one host's copy of a database volume.

    Attributes:
        versions: The major versions of the data directories. Empty if the copy has no data.
        generation: The generation of the member that owns the copy. 0 if no member owns it.
        member: The name of that member without its application, such as `db-2`.
        left: The last generation that the copy has left, or 0.
        seed: The generation that the copy is seeded for and that has not started yet, or 0.
    """

    versions: frozenset[str]
    generation: int = 0
    member: str = ""
    left: int = 0
    seed: int = 0


def read_copies(remotes: Iterable[Remote], volume: str) -> dict[str, Copy]:
    """Return the copies that have PostgreSQL's data, by host. Raises MultipleErrors."""
    copies, errors = for_each_host(remotes, lambda remote: _read_copy(remote, volume))
    if errors:
        raise MultipleErrors(errors)
    return {host: copy for host, copy in copies.items() if copy.versions}


def _read_copy(remote: Remote, volume: str) -> Copy:
    """Inspect the volume, which need not exist. Raises HostError."""
    text = "\n".join(run_volume_script(remote, "database", volume, repeat=True))
    versions = frozenset(re.findall(r"^version ([0-9.]{1,4})$", text, re.MULTILINE))
    member = re.search(r"^member ([0-9]{1,12}) ([a-z0-9_-]+)$", text, re.MULTILINE)
    left = re.search(r"^left ([0-9]{1,12})$", text, re.MULTILINE)
    seed = re.search(r"^seed ([0-9]{1,12})$", text, re.MULTILINE)
    if member:
        return Copy(versions, int(member[1]), member[2])
    return Copy(versions, left=int(left[1]) if left else 0, seed=int(seed[1]) if seed else 0)


@dataclass(frozen=True, slots=True)
class Disk:
    """The disk usage of a volume on a host, and the free space available to the volume, in bytes."""

    used: int
    free: int


def read_disk(remote: Remote, volume: str) -> Disk:
    """Measure the volume, which need not exist. Raises HostError."""
    with parsing_host_data(remote.host.name, "the volume list"):
        free, directories = parse_volume_listing(remote.host.name, run_volume_script(remote, "list", volume, repeat=True))
    return next((Disk(d.size, d.free if d.mounted else free) for d in directories if d.name == volume), Disk(0, free))


def load_command(services: Services, name: str) -> tuple[str, ...]:
    """Return the `restore` command of a database from this version of Nexus Ops.

    The command includes its script, so it also works before the cluster is upgraded. Its arguments are the extensions in
    `services`, because the spec lists only the extensions with which the database last started.
    """
    extensions = (extension for s in services if s.name == name and s.postgres for extension in s.postgres.extensions)
    return ("bash", "-c", (REMOTE_DIR / BACKUP_SCRIPT).read_text(), "backup.sh", "load", *extensions)


def next_generation(now: float, *known: int) -> int:
    """Return a generation after all `known` ones, even if this machine's clock is behind. `now` is in Unix seconds."""
    return max(int(now), max(known, default=0) + 1)


def write_seed(remote: Remote, volume: str, generation: int, *, may_create: bool = False) -> None:
    """Mark this host's copy as the one from which `generation` starts. Generation 0 means a single server.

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


@dataclass(frozen=True, slots=True)
class ReplicatedVolume(Volume):
    """A volume of which each member of a database has a copy. Its placement names the host that takes the backups.

    `checks` refuses to move or remove it. A move to its own host only lifts a hold, as for a plain directory.
    """

    @override
    def require_unchanged(self, planned: Placement) -> None:
        _fetch_unchanged_database(self.context, self.name)

    @override
    def placement_to_hold(self, planned: Placement) -> Placement:
        # The plan names the member that is restored. The primary may since have moved the backups to another one.
        return replace(self.context.placements.get(self.name) or planned, host=planned.host)

    @override
    def commit(self, host: str, copy_id: str) -> None:
        super().commit(host, copy_id)
        _start_generation(self.context, self.name, host)

    @override
    def allow_empty(self, host: str) -> None:
        if layout := _fetch_unchanged_database(self.context, self.name).layout:
            write_seed(self.context.session[host], self.name, layout.generation, may_create=True)


def _fetch_unchanged_database(context: VolumeContext, volume: str) -> Database:
    """Return the volume's database. Raises RefusedError if it has been deployed or restored since the survey."""
    name = context.survey.group(volume)
    database = find_databases(fetch_published_services(context.session.store).services.values()).get(name)
    if database is None or members_by_host(database.members, volume) != context.survey.members(volume):
        raise _changed_error(name)
    return database


def _start_generation(context: VolumeContext, volume: str, host: str) -> None:
    """Start a new generation of the database from the host's copy, and retire the other members' copies.

    The caller must hold the application's lock, and must have set a hold on the volume.
    """
    database = _fetch_unchanged_database(context, volume)
    assert database.layout is not None  # noqa: S101  the volume has members
    layout = replace(database.layout, generation=next_generation(time.time(), database.layout.generation))
    write_seed(context.session[host], volume, layout.generation)
    _publish(context, database.with_layout(layout))
    others = [context.session[other] for other in context.survey.available_members(volume) if other != host]
    retire_copies(others, volume, context.session.report, context.users(volume).services)


def _publish(context: VolumeContext, database: Database) -> None:
    for _ in range(_MAX_ATTEMPTS):
        values = context.session.store.view(keys.DESIRED_SERVICES)
        published = parse_published(values)
        if database.name not in published.services:
            break
        specs = {**published.services, **{spec.name: spec for spec in database.specs}}
        if context.session.store.put(
            keys.DESIRED_SERVICES,
            desired_services_value(specs, published.unreadable),
            index=values.index(keys.DESIRED_SERVICES),
        ):
            return
    raise _changed_error(database.name)


def _changed_error(name: str) -> RefusedError:
    return RefusedError(Refusal.CONCURRENT_CHANGE, f"{name}: another process has changed it", "run the same command again")
