"""Find the release commands (`release` in services.yml) that failed or that a restore has undone, and run them again."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import RELEASE_TIMEOUT_REASON, ReleaseRecord, ReleaseState, repeat_request
from nexus_agents.protocol.restores import UndoneRelease
from nexus_agents.protocol.spec import ServiceSpec

from ..common.errors import HostError
from ..common.formatting import Reporter
from ..config.model.service import Published, Service
from ..session.console.output import print_message
from ..session.consul_client.kv import KvStore, Put
from ..session.consul_client.published_services import read_published_services
from ..session.context import Session
from .failure_log import print_failure_log


@dataclass(frozen=True, slots=True)
class FailedReleaseCommand:
    """A release command that failed.

    Attributes:
        reason: A short description of the failure.
        index: The ModifyIndex of its record in Consul.
    """

    service: str
    host: str
    reason: str
    revision: str
    index: int


@dataclass(frozen=True, slots=True, kw_only=True)
class _Undone:
    """A service's undone-release marker, which a restore wrote, and its release record, each with its ModifyIndex."""

    marker: UndoneRelease
    marker_index: int
    record: ReleaseRecord | None
    record_index: int

    @property
    def is_repaired(self) -> bool:
        return self.marker.is_repaired_by(self.record)


def fetch_failed_release_commands(store: KvStore) -> tuple[FailedReleaseCommand, ...]:
    """Return the failed release commands of the published versions. Raises HostError if no server is reachable."""
    published = (read_published_services(store) or Published()).services
    revisions = {name: spec.revision for name, spec in published.items()}
    values = store.get_prefix(keys.RELEASES)
    return tuple(
        FailedReleaseCommand(name, record.host, record.reason, record.revision, values.index(keys.RELEASES.of(name)))
        for name, record in values.all(keys.RELEASES).items()
        if record.state is ReleaseState.FAILED and record.revision == revisions.get(name)
    )


def retry_failed_releases(store: KvStore, services: Iterable[Service]) -> None:
    """Delete the records of these services' failed release commands, so that the primary runs them again."""
    for failure in find_failed_releases(store, services):
        print_message(f"{failure.service}: retrying its failed release command")
        store.delete(keys.RELEASES.of(failure.service), index=failure.index)


def show_failed_release_commands(session: Session, services: Sequence[Service]) -> None:
    """Print an error and the last log lines for each failed release command of these services."""
    for failure in find_failed_releases(session.store, services):
        print_message(
            f"error: {failure.service}: release command failed on {failure.host}: {failure.reason}; "
            "the new version was not started"
        )
        print_failure_log(session, failure.host, f"{failure.service}.release", failure.revision)
        print_message(f"hint: full log: inv service.logs {failure.service}")
        if failure.reason == RELEASE_TIMEOUT_REASON and any(s.image for s in services if s.name == failure.service):
            print_message(
                "hint: if the log shows a server, the image's ENTRYPOINT ignores the release command in its arguments; "
                'end its script with exec "$@", or set entrypoint'
            )
        if len(services) > 1 and not any(s.depends_on for s in services if s.name == failure.service):
            print_message(f"hint: if the command needs another service, list that under depends_on of {failure.service}")


def find_failed_releases(store: KvStore, services: Iterable[Service]) -> tuple[FailedReleaseCommand, ...]:
    """Return the failed release commands of these services, or none if Consul cannot be queried."""
    names = {service.name for service in services if service.release}
    if not names:
        return ()

    try:
        return tuple(failure for failure in fetch_failed_release_commands(store) if failure.service in names)
    except HostError:  # a first deploy, or the managers are unreachable, which is reported elsewhere
        return ()


def fetch_undone_releases(store: KvStore, services: Iterable[Service], published: Published) -> tuple[str, ...]:
    """Return the services whose release command must run again after a restore. Empty if Consul cannot be queried."""
    names = [service.name for service in services if service.release]
    # `recover` runs every release command anyway.
    if not (names := [name for name in names if not ((stop := published.stops.get(name)) and stop.for_recovery)]):
        return ()
    try:
        undone = _read_undone(store, names)
    except HostError:  # a first deploy, or the managers are unreachable, which is reported elsewhere
        return ()
    return tuple(name for name, each in undone.items() if not each.is_repaired)


def plan_repeats(store: KvStore, specs: Sequence[ServiceSpec], report: Reporter) -> list[Put]:
    """Return the KV writes that make the primary run these versions' release commands again.

    A command that has succeeded since the restore, or is still running, is skipped. Apply the writes in the transaction that
    publishes the versions, so that the primary sees the requests and the versions at the same time.

    Raises:
        HostError: No server responds.
    """
    if not specs:
        return []
    undone = _read_undone(store, [spec.name for spec in specs])
    writes = []
    for spec in (spec for spec in specs if spec.name in undone and not undone[spec.name].is_repaired):
        key, each = keys.RELEASES.of(spec.name), undone[spec.name]
        if each.record and each.record.state is ReleaseState.RUNNING:  # replacing its record would lose its result
            if each.record.at <= each.marker.started_at:
                report(f"warning: the release command of {spec.name} is still running; deploy again once it has ended")
        else:
            writes.append(Put(key, repeat_request(spec.revision), index=each.record_index))
    return writes


def forget_repaired_releases(store: KvStore, names: Collection[str]) -> None:
    """Delete the undone-release marker of each service whose release command has since succeeded. Raises HostError."""
    if not names:
        return
    for name, each in _read_undone(store, names).items():
        if each.is_repaired:
            store.delete(keys.UNDONE_RELEASES.of(name), index=each.marker_index)


def _read_undone(store: KvStore, names: Collection[str]) -> dict[str, _Undone]:
    values = store.get_prefixes((keys.UNDONE_RELEASES, keys.RELEASES))
    return {
        name: _Undone(
            marker=marker,
            marker_index=values.index(keys.UNDONE_RELEASES.of(name)),
            record=values.get(keys.RELEASES.of(name)),
            record_index=values.index(keys.RELEASES.of(name)),
        )
        for name in names
        if (marker := values.get(keys.UNDONE_RELEASES.of(name)))
    }
