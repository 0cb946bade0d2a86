"""Export the state of standby volumes. Managers do this, so that the series continue when the active host is dead."""

from __future__ import annotations

from ..common.consul import Consul, read_prefix
from ..common.runtime import wall_time
from ..protocol import keys
from ..protocol.standby import evaluate_standbys
from .openmetrics import Sample


def read_standby_samples(consul: Consul) -> list[Sample]:
    """Return the standby metrics. Reads the local Consul server's state, which needs no quorum. Raises ConsulError."""
    values = read_prefix(consul, keys.STANDBY, stale=True)
    samples = []
    for standby in evaluate_standbys(values, wall_time()):
        labels = {"app": standby.app, "active": standby.record.active, "standby": standby.record.standby}
        samples.append(Sample("nexus_standby_healthy", not standby.problem, labels))
        if standby.age is not None:
            samples.append(Sample("nexus_standby_age_seconds", standby.age, labels))
    return samples
