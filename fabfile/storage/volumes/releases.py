"""Find and record the release commands that a restore undoes, so that the next deploy runs them again.

The promotion of a standby's copy counts as a restore of that copy.

The restore only writes an `UndoneRelease`, which no agent reads. Deleting the release's record instead would let the primary
start the command at once, on a database whose operator may first want to fix the cause.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping

from nexus_agents.protocol import keys
from nexus_agents.protocol.applications import short_name
from nexus_agents.protocol.assignments import ReleaseRecord, ReleaseState
from nexus_agents.protocol.restores import UndoneRelease
from nexus_agents.protocol.spec import ServiceSpec

from .context import VolumeContext
from .standby.operations import StandbyVolumes

_Context = VolumeContext | StandbyVolumes


def dependent_services(volume: str, specs: Collection[ServiceSpec]) -> set[str]:
    """Return the services that mount a volume, and the services that depend on them, directly or indirectly."""
    found = {(spec.app, name) for spec in specs if volume in spec.pinned_volumes for name in (spec.name, spec.entry_name)}
    while more := {(spec.app, spec.name) for spec in specs if _uses(spec, found)} - found:
        found |= more
    return {name for _, name in found}


def _uses(spec: ServiceSpec, services: Collection[tuple[str, str]]) -> bool:
    """Return whether `spec` depends on one of `services`, or names one in its settings, as in a hand-written URL.

    `services` contains (application, service) pairs. Only services of the same application as `spec` match, because a
    name such as `db` in a URL does not refer to another application's `db`.
    """
    settings = (*spec.release, *spec.env.values(), *(part for parts in spec.secret_env.values() for part in parts))
    words = set(re.findall(r"[\w-]+", " ".join(settings)))
    return any(name in spec.depends_on or short_name(app, name) in words for app, name in services if app == spec.app)


def _possible_clients(volume: str, specs: Collection[ServiceSpec]) -> set[str]:
    """Return the services of the volume's application that may get a database's address from a secret or a file.

    A service is omitted if it visibly uses another service that has a volume.
    """
    apps = {spec.app for spec in specs if volume in spec.pinned_volumes}
    stateful = {(spec.app, spec.entry_name) for spec in specs if spec.pinned_volumes}
    candidates = (spec for spec in specs if spec.app in apps and (spec.secret_env or spec.files))
    return {spec.name for spec in candidates if not _uses(spec, stateful - {(spec.app, spec.entry_name)})}


def find_undone_releases(
    volume: str, specs: Collection[ServiceSpec], records: Mapping[str, ReleaseRecord], at: float | None
) -> dict[str, UndoneRelease]:
    """Return the dependent services whose latest release command may have ended after the time of the restored data.

    Args:
        records: The record of the latest release command, by service name.
        at: The time of the restored data in Unix seconds, or None if it is unknown, as for a file.
    """
    dependents, undone = dependent_services(volume, specs) | _possible_clients(volume, specs), {}
    for spec in (spec for spec in specs if spec.name in dependents):
        if record := records.get(spec.name):
            # Version 0.6.0 did not record `ended_at`. Running a command once more is better than skipping it.
            ended_at = record.ended_at or record.at + spec.release_timeout
            if at is None or ended_at >= at or record.state is ReleaseState.RUNNING:
                undone[spec.name] = UndoneRelease(started_at=record.at)
        elif spec.release:  # the service's record may have been replaced by the record of a version that never started
            undone[spec.name] = UndoneRelease()
    return undone


def fetch_undone_releases(context: _Context, volume: str, at: float | None) -> dict[str, UndoneRelease]:
    """Call `find_undone_releases` with the cluster's records. Raises HostError."""
    records = context.session.store.get_prefix(keys.RELEASES).all(keys.RELEASES)
    return find_undone_releases(volume, context.survey.specs, records, at)


def list_undone_releases(context: _Context, volume: str, at: float | None) -> tuple[str, ...]:
    """Return the sorted names of the services whose release command has run and may be undone by the restore.

    The confirmation prompt lists these services.
    """
    return tuple(sorted(name for name, undone in fetch_undone_releases(context, volume, at).items() if undone.started_at))


def record_undone_releases(context: _Context, volume: str, at: float | None) -> None:
    """Store the result of `fetch_undone_releases`. Call it while the volume is held, before the switch. Raises HostError."""
    for name, undone in fetch_undone_releases(context, volume, at).items():
        context.session.store.put(keys.UNDONE_RELEASES.of(name), undone)


def describe_undone_releases(services: Collection[str], data: str = "the restored data") -> list[str]:
    """Return a list with the warning to show before the confirmation, or an empty list if `services` is empty."""
    if not services:
        return []
    return [f"{data} may lack the last release command of {', '.join(services)}; the next deploy runs it again"]
