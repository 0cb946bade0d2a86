"""Test the choice of an instance's next lifecycle step, with a simulated systemd and Consul."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nexus_agents.protocol.reports import InstanceState
from nexus_agents.protocol.spec import CheckKind, HealthCheck, ServiceSpec
from nexus_agents.worker.lifecycle import (
    CRASH_LIMIT,
    DRAIN_TIME,
    INITIAL_BACKOFF,
    MAX_BACKOFF,
    START_GRACE,
    Evaluation,
    InstanceHistory,
    Step,
    Unit,
    evaluate,
    hang_timeout,
)
from tests.support.messages import make_spec

ABSENT = Unit(None, "inactive")
STATES = {
    InstanceState.STARTING,
    InstanceState.RUNNING,
    InstanceState.CRASH_LOOP,
    InstanceState.STOPPING,
    InstanceState.STOPPED,
    InstanceState.FAILED,
}


def spec(revision: str = "r1", **check: Any) -> ServiceSpec:
    return make_spec(revision=revision, check=HealthCheck(kind=CheckKind.HTTP, **check))


HANG_TIMEOUT = hang_timeout(spec())


@dataclass
class Host:
    """One service's unit and check state. Each tick evaluates them and executes the resulting step immediately."""

    desired: ServiceSpec | None = field(default_factory=spec)
    unit: Unit = ABSENT
    passing: bool | None = None
    history: InstanceHistory = field(default_factory=InstanceHistory)
    now: float = 1000.0
    steps: list[tuple[float, str]] = field(default_factory=list)  # (time, verb)

    def tick(self, seconds: float = 1.0) -> Evaluation:
        self.now += seconds
        evaluation = evaluate("web", self.desired, self.unit, self.passing, self.history, self.now)
        self.history = evaluation.history
        if evaluation.step:
            self.execute(evaluation.step)
        if not evaluation.listed:
            self.passing = None
        return evaluation

    def run_for(self, seconds: float, interval: float = 1.0) -> list[Evaluation]:
        return [self.tick(interval) for _ in range(round(seconds / interval))]

    def execute(self, step: Step) -> None:
        self.steps.append((self.now, step.verb))
        assert step.instance == "web"
        if step.verb == "start":
            assert self.desired
            self.unit, self.passing = Unit(self.desired.revision, "active", 0, 1), False
        elif step.verb == "stop":
            self.unit, self.passing = ABSENT, None
        elif step.verb == "pause":
            self.unit = replace(self.unit, active="inactive", restarts=0, pid=0)
        else:
            self.exit_process()

    def exit_process(self, times: int = 1) -> None:
        """Simulate `times` process exits, each followed by a restart by systemd."""
        self.unit = replace(self.unit, active="active", restarts=self.unit.restarts + times)
        self.passing = self.passing and False

    @property
    def verbs(self) -> list[str]:
        return [verb for _, verb in self.steps]


def running_host(**overrides: Any) -> Host:
    """Return a host whose instance is running and has passed its check."""
    host = Host(unit=Unit("r1", "active", 0, 1), passing=True, **overrides)
    host.tick()
    assert host.steps == []
    return host


def crash_repeatedly(host: Host, seconds: float) -> None:
    """Simulate a process that exits every second and never passes its check."""
    for _ in range(round(seconds)):
        if host.unit.active == "active":
            host.exit_process()
        host.tick()


# Starting


@pytest.mark.parametrize("active", ["inactive", "failed", "activating", "deactivating"])
def test_desired_service_without_unit_file_is_started(active: str) -> None:
    host = Host(unit=Unit(None, active))
    evaluation = host.tick()
    assert host.verbs == ["start"]
    assert (evaluation.listed, evaluation.state) == (True, InstanceState.STARTING)


@pytest.mark.parametrize(
    ("active", "verbs"),
    [("inactive", ["start"]), ("failed", ["start"]), ("active", []), ("activating", []), ("deactivating", [])],
)
def test_inactive_or_failed_unit_is_started(active: str, verbs: list[str]) -> None:
    """systemd restarts a process that exits. The worker starts a unit that was stopped manually or has failed."""
    host = Host(unit=Unit("r1", active))
    host.tick()
    assert host.verbs == verbs


