"""Publish waiting services, anonymous volumes and maintenance status for operators.

An anonymous volume is a data directory of an image that no volume covers. Workers report them, and the primary records
an event once per revision. A deploy reads the published list to warn before a restart discards the data.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from ..common.consul import Consul, set_operation
from ..protocol import keys, naming
from ..protocol.capacity import Shortage
from ..protocol.codec import to_data
from ..protocol.hosts import HostRequestStatus
from ..protocol.leadership import Event, EventKind
from ..protocol.stops import StopStatus
from ..protocol.volumes import AnonymousVolumes
from . import maintenance
from .assignments import Specs
from .placement.model import InstanceReports

MAX_SERVICES = 100  # so that the value fits in one transaction
MAX_DIRECTORIES, MAX_PATH_LENGTH = 5, 200  # directories per service, and characters per path


def collect_anonymous_volumes(
    specs: Specs, reports: InstanceReports, known: Mapping[str, AnonymousVolumes]
) -> dict[str, AnonymousVolumes]:
    """Return the value for `keys.ANONYMOUS_VOLUMES`.

    `known` is the previous value. Its entries remain valid for their revision, even while no worker reports them.
    """
    volumes: dict[str, AnonymousVolumes] = {}
    reported: dict[tuple[str, str | None], set[str]] = {}
    for on_host in reports.values():
        for instance, report in on_host.items():
            reported.setdefault((naming.service_of(instance), report.revision), set()).update(report.anonymous_volumes)
    for name in sorted(specs):
        revision = specs[name].revision
        paths = reported.get((name, revision), ())
        # Measured as stored, because an escaped character takes up to 12 bytes.
        directories = sorted(directory for directory in paths if len(json.dumps(directory)) - len('""') <= MAX_PATH_LENGTH)
        if directories:
            volumes[name] = AnonymousVolumes(revision=revision, paths=tuple(directories[:MAX_DIRECTORIES]))
        elif name in known and known[name].revision == revision:
            volumes[name] = known[name]
    return dict(list(volumes.items())[:MAX_SERVICES])


def anonymous_volume_warnings(
    before: Mapping[str, AnonymousVolumes], current: Mapping[str, AnonymousVolumes]
) -> dict[str, str]:
    """Return a warning for each service whose anonymous volumes are new or have changed."""
    return {
        name: f"{name}: no volume covers {', '.join(data.paths)}: data stored there is lost on every restart"
        for name, data in current.items()
        if data != before.get(name)
    }


@dataclass(frozen=True, slots=True)
class Notices:
    """The values of `keys.BLOCKED_SERVICES`, `ANONYMOUS_VOLUMES`, `HOST_REQUEST_STATUS`, `SHORTAGES` and `STOP_STATUS`."""

    waiting: Mapping[str, str] = field(default_factory=dict)
    anonymous_volumes: Mapping[str, AnonymousVolumes] = field(default_factory=dict)
    maintenance: HostRequestStatus = field(default_factory=HostRequestStatus)
    shortages: Mapping[str, Shortage] = field(default_factory=dict)
    stops: StopStatus = field(default_factory=StopStatus)

    def write_operations(self, before: Notices) -> list[dict[str, Any]]:
        """Return the KV operations for the values that differ from `before`."""
        values: dict[str, tuple[object, object]] = {
            keys.BLOCKED_SERVICES: (self.waiting, before.waiting),
            keys.ANONYMOUS_VOLUMES: (self.anonymous_volumes, before.anonymous_volumes),
            keys.HOST_REQUEST_STATUS: (self.maintenance, before.maintenance),
            keys.SHORTAGES: (self.shortages, before.shortages),
            keys.STOP_STATUS: (self.stops, before.stops),
        }
        return [set_operation(key, to_data(current)) for key, (current, previous) in values.items() if current != previous]

    def events(self, before: Notices) -> list[Event]:
        """Return the events for the changes since `before`."""
        newly_blocked = {
            name: f"{name} {reason}" for name, reason in self.waiting.items() if before.waiting.get(name) != reason
        }
        return [
            *maintenance.maintenance_events(before.maintenance, self.maintenance),
            *service_events(EventKind.BLOCKED, newly_blocked),
            *service_events(
                EventKind.ANONYMOUS_VOLUMES, anonymous_volume_warnings(before.anonymous_volumes, self.anonymous_volumes)
            ),
        ]


def read_notices(consul: Consul) -> Notices:
    """Read the published notices, ignoring invalid entries. Raises ConsulError."""
    return Notices(
        consul.read(keys.BLOCKED_SERVICES, consistent=True) or {},
        consul.read(keys.ANONYMOUS_VOLUMES, consistent=True) or {},
        consul.read(keys.HOST_REQUEST_STATUS, consistent=True) or HostRequestStatus(),
        consul.read(keys.SHORTAGES, consistent=True) or {},
        consul.read(keys.STOP_STATUS, consistent=True) or StopStatus(),
    )


def service_events(kind: EventKind, texts: Mapping[str, str]) -> list[Event]:
    """Return one event per service, sorted by name."""
    return [Event(kind=kind, service=name, text=text) for name, text in sorted(texts.items())]
