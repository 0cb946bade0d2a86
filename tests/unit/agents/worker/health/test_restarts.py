"""Test how restarts and crash loops get from the worker's loop to `status`, `doctor` and the alerts."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.health.problems import Severity
from fabfile.health.services import ServicesHealth
from fabfile.observe.doctor.diagnose import diagnose
from fabfile.observe.doctor.model import Diagnostics
from nexus_agents.alerts.rules import _crash_condition
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.reports import InstanceReport, InstanceState
from nexus_agents.worker.health import failure_reason, restarts
from nexus_agents.worker.health.restart_causes import Cause, CauseKind, parse_causes
from nexus_agents.worker.lifecycle import MIN_UPTIME, Unit
from tests.support.samples.diagnostics import make_diagnostics, status
from tests.unit.agents.worker.test_agent import Host, make_assignment, spec
from tests.unit.health.test_services import ALL_PASSING, ON_W1, WEB, parse_service

EXIT_1, SIGKILL, OOM = Cause(CauseKind.EXIT_CODE, 1), Cause(CauseKind.SIGNAL, 9), Cause(CauseKind.OUT_OF_MEMORY)


class Service:
    """The real worker loop with one service whose check in Consul always passes."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.host = Host(directory, monkeypatch)
        self.causes: dict[int, Cause] = {}
        self.states: list[InstanceState] = []
        self.marker = directory / "nexus-svc-web.service.fault"
        monkeypatch.setattr(restarts, "read_causes", lambda _: {"web": self.causes})
        monkeypatch.setattr(failure_reason, "read_log", lambda _: [])

    def start(self, check: str = "http") -> None:
        self.host.store_assignment(make_assignment(1, spec(kind=check, memory_mb=48)))
        self.agent = self.host.agent(web=True)
        self.run(1)
        self.host.units["web"] = replace(unit := self.host.units["web"], pid=100 + unit.restarts)
        self.run(1)

    def run(self, seconds: int) -> None:
        for _ in range(seconds):
            self.host.run_for(self.agent, 1)
            self.states.append(self.report.state)

    def skip(self, seconds: int) -> None:
        self.host.run_for(self.agent, seconds, interval=seconds)

    def mark(self, pid: int) -> None:
        """Write the marker as the fault script does."""
        self.marker.write_text(f"{pid}\n")

    def crash(self, cause: Cause, then_run: int) -> None:
        count = self.host.units["web"].restarts + 1
        self.host.units["web"], self.causes[count] = Unit("r1", "active", count, 100 + count), cause
        self.run(then_run)

    @property
    def report(self) -> InstanceReport:
        return self.agent._reporter.last_report().services["web"]

    def cluster(self) -> Diagnostics:
        service = parse_service(WEB, ON_W1, {"w1": {"web": to_data(self.report)}}, ALL_PASSING)
        return make_diagnostics(consul=status(services_health=ServicesHealth((service,), "m1", 3)))


@pytest.fixture
def service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Service:
    return Service(tmp_path, monkeypatch)


def test_unchecked_instance_that_exits_early_is_never_running(service: Service) -> None:
    service.start("ttl")
    for _ in range(5):
        service.crash(EXIT_1, then_run=2)
    assert set(service.states) == {InstanceState.STARTING, InstanceState.CRASH_LOOP}
    assert service.host.calls == ["start web", "stop web"]


def test_unchecked_instance_is_running_after_minimum_uptime(service: Service) -> None:
    service.start("ttl")
    service.run(int(MIN_UPTIME))
    assert service.states[-2:] == [InstanceState.STARTING, InstanceState.RUNNING]


def test_repeated_oom_kills_are_unhealthy_although_the_check_passes(service: Service) -> None:
    service.start()
    for _ in range(3):
        service.crash(OOM, then_run=12)
    text = "3 restarts in the last 15 min (out of memory at the limit of 48M)"
    assert any(text in problem for problem in service.cluster().health.problems)
    assert any(text in finding.text for finding in diagnose(service.cluster()).problems)
    alert = _crash_condition("web", "w1", service.report, 0)
    assert alert is not None
    assert (alert.level, "out of memory" in alert.text) == (1, True)
    service.run(13)
    assert service.cluster().health.problems == ()


@pytest.mark.parametrize(
    ("cause", "times", "gap", "healthy", "alerts"),
    [
        (SIGKILL, 1, 2, True, False),
        (SIGKILL, 4, 10, True, False),
        (SIGKILL, 6, 40, False, True),
        (Cause(CauseKind.FAILED_CHECK), 5, 40, False, True),
        (Cause(CauseKind.UNKNOWN), 5, 40, False, True),
        (Cause(CauseKind.CLEAN_EXIT), 1, 2, True, False),
        (Cause(CauseKind.CLEAN_EXIT), 5, 40, False, True),
        (SIGKILL, 5, 12, False, True),
        (Cause(CauseKind.CLEAN_EXIT), 5, 12, False, True),
        (EXIT_1, 1, 2, True, True),
        (Cause(CauseKind.SIGNAL, 11), 3, 60, False, True),
    ],
)
def test_every_restart_is_shown_and_only_crash_loop_is_unhealthy(
    service: Service, cause: Cause, times: int, gap: int, healthy: bool, alerts: bool
) -> None:
    service.start()
    for _ in range(times):
        service.crash(cause, then_run=gap)
    cluster = service.cluster()
    assert (not cluster.health.problems) == healthy
    [finding] = (f for f in diagnose(cluster).findings if cause.describe(48) in f.text)
    assert finding.severity is (Severity.RISK if healthy else Severity.BROKEN)
    assert (_crash_condition("web", "w1", service.report, 0) is not None) == alerts