def test_started_instance_is_running_once_check_passes() -> None:
    host = Host()
    assert [v.state for v in host.run_for(3)] == [InstanceState.STARTING] * 3
    host.passing = True
    assert {(v.state, v.listed) for v in host.run_for(100)} == {(InstanceState.RUNNING, True)}
    assert host.verbs == ["start"]


def test_instance_is_started_immediately_after_reboot() -> None:
    """Unit files are in /run, so a reboot removes them. Earlier crashes do not delay the start."""
    host = Host(history=InstanceHistory(restarts=60, crashes=3, passed=True))
    host.tick()
    assert host.verbs == ["start"]


def test_unit_that_fails_to_start_is_retried_with_backoff() -> None:
    """systemd may refuse a unit because of an invalid setting or a failed dependency."""
    host, starts = Host(), 0
    for _ in range(600):
        starts += host.tick(0.1).step is not None
        host.unit = Unit("r1", "inactive")
    assert starts < 20


# Crash loops


def test_crashes_below_limit_are_left_to_systemd() -> None:
    host = running_host()
    host.exit_process()  # it had passed before this one
    host.tick()
    for _ in range(CRASH_LIMIT - 1):
        host.exit_process()
        assert host.tick().step is None


def test_crash_loop_backoff_doubles_up_to_maximum() -> None:
    host = Host()
    crash_repeatedly(host, 3 * MAX_BACKOFF + 700)
    pauses = [at for at, verb in host.steps if verb == "pause"]
    starts = [at for at, verb in host.steps if verb == "start"]
    lengths = [start - pause for pause, start in zip(pauses, starts[1:], strict=False)]
    expected = [min(MAX_BACKOFF, INITIAL_BACKOFF * 2**n) for n in range(len(lengths))]
    assert lengths == pytest.approx(expected, abs=1.0)
    assert lengths[-1] == pytest.approx(MAX_BACKOFF, abs=1.0)
    assert host.verbs == ["start", "pause"] * len(pauses) + ["start"] * (len(starts) - len(pauses))


def test_crash_loop_is_deregistered_and_reported() -> None:
    host = Host()
    host.tick()
    host.exit_process(CRASH_LIMIT)
    evaluation = host.tick()
    assert host.verbs == ["start", "pause"]
    assert (evaluation.state, evaluation.listed) == (InstanceState.CRASH_LOOP, False)
    assert f"crashed {CRASH_LIMIT} times" in evaluation.note
    evaluation = host.tick(2.0)
    assert (evaluation.state, evaluation.listed, evaluation.step) == (InstanceState.CRASH_LOOP, False, None)
    assert evaluation.note == f"crashed {CRASH_LIMIT} times before becoming healthy; retrying in 3 s"
    while host.verbs[-1] == "pause":
        evaluation = host.tick()
    assert (evaluation.state, evaluation.listed) == (InstanceState.CRASH_LOOP, True)  # another try is not a recovery yet
    assert "crashed" in evaluation.note
    assert host.tick().state == InstanceState.CRASH_LOOP
    host.passing = True
    assert host.tick().state == InstanceState.RUNNING


def test_passing_check_resets_crash_loop_backoff() -> None:
    host = Host()
    crash_repeatedly(host, 100)
    assert host.verbs.count("pause") >= 3
    while host.unit.active != "active":
        host.tick()
    host.passing = True
    host.tick()
    assert (host.history.crashes, host.history.pauses) == (0, 0)
    host.steps.clear()
    crash_repeatedly(host, 40)
    (pause, _), (start, _) = [s for s in host.steps if s[1] in ("pause", "start")][:2]
    assert start - pause == pytest.approx(INITIAL_BACKOFF, abs=1.0)


