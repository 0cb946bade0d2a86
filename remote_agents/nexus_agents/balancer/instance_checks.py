"""Check instances from the load balancer, because Caddy does not check dynamic upstreams.

A worker's results arrive through Consul, which needs the managers. They also do not show whether this host can reach it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from ..common.notify import log
from ..common.probes import Target, probe
from ..common.runtime import Event, Lock, Thread, now
from ..protocol.network import Endpoint
from .upstreams import Instance

# Seconds. With the default timeout of a check, an instance is withdrawn within 4.5 s of its failure.
PROBE_INTERVAL, CONNECT_TIMEOUT = 2.0, 1.5


@dataclass(frozen=True, slots=True)
class Check:
    """An instance's HTTP check, and the seconds between its runs."""

    target: Target
    interval: float


def http_check(endpoint: Endpoint) -> Check | None:
    """Return the HTTP check of the endpoint's version, if it has one."""
    if not ((http := endpoint.http) and http.check and (port := http.check.port or endpoint.port)):
        return None
    target = Target(
        address=endpoint.address,
        port=endpoint.target_port(port),
        timeout=http.check.timeout + CONNECT_TIMEOUT,
        connect_timeout=CONNECT_TIMEOUT,
        path=http.check.path,
        https=port in http.https_ports,
        h2c=port in http.h2c_ports,
        host=http.check_host,
    )
    return Check(target, http.check.interval)


class InstanceChecks:
    """A thread for each instance, which runs its HTTP check when that is due and otherwise only connects to it.

    Args:
        on_change: Receives all failing instances whenever they change, from any thread.
    """

    def __init__(self, on_change: Callable[[Collection[Instance]], None]) -> None:
        self._on_change, self._lock = on_change, Lock()
        self._stop_events: dict[tuple[Instance, Check | None], Event] = {}
        self._failing: frozenset[Instance] = frozenset()

    def sync(self, checks: Mapping[Instance, Check | None]) -> None:
        """Check exactly these instances. A new one passes until its first check."""
        with self._lock:
            for instance, check in self._stop_events.keys() - checks.items():
                self._stop_events.pop((instance, check)).set()
                self._set_failing(self._failing - {instance})
            for entry in checks.items() - self._stop_events.keys():
                self._stop_events[entry] = stopped = Event()
                Thread(target=self._run, args=(*entry, stopped), daemon=True).start()

    def _run(self, instance: Instance, check: Check | None, stopped: Event) -> None:
        connect, due = Target(address=instance[0], port=instance[1], timeout=CONNECT_TIMEOUT), 0.0
        while not stopped.wait(PROBE_INTERVAL):
            is_due = check is not None and now() >= due
            result = probe(check.target if check and is_due else connect)
            if check and is_due and result.passed:
                due = now() + check.interval
            with self._lock:
                if not stopped.is_set() and result.passed == (instance in self._failing):
                    log(f"{instance[0]}:{instance[1]} " + ("passes again" if result.passed else f"fails: {result.output}"))
                    self._set_failing(self._failing ^ {instance})

    def _set_failing(self, failing: frozenset[Instance]) -> None:
        if failing != self._failing:
            self._failing = failing
            self._on_change(failing)
