"""Fault scenarios of services, workers and Consul. Each injects a fault, measures the recovery and reverts the fault."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field

from fabfile.common.errors import NexusError
from nexus_agents.orchestrator.placement.backoff import BACKOFF_DURATION
from nexus_agents.protocol import naming
from nexus_agents.protocol.network import Endpoint
from tests.bench.failover.expectations import BACK, MAIN, NOTICED
from tests.bench.lab.cluster import (
    PORT,
    SERVICE,
    LabCluster,
    duplicates,
    history_violations,
    last_election,
    process_changes,
)
from tests.bench.lab.watcher import ClusterWatcher, ProcessWatcher, seconds_until

MANAGERS_OFF = 120.0  # seconds for which all managers are stopped
_GRACE = 10.0  # seconds that a restarted host has to remove a duplicate instance


@dataclass
class Measurement:
    """The outcome of a scenario.

    Attributes:
        seconds: As in `results.Run`.
        errors: One message per error found during the scenario.
        late_errors: Returns further errors. Called once the cluster is steady again.
    """

    seconds: dict[str, float | None]
    errors: list[str] = field(default_factory=list)
    late_errors: Callable[[], list[str]] = field(default=lambda: [])


Scenario = Callable[[LabCluster], Measurement]  # raises NexusError if it is aborted


def target_endpoint(lab: LabCluster) -> Endpoint:
    """Return an instance of the service on a host that is not a manager."""
    for endpoint in lab.watcher().service_entry(SERVICE).endpoints:
        if not endpoint.draining and endpoint.host not in lab.managers:
            return endpoint
    raise NexusError(f"{SERVICE} is not running on any worker-only host")


def kill_service(lab: LabCluster) -> Measurement:
    """Time until a new process responds on the host and its check passes."""
    return _signal_service(lab, target_endpoint(lab), "KILL", 40)


def hang_service(lab: LabCluster) -> Measurement:
    """Time until the service is ready again. The primary may move the instance, also to a manager's host."""
    return _signal_service(lab, lab.watcher().service_entry(SERVICE).endpoints[0], "STOP", 120)


def _signal_service(lab: LabCluster, endpoint: Endpoint, signal: str, limit: float) -> Measurement:
    host, unit = endpoint.host, naming.unit_name(endpoint.instance)
    watcher = lab.watcher(host)
    # Mark the process as a drill does, so that repeated runs are not a crash loop.
    pid = lab.run(host, f"systemctl show -P MainPID {unit} | tee /run/nexus-worker/{unit}.fault").strip()
    with ProcessWatcher(lab.cluster, host, unit, f"{endpoint.address}:{PORT}", pid, limit) as process:

        def is_noticed() -> bool:
            return process.gone or not watcher.passing(host, endpoint.instance)

        def has_recovered() -> bool:
            if signal == "STOP":
                return process.gone and watcher.settled()
            return process.replaced and watcher.passing(host, endpoint.instance)

        started = time.monotonic()
        try:
            lab.run(host, f"kill -{signal} {pid}")
            seconds = seconds_until({NOTICED: is_noticed, MAIN: has_recovered}, started, limit)
        finally:
            lab.undo(host, f"systemctl kill -s CONT {unit} || true")
    return Measurement(seconds)


def wait_until_spread(lab: LabCluster) -> None:
    """Wait until no host has all replicas, as it may while the primary avoids the workers of earlier faults."""
    watcher = lab.watcher()

    def is_spread() -> bool:
        return len({endpoint.host for endpoint in watcher.service_entry(SERVICE).endpoints}) > 1 and watcher.settled()

    if seconds_until({MAIN: is_spread}, time.monotonic(), BACKOFF_DURATION + 60)[MAIN] is None:
        raise NexusError(f"all replicas of {SERVICE} are on one host")


def worker_off(lab: LabCluster) -> Measurement:
    """Power off a worker and time the rescheduling. Then power it on and time until it runs only its assignments."""
    host, watcher = target_endpoint(lab).host, lab.watcher()
    desired = {s.name: s.desired for s in watcher.services_health().services}
    started = power_on = time.monotonic()
    try:
        lab.power_off(host)
        recovered = {NOTICED: lambda: not watcher.alive(host), MAIN: lambda: watcher.settled(host)}
        seconds = seconds_until(recovered, started, 90)
        last_report = watcher.report(host)[0]
    finally:
        power_on = time.monotonic()
        lab.power_on(host)
    seconds[BACK] = seconds_until({MAIN: lambda: _has_no_duplicate(watcher, host, last_report)}, power_on, 90)[MAIN]

    def late_errors() -> list[str]:
        deadline = time.monotonic() + _GRACE
        while (errors := duplicates(lab.pids(), desired)) and time.monotonic() < deadline:
            time.sleep(0.5)
        return errors

    return Measurement(seconds, late_errors=late_errors)


def _has_no_duplicate(watcher: ClusterWatcher, host: str, last_report: int) -> bool:
    """Return whether the host has reported since it booted and runs only its assigned services.

    The first report lists what the host started from its cached assignments. A service is listed until it has stopped.
    """
    if not watcher.alive(host):
        return False
    index, services = watcher.report(host)
    return index > last_report and services <= watcher.assigned_services(host) and watcher.settled()


def kill_consul(lab: LabCluster) -> Measurement:
    """Kill a worker's Consul agent, and time until the new agent reaches a server and the host is healthy."""
    endpoint = target_endpoint(lab)
    host = endpoint.host
    watcher, local, before = lab.watcher(), ClusterWatcher(lab.session[host]), lab.pids()
    started = time.monotonic()
    try:  # wait for the old agent to exit, or it might still respond
        lab.run(host, 'p=$(systemctl show -P MainPID consul); kill -KILL "$p"; while kill -0 "$p" 2>/dev/null; do :; done')
        connected = {MAIN: lambda: local.has_leader() and watcher.alive(host) and watcher.passing(host, endpoint.instance)}
        seconds = seconds_until(connected, started, 60)
    finally:
        lab.undo(host, "systemctl start --no-block consul")
    return Measurement(seconds, late_errors=lambda: process_changes({host: before[host]}, lab.pids()))


def managers_off(lab: LabCluster) -> Measurement:
    """Stop all managers, start them, and time until there is a leader, a new primary, and healthy hosts and services."""
    watcher, before, since = lab.watcher(), lab.pids(), last_election(lab.primary_actions())
    epoch = watcher.lock()[1]
    started = time.monotonic()
    try:
        lab.run_on_all(lab.managers, "systemctl stop nexus-orchestrator consul")
        time.sleep(MANAGERS_OFF)
        errors = process_changes(before, lab.pids())
    finally:
        started = time.monotonic()
        lab.run_on_all(lab.managers, "systemctl start --no-block consul nexus-orchestrator", undo=True)
    healthy = {
        MAIN: lambda: (
            watcher.has_leader() and watcher.lock()[1] > epoch and watcher.settled() and watcher.all_alive(lab.cluster)
        )
    }
    seconds = seconds_until(healthy, started, 180)
    return Measurement(
        seconds, errors, lambda: process_changes(before, lab.pids()) + history_violations(lab.primary_actions(), since)
    )