def test_backoff_does_not_overflow_after_many_pauses() -> None:
    host = Host(unit=Unit("r1", "active"), history=InstanceHistory(crashes=CRASH_LIMIT, pauses=5000))
    host.tick()
    assert host.verbs == ["pause"]
    assert host.history.paused_until == host.now + MAX_BACKOFF


def test_new_revision_starts_during_backoff() -> None:
    """The old revision's crashes do not count against it."""
    host = Host()
    crash_repeatedly(host, 60)
    assert host.history.paused_until
    host.steps.clear()
    host.desired = spec("r2")
    host.tick()
    assert host.verbs == ["start"]
    host.exit_process(CRASH_LIMIT - 1)
    host.tick()
    assert host.verbs == ["start"]


def test_instance_can_be_removed_during_backoff() -> None:
    host = Host()
    host.tick()
    host.exit_process(CRASH_LIMIT)
    host.tick()
    host.desired = None
    host.tick()
    host.tick()
    assert host.verbs == ["start", "pause", "stop"]
    assert host.history == InstanceHistory()


@pytest.mark.parametrize("pause", [0.3, 1.0, 3.0])
def test_repeated_kills_with_passes_between_cause_no_backoff(pause: float) -> None:
    host = running_host()
    for _ in range(50):
        host.exit_process()
        host.tick(pause)
        host.passing = True
        host.tick(pause)
    assert host.steps == []
    assert host.tick().state == InstanceState.RUNNING


def test_kills_unnoticed_by_check_cause_no_backoff() -> None:
    """A process that is back before its check fails does not count as crashed."""
    host = running_host()
    for _ in range(50):
        host.exit_process()
        host.passing = True
        host.tick()
    assert host.steps == []


def test_every_restart_between_ticks_is_counted() -> None:
    """A process that fails within milliseconds exits several times between two ticks."""
    host = Host()
    host.tick()
    host.exit_process(2)
    host.tick()
    host.exit_process(2)
    host.tick()
    assert host.verbs == ["start"]
    host.exit_process(1)
    host.tick()
    assert host.verbs == ["start", "pause"]


def test_restarts_before_agent_start_are_not_a_crash_loop() -> None:
    """The worker's initial history already includes them."""
    unit = Unit("r1", "active", 60, 1)
    host = Host(unit=unit, passing=True, history=InstanceHistory(started_at=1000.0, restarts=unit.restarts))
    assert {v.state for v in host.run_for(10)} == {InstanceState.RUNNING}
    host.exit_process()
    host.run_for(2)
    assert host.steps == []


def test_reset_restart_counter_is_not_a_crash() -> None:
    """systemd resets the counter on a manual start. Later restarts count as usual."""
    host = running_host(history=InstanceHistory(restarts=0))
    host.unit = replace(host.unit, restarts=0)
    for _ in range(10):
        host.exit_process()
        host.tick()
        host.passing = True
        host.tick()
    host.unit = replace(host.unit, restarts=0)
    assert host.tick().step is None
    assert (host.history.restarts, host.history.crashes) == (0, 0)
    host.exit_process()
    host.tick()
    host.exit_process(CRASH_LIMIT)
    host.tick()
    assert host.verbs == ["pause"]


# Hangs


@pytest.mark.parametrize(
    ("interval", "timeout", "seconds"), [(1, 0.1, 5.0), (1, 1, 5.0), (2, 1, 6.0), (10, 5, 30.0), (60, 10, 140.0)]
)
def test_hang_timeout_is_at_least_two_check_rounds_and_5_s(interval: float, timeout: float, seconds: float) -> None:
    assert hang_timeout(replace(spec(interval=interval, timeout=timeout), restart_after=1)) == seconds


def test_hung_instance_is_killed_exactly_at_hang_timeout() -> None:
    """It is killed once, and then gets the start grace period again."""
    host = running_host()
    host.passing = False
    started_at = host.now + 0.5
    host.run_for(HANG_TIMEOUT, 0.5)
    assert host.steps == []
    assert host.tick(0.5).state is InstanceState.FAILED
    assert host.steps == [(started_at + HANG_TIMEOUT, "kill")]
    host.run_for(START_GRACE - 1)
    assert host.verbs == ["kill"]


