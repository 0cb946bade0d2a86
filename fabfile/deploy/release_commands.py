"""Find, report and retry the release commands (`release` in services.yml) that failed."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import RELEASE_TIMEOUT_REASON, ReleaseRecord, ReleaseState

from ..common.errors import HostError
from ..config.model.service import Published, Service
from ..console.output import print_message
from ..consul_client.kv import KvEntry, KvStore
from ..consul_client.published_services import read_published_services
from ..ssh.fleet import Fleet
from ..ssh.remote import Remote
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


def fetch_failed_release_commands(servers: Sequence[Remote]) -> tuple[FailedReleaseCommand, ...]:
    """Return the failed release commands of the published versions. Raises HostError if no server is reachable."""
    published = (read_published_services(servers) or Published()).services
    revisions = {name: spec.revision for name, spec in published.items()}
    return tuple(filter(None, (_parse_failure(entry, revisions) for entry in KvStore(servers).get_prefix(keys.RELEASES))))


def _parse_failure(entry: KvEntry, revisions: Mapping[str, object]) -> FailedReleaseCommand | None:
    name, record = entry.key.removeprefix(keys.RELEASES), entry.try_decode(ReleaseRecord)
    if record is None or record.state is not ReleaseState.FAILED or record.revision != revisions.get(name):
        return None
    return FailedReleaseCommand(name, record.host, record.reason, record.revision, entry.index)


def retry_failed_releases(servers: Sequence[Remote], services: Iterable[Service]) -> None:
    """Delete the records of these services' failed release commands, so that the primary runs them again."""
    for failure in find_failed_releases(servers, services):
        print_message(f"{failure.service}: retrying its failed release command")
        KvStore(servers).delete(keys.release_key(failure.service), index=failure.index)


def show_failed_release_commands(fleet: Fleet, services: Sequence[Service]) -> None:
    """Print an error and the last log lines for each failed release command of these services."""
    for failure in find_failed_releases(fleet.select(fleet.cluster.hosts_with_role("manager")), services):
        print_message(
            f"error: {failure.service}: release command failed on {failure.host}: {failure.reason}; "
            "the new version was not started"
        )
        print_failure_log(fleet, failure.host, f"{failure.service}.release", failure.revision)
        print_message(f"hint: full log: inv service.logs {failure.service}")
        if failure.reason == RELEASE_TIMEOUT_REASON and any(s.image for s in services if s.name == failure.service):
            print_message(
                "hint: if the log shows a server, the image's ENTRYPOINT ignores the release command in its arguments; "
                'end its script with exec "$@", or set entrypoint'
            )
        if len(services) > 1 and not any(s.depends_on for s in services if s.name == failure.service):
            print_message(f"hint: if the command needs another service, list that under depends_on of {failure.service}")


def find_failed_releases(servers: Sequence[Remote], services: Iterable[Service]) -> tuple[FailedReleaseCommand, ...]:
    """Return the failed release commands of these services, or none if Consul cannot be queried."""
    names = {service.name for service in services if service.release}
    if not names:
        return ()

    try:
        return tuple(failure for failure in fetch_failed_release_commands(servers) if failure.service in names)
    except HostError:  # a first deploy, or the managers are unreachable, which is reported elsewhere
        return ()