@pytest.mark.parametrize(("cause", "times", "period"), [(SIGKILL, 5, 210), (EXIT_1, 3, 420)])
def test_slow_crash_loop_is_unhealthy_between_restarts(service: Service, cause: Cause, times: int, period: int) -> None:
    """The oldest restart leaves the 15-minute window before the next one occurs."""
    service.start()
    for _ in range(times):
        service.crash(cause, then_run=2)
        service.skip(period - 2)
    assert service.report.recent_restarts.count == times - 1
    assert service.cluster().health.problems
    service.skip(period + 2)
    assert service.cluster().health.problems == ()


def test_restarts_spread_beyond_window_are_not_a_crash_loop(service: Service) -> None:
    service.start()
    for _ in range(5):
        service.skip(240)
        service.crash(SIGKILL, then_run=2)
    assert service.cluster().health.problems == ()


@pytest.mark.parametrize("cause", [SIGKILL, EXIT_1])
def test_restarts_caused_by_drills_are_shown_but_healthy(service: Service, cause: Cause) -> None:
    service.start()
    for _ in range(8):
        service.mark(service.host.units["web"].pid)
        service.crash(cause, then_run=2)
    recent = service.report.recent_restarts
    assert (recent.count, recent.causes, recent.unplanned) == (8, "fault injected by a drill", 0)
    assert service.cluster().health.problems == ()
    assert _crash_condition("web", "w1", service.report, 0) is None
    assert not service.marker.exists()


def test_drill_neither_hides_nor_ends_crash_loop(service: Service) -> None:
    service.start()
    service.mark(99)  # a process that no longer exists
    for _ in range(3):
        service.crash(EXIT_1, then_run=2)
    service.mark(service.host.units["web"].pid)
    service.crash(SIGKILL, then_run=2)
    recent = service.report.recent_restarts
    assert (recent.crashes, recent.crash_loop) == (3, True)


def test_manual_restart_is_shown_ends_crash_loop_and_expires(service: Service) -> None:
    service.start()
    for _ in range(3):
        service.crash(EXIT_1, then_run=2)
    assert service.report.recent_restarts.crash_loop
    service.host.units["web"] = Unit("r1", "active", 0, 999)
    service.run(1)
    recent = service.report.recent_restarts
    assert (recent.count, recent.causes, recent.crash_loop) == (4, "manual restart; exit code 1", False)
    service.host.now += restarts.WINDOW
    service.run(1)
    assert service.report.recent_restarts is None


def test_json_counts_only_automatic_restarts_as_unplanned(service: Service) -> None:
    service.start()
    service.crash(Cause(CauseKind.CLEAN_EXIT), then_run=2)
    service.host.units["web"] = Unit("r1", "active", 0, 999)
    service.run(1)
    [instance] = service.cluster().health.consul.services_health.services[0].json()["instances"]
    causes = "manual restart; exit code 0 or a stop signal"
    assert instance["restarts"] == {"count": 2, "causes": causes, "crash_loop": False, "unplanned": 1}


def test_crash_loop_survives_agent_restart(service: Service) -> None:
    service.start()
    for cause in (OOM, EXIT_1, EXIT_1):
        service.crash(cause, then_run=2)
    before = service.report.recent_restarts
    service.start()
    assert service.report.recent_restarts == before
    assert before.crash_loop
    service.agent = service.host.agent(web=True)
    service.crash(EXIT_1, then_run=1)  # before the new agent has read the unit
    assert service.report.recent_restarts.crashes == 4


@pytest.mark.parametrize("content", ["{", "[]", '{"web": {"restarts": [{}]}}'])
def test_corrupt_restart_history_is_ignored(service: Service, tmp_path: Path, content: str) -> None:
    (tmp_path / "restarts.json").write_text(content)
    service.start()
    service.crash(EXIT_1, then_run=1)
    assert service.report.recent_restarts.count == 1


def exited(code: str, number: int, command: str = "ExecStart") -> dict[str, str]:
    return {"COMMAND": command, "EXIT_CODE": code, "EXIT_STATUS": str(number)}


@pytest.mark.parametrize(
    ("entries", "container", "oom_times", "cause"),
    [
        ([exited("exited", 1), exited("exited", 2, "ExecStop"), {"UNIT_RESULT": "exit-code"}], True, [], EXIT_1),
        ([exited("killed", 9), {"UNIT_RESULT": "signal"}], False, [], SIGKILL),
        ([exited("killed", 9), {"UNIT_RESULT": "oom-kill"}], False, [], OOM),
        ([exited("exited", 137)], True, [19.0], OOM),
        ([exited("exited", 137)], True, [9.0], SIGKILL),  # that event belongs to the previous run
        ([{"MESSAGE_ID": "7ad2d189f7e94e70a38c781354912448"}], False, [], Cause(CauseKind.CLEAN_EXIT)),
        ([], False, [], Cause(CauseKind.UNKNOWN)),
    ],
)
def test_restart_cause_is_parsed_from_journal(
    entries: list[dict[str, str]], container: bool, oom_times: list[float], cause: Cause
) -> None:
    first, second = ({"N_RESTARTS": str(n), "__REALTIME_TIMESTAMP": f"{n}0000000"} for n in (1, 2))
    assert parse_causes([exited("exited", 7), first, *entries, second], container, oom_times)[2] == cause