@pytest.mark.parametrize("interval", [120.0, 600.0, 3600.0])
def test_new_instance_is_not_killed_before_first_check(interval: float) -> None:
    """Consul first runs a new check at a random time within its interval."""
    host = Host(desired=spec(interval=interval))
    host.tick()
    host.passing = False
    host.run_for(interval)
    assert host.verbs == ["start"]


def test_passing_check_resets_hang_timeout() -> None:
    host = running_host()
    for _ in range(20):
        host.passing = False
        host.run_for(HANG_TIMEOUT - 1)
        host.passing = True
        host.tick()
    assert host.steps == []


@pytest.mark.parametrize(
    "overrides", [{"passing": None}, {"unit": Unit("r1", "activating")}, {"unit": Unit("r1", "deactivating")}]
)
def test_only_active_unit_with_critical_check_is_killed(overrides: dict[str, Any]) -> None:
    host = running_host()
    for key, value in {"passing": False, **overrides}.items():
        setattr(host, key, value)
    host.run_for(10 * START_GRACE)
    assert host.steps == []


def test_critical_ttl_check_does_not_kill_instance() -> None:
    """A critical TTL check means that the agent did not refresh it in time, not that the process hangs."""
    host = running_host()
    host.desired = make_spec(check=HealthCheck(kind=CheckKind.TTL))
    host.passing = False
    host.run_for(5 * START_GRACE)
    assert host.steps == []


def test_start_grace_restarts_with_each_process_start() -> None:
    host = Host()
    host.tick()
    host.run_for(START_GRACE - 5)
    host.exit_process()
    host.run_for(START_GRACE)
    assert host.verbs == ["start"]
    host.tick()
    assert host.verbs == ["start", "kill"]


def test_long_start_period_extends_start_grace() -> None:
    """It also applies after a restart, while the check still shows the previous process's pass.

    An instance that has passed and hangs later gets the normal hang timeout.
    """
    slow = spec(start_period=300.0)
    host = Host(desired=slow)
    host.tick()
    host.run_for(299)
    assert host.verbs == ["start"]
    host.run_for(2)
    assert host.verbs == ["start", "kill"]
    host = running_host(desired=slow)
    host.run_for(60)
    host.exit_process()
    host.passing = True  # stale until Consul's next check
    host.run_for(2)
    host.passing = False
    host.run_for(299)
    assert host.verbs == []
    host.passing = True
    host.run_for(60)
    host.passing = False
    host.run_for(HANG_TIMEOUT + 1)
    assert host.verbs == ["kill"]


def test_short_start_period_does_not_shorten_start_grace() -> None:
    """In other tools, failures are ignored during the start period. An imported 5 s must not cause a kill after 5 s."""
    quick = spec(start_period=5.0)
    host = Host(desired=quick)
    host.tick()
    host.run_for(START_GRACE - 1)
    assert host.verbs == ["start"]


def test_hang_at_every_start_becomes_crash_loop() -> None:
    host = Host()
    host.run_for((CRASH_LIMIT + 1) * (START_GRACE + 3))
    assert host.verbs[: CRASH_LIMIT + 2] == ["start", *["kill"] * CRASH_LIMIT, "pause"]


# Replacement and removal


@pytest.mark.parametrize(("desired", "verb"), [(None, "stop"), (spec("r2"), "start")])
def test_serving_instance_is_drained_before_stop_or_replacement(desired: ServiceSpec | None, verb: str) -> None:
    host = running_host()
    host.desired = desired
    started_at = host.now + 0.1
    while not host.steps:
        evaluation = host.tick(0.1)
        assert evaluation.step or (evaluation.listed, evaluation.state) == (False, InstanceState.STOPPING)
    [(at, executed)] = host.steps
    assert executed == verb
    assert DRAIN_TIME <= round(at - started_at, 6) <= DRAIN_TIME + 0.2
    assert evaluation.listed == (verb == "start")
    host.run_for(5)
    assert host.verbs == [verb]


