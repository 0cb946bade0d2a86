"""Build the worker's report and write it to Consul."""

from __future__ import annotations

from collections.abc import Mapping

from ..common.consul import Consul, ConsulError
from ..common.runtime import Event, Thread, sleep, wall_time
from ..protocol import keys
from ..protocol.codec import to_data
from ..protocol.reports import InstanceReport, InstanceState, WorkerReport
from .health.publisher import HealthPublisher
from .lifecycle import Evaluation, Unit

REPORT_INTERVAL = 10.0  # seconds between reports while no state changes
RETRY_DELAY = 1.0  # seconds after a failure


def service_reports(
    evaluations: Mapping[str, Evaluation], units: Mapping[str, Unit], cpu_percents: Mapping[str, float]
) -> dict[str, InstanceReport]:
    """Return the report of each instance. A stopped instance without a unit is omitted."""
    services = {}
    for name, evaluation in evaluations.items():
        unit = units.get(name)
        if unit is None and evaluation.state is InstanceState.STOPPED:
            continue
        services[name] = InstanceReport(
            revision=unit.revision if unit else None,
            address=unit.address if unit else None,
            state=evaluation.state,
            cpu=cpu_percents.get(name),
            restarts=unit.restarts if unit else 0,
            failures=evaluation.history.failures,
            note=evaluation.note,
            wait_reason=evaluation.wait_reason,
            pulled_layers=evaluation.pulled_layers,
            total_layers=evaluation.total_layers,
        )
    return services


class Reporter(Thread):
    """The thread that writes the report to Consul after each state change, and at least every REPORT_INTERVAL seconds."""

    def __init__(self, consul: Consul, host: str, health: HealthPublisher) -> None:
        super().__init__(name="reporter", daemon=True)
        self._consul, self._host, self._health = consul.clone(), host, health
        self._due = Event()
        self._report: WorkerReport | None = None
        self._states: object = None

    def last_report(self) -> WorkerReport | None:
        """Return the latest report, or None before the first `update`."""
        return self._report

    def update(self, report: WorkerReport) -> None:
        """Set the report to write next. Does not block."""
        self._report = report
        services = {
            name: (s.state, s.revision, s.address, s.passing, s.check_timed_out, s.drilled, s.failures, s.recent_restarts)
            for name, s in report.services.items()
        }
        statuses = [(s.check_status, s.route_statuses, s.awaits_route, s.remark) for s in report.services.values()]
        states = (report.epoch, report.index, services, statuses, report.releases)
        if states != self._states:
            self._states = states
            self._due.set()

    def run(self) -> None:
        while True:
            self._due.wait(REPORT_INTERVAL)
            self._due.clear()
            try:
                self.write()
            except ConsulError:
                sleep(RETRY_DELAY)
                self._due.set()

    def write(self) -> None:
        """Write the latest report. Raises ConsulError."""
        if report := self._report:
            # The primary withdraws an instance once its successor is reported, so traffic must already reach that one.
            self._health.flush(report)
        at = round(wall_time(), 1)
        # Only the time is known before the first report. An empty `services` would claim that nothing runs.
        value = {**(to_data(report) if report else {}), "at": at, "enforces_leases": True, "has_barrier": True}
        self._consul.put(f"/v1/kv/{keys.REPORTS.of(self._host)}", value, timeout=8.0)
