"""Find, report and retry the release commands (`release` in services.yml) that failed."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import ReleaseRecord, ReleaseState
from nexus_agents.protocol.codec import try_decode

from ..common.errors import HostError
from ..config.model.service import Published, Service
from ..console.output import print_message
from ..consul_client.published_services import read_published_services
from ..ssh.fleet import Fleet
from ..ssh.remote import Remote

if TYPE_CHECKING:
    from ..consul_client.api import Consul

LOG_LINES = 20  # lines shown from the log of a failed command
CLOCK_TOLERANCE = 5  # seconds by which the clocks of two hosts may differ


@dataclass(frozen=True, slots=True)
class FailedReleaseCommand:
    """A release command that failed.

    Attributes:
        reason: A short description of the failure.
        at: When the primary assigned the command, in Unix seconds.
        index: The ModifyIndex of its record in Consul.
    """

    service: str
    host: str
    reason: str
    at: float
    index: int


def fetch_failed_release_commands(servers: Sequence[Remote]) -> tuple[FailedReleaseCommand, ...]:
    """Return the failed release commands of the published versions. Raises HostError if no server is reachable."""
    from ..consul_client.api import query_first_server  # lazy: a no-op deploy does not need the Consul client

    published = (read_published_services(servers) or Published()).services
    revisions = {name: spec.revision for name, spec in published.items()}

    def read(consul: Consul) -> tuple[FailedReleaseCommand, ...]:
        _, entries = consul.kv.get(keys.RELEASES, recurse=True)
        return tuple(failure for entry in entries or () if (failure := _parse_failure(entry, revisions)))

    return query_first_server(servers, read)


def _parse_failure(entry: Mapping[str, object], revisions: Mapping[str, object]) -> FailedReleaseCommand | None:
    name = str(entry["Key"]).removeprefix(keys.RELEASES)
    raw = entry.get("Value")
    record = try_decode(ReleaseRecord, raw) if isinstance(raw, (str, bytes)) else None
    if record is None or record.state is not ReleaseState.FAILED or record.revision != revisions.get(name):
        return None
    return FailedReleaseCommand(name, record.host, record.reason, float(record.at), int(str(entry["ModifyIndex"])))


def retry_release_commands(servers: Iterable[Remote], failures: Iterable[FailedReleaseCommand]) -> None:
    """Delete the failure records, so that the primary runs the commands again. A record that has changed since is kept."""
    from ..consul_client.api import query_first_server

    def delete_records(consul: Consul) -> bool:
        for failure in failures:
            consul.request("DELETE", f"/v1/kv/{keys.release_key(failure.service)}?cas={failure.index}")
        return True

    query_first_server(servers, delete_records)


def fetch_log_tail(fleet: Fleet, failure: FailedReleaseCommand) -> list[str]:
    """Return the command's last journal lines, or one line that explains why they are unavailable."""
    unit = f"nexus-release-{failure.service}"
    argv = [
        "journalctl",
        "--unit",
        unit,
        "--since",
        f"@{failure.at - CLOCK_TOLERANCE:.0f}",
        "--lines",
        str(LOG_LINES),
        "--output",
        "cat",
        "--no-pager",
        "--quiet",
    ]
    try:
        return fleet[failure.host].run(argv, repeat=True).stdout.decode("utf-8", "replace").splitlines()
    except (HostError, KeyError) as error:
        return [f"cannot read its log: {error}"]


class ReleaseCommandRetry:
    """The release commands that had already failed when this deploy began."""

    def __init__(self, servers: Sequence[Remote], services: Iterable[Service]) -> None:
        self._servers = servers
        self._failures = _failures_for_services(servers, services)
        self.names = [failure.service for failure in self._failures]

    def retry(self) -> bool:
        """Start the failed commands again, and return whether there were any."""
        if self._failures:
            for failure in self._failures:
                print_message(f"{failure.service}: retrying its failed release command")
            retry_release_commands(self._servers, self._failures)
        return bool(self._failures)


def show_failed_release_commands(fleet: Fleet, services: Sequence[Service]) -> None:
    """Print an error and the last log lines for each failed release command of these services."""
    for failure in _failures_for_services(fleet.select(fleet.cluster.hosts_with_role("manager")), services):
        print_message(
            f"error: {failure.service}: release command failed on {failure.host}: {failure.reason}; "
            "the new version was not started"
        )
        for line in fetch_log_tail(fleet, failure):
            print_message(f"  | {line}")
        if len(services) > 1 and not any(s.depends_on for s in services if s.name == failure.service):
            print_message(f"hint: if the command needs another service, list that under depends_on of {failure.service}")


def _failures_for_services(servers: Sequence[Remote], services: Iterable[Service]) -> tuple[FailedReleaseCommand, ...]:
    names = {service.name for service in services if service.release}
    if not names:
        return ()

    try:
        return tuple(failure for failure in fetch_failed_release_commands(servers) if failure.service in names)
    except HostError:  # a first deploy, or the managers are unreachable, which is reported elsewhere
        return ()