@pytest.mark.parametrize(("desired", "verb"), [(None, "stop"), (spec("r2"), "start")])
@pytest.mark.parametrize("active", ["active", "activating", "failed", "inactive"])
def test_instance_that_is_not_serving_is_not_drained(active: str, desired: ServiceSpec | None, verb: str) -> None:
    """An instance that has never passed, or is not running, has no requests in flight."""
    host = Host(desired, Unit("r1", active), passing=False)
    host.tick()
    assert host.verbs == [verb]


def test_drain_is_cancelled_when_instance_is_desired_again() -> None:
    """It is registered again, and a later drain takes the full time."""
    host = running_host()
    host.desired = None
    host.tick(1.0)
    host.desired, host.passing = spec(), None
    evaluation = host.tick(1.0)
    assert (evaluation.step, evaluation.listed, host.history.draining_since) == (None, True, None)
    host.passing = True
    host.tick()
    host.desired = None
    host.tick(0.1)
    assert host.tick(DRAIN_TIME - 0.2).step is None
    assert host.steps == []


def test_instance_that_exits_during_drain_is_stopped_immediately() -> None:
    host = running_host()
    host.desired = None
    host.tick(0.1)
    host.exit_process()
    host.tick(0.1)
    assert host.verbs == ["stop"]


def test_removed_instance_has_no_step_and_no_history() -> None:
    host = Host(desired=None, history=InstanceHistory(restarts=7, crashes=3))
    evaluation = host.tick()
    assert evaluation == Evaluation(InstanceHistory(), None, False, InstanceState.STOPPED)


def test_missing_unit_file_is_recreated() -> None:
    host = running_host()
    host.unit = replace(host.unit, revision=None)
    host.run_for(DRAIN_TIME + 2)
    assert host.verbs == ["start"]
    assert host.unit.revision == "r1"


def test_undesired_instance_without_unit_file_is_stopped() -> None:
    host = running_host()
    host.desired, host.unit = None, replace(host.unit, revision=None)
    host.run_for(DRAIN_TIME + 2)
    assert host.verbs == ["stop"]


# Properties that hold for any sequence of events

EVENTS = st.lists(
    st.tuples(
        st.sampled_from(
            [
                "end",
                "ends",
                "pass",
                "fail",
                "unknown",
                "r1",
                "r2",
                "none",
                "vanish",
                "reset",
                "manual stop",
                "activating",
                "agent",
                "",
            ]
        ),
        st.sampled_from([0.0, 0.05, 0.5, 1.0, 1.6, 6.0, 61.0, 301.0]),
    ),
    max_size=40,
)


def apply_event(host: Host, event: str) -> None:
    """Apply an external change to the unit, the check state, the assignment or the agent."""
    up = host.unit.active == "active"
    if event in ("end", "ends") and up:
        host.exit_process(1 if event == "end" else 3)
    elif event in ("pass", "fail", "unknown"):
        host.passing = {"pass": up, "fail": False, "unknown": None}[event]
    elif event in ("r1", "r2", "none"):
        host.desired = None if event == "none" else spec(event)
    elif event == "vanish":
        host.unit = replace(host.unit, revision=None)
    elif event == "reset":
        host.unit = replace(host.unit, restarts=0)
    elif event == "manual stop":
        host.unit = replace(host.unit, active="inactive", restarts=0)
    elif event == "activating" and up:
        host.unit = replace(host.unit, active="activating")
    elif event == "agent":
        host.history = InstanceHistory(started_at=host.now, restarts=host.unit.restarts)


