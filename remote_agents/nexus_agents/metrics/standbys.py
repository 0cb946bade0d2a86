"""Export the state of standby volumes. Managers do this, so that the series continue when the active host is dead."""

from __future__ import annotations

from ..common.consul import Consul, KvSnapshot
from ..common.runtime import wall_time
from ..protocol import keys
from ..protocol.standby import evaluate_standbys
from .openmetrics import Sample


def read_standby_samples(consul: Consul) -> list[Sample]:
    """Return the standby metrics. Reads the local Consul server's state, which needs no quorum. Raises ConsulError."""
    values = KvSnapshot(consul.get(f"/v1/kv/{keys.STANDBY}?recurse&stale")[1] or ())
    samples = []
    for standby in evaluate_standbys(values.raw_values(), values.get, wall_time()):
        labels = {"app": standby.app, "active": standby.record.active, "standby": standby.record.standby}
        samples.append(Sample("nexus_standby_healthy", not standby.problem, labels))
        if standby.age is not None:
            samples.append(Sample("nexus_standby_age_seconds", standby.age, labels))
    return samples
