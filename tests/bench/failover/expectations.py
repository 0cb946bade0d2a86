"""The guaranteed and target recovery times for each fault."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from fabfile.common.errors import InputError
from fabfile.config.yaml.schema import did_you_mean

MAIN, NOTICED, BACK = "", "noticed", "back"  # the times that a scenario can measure; keys in the stored results
LEADER = "-leader"  # suffix of a scenario in which the primary's host is also the Raft leader


@dataclass(frozen=True, slots=True)
class Expectation:
    """One row of the table: one metric of one scenario.

    Attributes:
        fault: The row's description.
        original: What the project's original design stated.
        guarantee: The guarantee, as text.
        limit: Seconds that no run may exceed. None if there is no guarantee.
        target: Seconds that the median should not exceed. None if there is no target.
        no_failed_requests: Whether every request of every run must succeed.
    """

    scenario: str
    metric: str
    fault: str
    original: str = ""
    guarantee: str = ""
    limit: float | None = None
    target: float | None = None
    no_failed_requests: bool = False


_NO_PRIMARY = "manual restart"
_PRIMARY = (
    Expectation("stop", MAIN, "primary stopped cleanly: a standby acts", _NO_PRIMARY, "2 s", 2, 0.5),
    Expectation("kill", MAIN, "primary orchestrator kill -9: a primary acts", _NO_PRIMARY, "5 s", 5, 1),
    Expectation(
        "freeze",
        MAIN,
        "primary frozen (SIGSTOP) for 30 s: a standby acts",
        "not specified",
        "10 s, no action after it resumes",
        10,
        6,
    ),
    Expectation(
        "wake",
        MAIN,
        "primary frozen for 12 s, then resumed: a standby acts",
        "not specified",
        "10 s, no action after it resumes",
        10,
        6,
    ),
    Expectation("primary-off", MAIN, "primary's host powered off: a standby acts", _NO_PRIMARY, "15 s", 15, 8),
    Expectation(
        "cut-off",
        MAIN,
        "primary partitioned from the other managers: a standby acts",
        "not specified",
        "15 s, the isolated side never acts",
        15,
        None,
    ),
)

EXPECTATIONS = (
    Expectation("kill-service", MAIN, "service process killed: passing again", "60 s", "10 s", 10, 2),
    Expectation("kill-service", NOTICED, "service process killed: detected", "10 s"),
    Expectation(
        "hang-service", MAIN, "service hung (SIGSTOP): passing again", "60 s", "restart_after (60 s) + 30 s", 90, 65
    ),
    Expectation("hang-service", NOTICED, "service hung: detected", "10 s", "5 s", 5),
    Expectation(
        "worker-off",
        MAIN,
        "worker host powered off: instances rescheduled",
        "60 s, users unaffected",
        "30 s, no failed request",
        30,
        12,
        no_failed_requests=True,
    ),
    Expectation("worker-off", NOTICED, "worker host powered off: detected"),
    Expectation("worker-off", BACK, "worker host powered on: no duplicate left"),
    *_PRIMARY,
    *(replace(row, scenario=row.scenario + LEADER, fault=f"{row.fault}; also Raft leader") for row in _PRIMARY),
    Expectation("promote", MAIN, "inv host.promote: the named manager acts", "not specified", "2 s", 2, 0.5),
    Expectation(
        "kill-consul",
        MAIN,
        "Consul agent killed on a worker: connected again",
        "10 s, services keep running",
        "10 s, no service stops",
        10,
        3,
    ),
    Expectation(
        "managers-off",
        MAIN,
        "all managers stopped for two minutes, then started: healthy",
        "workers keep running",
        "60 s, unattended; workers keep running",
        60,
        15,
    ),
)
SCENARIOS = tuple(dict.fromkeys(row.scenario for row in EXPECTATIONS))


def select_scenarios(only: str, leader: bool) -> tuple[str, ...]:
    """Return the scenarios to run, in table order.

    Args:
        only: Comma-separated names. Empty selects all except the leader variants.
        leader: Also select the leader variant of each scenario that has one.

    Raises:
        InputError: A name is unknown.
    """
    names = [name.strip() for name in only.split(",")] if only else []
    if unknown := [name for name in names if name not in SCENARIOS]:
        known = [n for n in SCENARIOS if not n.endswith(LEADER)]
        hint = f"choose from: {', '.join(known)}; --leader adds the Raft leader variants"
        errors = [f"--only: unknown fault {name!r}; {did_you_mean(name, SCENARIOS)}".rstrip("; ") for name in unknown]
        raise InputError(errors, hint)
    selected = set(names or [name for name in SCENARIOS if not name.endswith(LEADER)])
    if leader:
        selected |= {name + LEADER for name in selected}
    return tuple(name for name in SCENARIOS if name in selected)


def expectations_of(scenarios: Sequence[str]) -> tuple[Expectation, ...]:
    """Return the table rows of the given scenarios."""
    return tuple(row for row in EXPECTATIONS if row.scenario in scenarios)