@given(EVENTS)
def test_steps_and_registration_agree_with_assignment(events: list[tuple[str, float]]) -> None:
    """Only a desired service is started, killed or paused, and only an undesired one is stopped."""
    host = Host()
    for event, seconds in events:
        apply_event(host, event)
        before = host.unit
        evaluation = host.tick(seconds)
        verb = evaluation.step.verb if evaluation.step else None
        assert evaluation.state in STATES
        if host.desired is None:
            assert verb in (None, "stop")
            assert not evaluation.listed
        else:
            assert verb != "stop"
        if verb in ("kill", "pause"):
            assert (before.revision, before.active) in (
                ("r1", "active"),
                ("r2", "active"),
                ("r1", "activating"),
                ("r2", "activating"),
            )
        if verb == "pause":
            assert not evaluation.listed
        retrying = evaluation.state == InstanceState.CRASH_LOOP and evaluation.note.startswith("crashed before")
        assert evaluation.listed == (
            retrying or evaluation.state in (InstanceState.STARTING, InstanceState.RUNNING, InstanceState.FAILED)
        )


@given(EVENTS)
def test_step_is_not_followed_by_another_without_change(events: list[tuple[str, float]]) -> None:
    """The exception is a kill, which may be the crash that triggers a back-off."""
    host = Host()
    for event, seconds in events:
        apply_event(host, event)
        evaluation = host.tick(seconds)
        if evaluation.step:
            after = host.tick(0.0).step
            assert after is None or (evaluation.step.verb, after.verb) == ("kill", "pause")
            assert host.tick(0.0).step is None


@given(EVENTS)
def test_passing_instance_is_left_alone_after_any_history(events: list[tuple[str, float]]) -> None:
    host = Host()
    for event, seconds in events:
        apply_event(host, event)
        host.tick(seconds)
    host.desired = spec()
    for _ in range(1000):
        if host.unit == replace(host.unit, revision="r1", active="active"):
            break
        host.tick()
    if host.history.paused_until is None or host.now >= host.history.paused_until:
        host.passing = True
        host.steps.clear()
        evaluations = host.run_for(3600, 10.0)
        assert host.steps == []
        assert {(v.state, v.listed) for v in evaluations} == {(InstanceState.RUNNING, True)}


@given(EVENTS)
def test_any_history_converges_to_desired_state(events: list[tuple[str, float]]) -> None:
    host = Host()
    for event, seconds in events:
        apply_event(host, event)
        host.tick(seconds)
    if host.unit.active == "activating":
        host.unit = replace(host.unit, active="active")
    for _ in range(round(MAX_BACKOFF) + 10):
        evaluation = host.tick()
        host.passing = (host.unit.active == "active") if evaluation.listed else None
    if host.desired is None:
        assert (host.unit.active, host.unit.revision, evaluation.state) == ("inactive", None, InstanceState.STOPPED)
    else:
        assert (host.unit.active, host.unit.revision, evaluation.state) == (
            "active",
            host.desired.revision,
            InstanceState.RUNNING,
        )


def test_failure_count_accumulates_across_backoffs_until_pass() -> None:
    """The orchestrator can therefore detect a slow crash loop too."""
    host = Host()
    host.tick()
    for _ in range(CRASH_LIMIT + 2):
        host.exit_process()
        host.tick()
    assert host.history.failures > CRASH_LIMIT > host.history.crashes
    host.unit, host.passing, host.now = replace(host.unit, active="active"), True, host.now + MAX_BACKOFF
    assert host.tick().history.failures == 0


@pytest.mark.parametrize(("queued", "state"), [(True, InstanceState.STOPPING), (False, InstanceState.STARTING)])
def test_new_version_is_not_starting_while_the_old_process_exits(queued: bool, state: InstanceState) -> None:
    """Without a queued restart, it is the new process that exits."""
    host = Host(unit=Unit("r1", "deactivating", queued=queued))
    assert ({evaluation.state for evaluation in host.run_for(70)}, host.steps) == ({state}, [])


def test_readiness_check_never_kills_but_a_crash_loop_still_pauses() -> None:
    host = running_host(desired=spec(readiness_only=True))
    host.passing = False
    assert all(evaluation.listed for evaluation in host.run_for(10 * START_GRACE))
    assert host.verbs == []
    crash_repeatedly(host, CRASH_LIMIT + 2)
    assert host.verbs == ["pause"]
