"""Write the health of this host's instances to Consul, for the routers and load balancers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

from ...common.consul import Consul, ConsulError, read_key
from ...common.runtime import Event, Lock, Thread, now, sleep
from ...protocol import keys
from ...protocol.codec import to_data
from ...protocol.network import HostHealth, InstanceHealth
from ...protocol.reports import WorkerReport

VERIFY_INTERVAL = 3.0  # seconds between reads of the key, which a snapshot restore or a delayed write can change
MIN_WRITE_INTERVAL = 0.2  # seconds; every write wakes all routers and balancers
RETRY_DELAY = 0.5  # seconds after a failure


class HealthPublisher(Thread):
    """The thread that maintains `HostHealth`. It reads the results itself, so a slow systemd does not delay them.

    Args:
        is_passing: Returns whether the check of an instance and revision passes.
    """

    def __init__(self, consul: Consul, host: str, is_passing: Callable[[str, str], bool]) -> None:
        super().__init__(name="health publisher", daemon=True)
        self._consul, self._key, self._is_passing = consul.clone(), keys.INSTANCE_HEALTH.of(host), is_passing
        self._due, self._shutdown_written = Event(), Event()
        self._is_shutting_down = False
        self._listed: Mapping[str, InstanceHealth] | None = None  # None until the worker knows what is running
        self._stored: HostHealth | None = None  # None while the key's value is unknown
        self._withdrawn_at: Mapping[str, float] = {}
        self._withdrawing: frozenset[str] = frozenset()
        self._passing: set[tuple[str, str]] = set()  # the instances and revisions, as last written
        self._lock = Lock()

    def update(self, listed: Mapping[str, InstanceHealth], withdrawing: frozenset[str]) -> None:
        """Set the instances to list, and those whose withdrawal the worker waits for. Does not block."""
        if (listed, withdrawing) != (self._listed, self._withdrawing):
            self._listed, self._withdrawing = listed, withdrawing
            self.wake()

    def wake(self) -> None:
        """Publish a changed check result."""
        self._due.set()

    def withdrawn_at(self, name: str) -> float | None:
        """Return the monotonic time since which Consul has not listed a withdrawing instance, or None if it still may."""
        return self._withdrawn_at.get(name)

    def announce_shutdown(self, timeout: float) -> None:
        """Mark all instances as not passing, and wait up to `timeout` seconds for the write.

        They stay listed. After a reboot without managers, the routers have only this state, and still need the endpoints.
        """
        self._is_shutting_down = True
        self.wake()
        self._shutdown_written.wait(timeout)

    def run(self) -> None:
        while True:
            self._due.wait(VERIFY_INTERVAL)
            self._due.clear()
            try:
                self.sync()
                sleep(MIN_WRITE_INTERVAL)
            except ConsulError:  # the client's `connection_status` reports it
                sleep(RETRY_DELAY)
                self._due.set()

    def flush(self, report: WorkerReport) -> None:
        """Write the health now if it lacks an instance that passes in the report. Raises ConsulError."""
        if any(r.passing and (name, r.revision) not in self._passing for name, r in report.services.items()):
            self.sync()

    def sync(self) -> None:
        """Write the health if Consul has another value. Thread-safe. Raises ConsulError."""
        with self._lock:
            self._sync()

    def _sync(self) -> None:
        listed, withdrawing, is_shutting_down = self._listed, self._withdrawing, self._is_shutting_down
        if listed is None:
            return
        health = HostHealth(
            instances={
                name: replace(entry, passing=not is_shutting_down and self._is_passing(name, entry.revision))
                for name, entry in listed.items()
            },
            shutting_down=is_shutting_down,
        )
        withdrawn = {name: at for name, at in self._withdrawn_at.items() if name not in listed}
        stored, self._stored, self._withdrawn_at = self._stored, None, withdrawn
        data = to_data(health)
        if stored not in (None, health) or read_key(self._consul, self._key).data(self._key) != data:
            self._consul.put(f"/v1/kv/{self._key}", data)
        self._stored = health
        self._passing = {(name, entry.revision) for name, entry in health.instances.items() if entry.passing}
        self._withdrawn_at = {name: withdrawn.get(name, now()) for name in withdrawing if name not in listed}
        if is_shutting_down:
            self._shutdown_written.set()
