"""A replicated database appears as one service in `status`, `doctor` and the dashboard."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.config.model.application import ApplicationState
from fabfile.health.postgres.model import MemberStatus
from fabfile.health.postgres.status import services_json
from fabfile.health.problems import ProblemKind
from fabfile.health.status_view import show_status
from fabfile.observe.dashboard.model.page import build_page
from fabfile.observe.dashboard.model.services import ServiceState
from fabfile.operations.apps.model import ApplicationSummary
from tests.support.samples.dashboard import SIX_HOSTS, with_services
from tests.support.samples.database_health import LEADER, STANDBY, database_health
from tests.support.samples.diagnostics import NOW, make_diagnostics


@pytest.mark.parametrize(
    ("states", "statuses", "kinds", "shown"),
    [
        ("ready ready ready", [LEADER, STANDBY, STANDBY], [], ServiceState.HEALTHY),
        ("ready ready ready", [], [], ServiceState.HEALTHY),
        ("ready-unusable ready ready", [LEADER], [ProblemKind.DATABASE_UNUSABLE], ServiceState.DEGRADED),
        ("ready-unsafe ready ready", [LEADER], [], ServiceState.HEALTHY),
        ("ready ready old", [LEADER], [], ServiceState.UPDATING),
        ("ready ready drained", [LEADER], [], ServiceState.HEALTHY),
        ("stopped stopped vacant", [], [], ServiceState.STOPPED),
        ("ready ready dead", [LEADER], [ProblemKind.STANDBY_MISSING], ServiceState.DEGRADED),
        ("ready ready dead", [STANDBY, STANDBY], [ProblemKind.STANDBY_MISSING], ServiceState.DEGRADED),
        ("ready ready dead", [MemberStatus()] * 2, [ProblemKind.DATABASE_DOWN], ServiceState.DOWN),
        ("ready ready looping", [LEADER], [ProblemKind.STANDBY_MISSING], ServiceState.DEGRADED),
        ("ready ready vacant", [LEADER], [ProblemKind.DATABASE_VACANCY], ServiceState.DEGRADED),
        ("ready ready ready", [replace(LEADER, is_paused=True)], [ProblemKind.FAILOVER_PAUSED], ServiceState.DEGRADED),
        ("ready ready ready", [replace(LEADER, is_writable=False)], [ProblemKind.DATABASE_DOWN], ServiceState.DOWN),
        ("ready ready ready", [STANDBY] * 3, [ProblemKind.DATABASE_DOWN], ServiceState.DOWN),
        ("waiting drained dead", [], [ProblemKind.DATABASE_DOWN], ServiceState.DOWN),
    ],
)
def test_database_has_one_verdict(
    states: str, statuses: list[MemberStatus], kinds: list[ProblemKind], shown: ServiceState
) -> None:
    state = with_services(database_health(states, *statuses), NOW)
    assert [problem.kind for problem in make_diagnostics(SIX_HOSTS, state.status).health.typed_problems] == kinds
    page = build_page(state, NOW)
    assert [(row.name, row.state, row.scales) for row in page.services] == [("db", shown, False)]
    assert [finding.check for finding in page.findings] == [kind.value.name for kind in kinds]


def test_json_nests_the_members() -> None:
    [service] = services_json(database_health("ready ready ready", LEADER, STANDBY, STANDBY))
    assert (service["database"]["leader"], service["database"]["writable"]) == ("db-1", True)
    members = [(m["host"], m["role"], m["synchronous"], m["lag_bytes"]) for m in service["database"]["members"]]
    assert members == [("m1", "leader", False, None), ("w1", "standby", True, 0), ("w2", "standby", False, 2048)]


def test_replaced_leader_is_not_shown_as_the_leader() -> None:
    [service] = services_json(database_health("ready ready ready", LEADER, replace(LEADER, timeline=2)))
    assert service["database"]["leader"] == "db-2"


def test_status_shows_the_roles_and_a_sanitized_note(capsys: pytest.CaptureFixture[str]) -> None:
    health = database_health("ready ready waiting", LEADER, STANDBY, MemberStatus(note="recovering\x1b[2J"))
    show_status(make_diagnostics(SIX_HOSTS, with_services(health, NOW).status).health, {}, verbose=False)
    out = capsys.readouterr().out
    assert all(text in out for text in ("2/3", "leader", "sync standby", "recovering", "service.logs db-3"))
    assert "\x1b[2J" not in out


@pytest.mark.parametrize(("third", "not_ready"), [("ready", ()), ("vacant", ("db",))])
def test_application_counts_a_database_once(third: str, not_ready: tuple[str, ...]) -> None:
    health = database_health(f"ready ready {third}")
    summary = ApplicationSummary.of(ApplicationState(name="default", specs=health.workload.specs), health)
    assert (summary.services, summary.not_ready) == (("db",), not_ready)


@pytest.mark.parametrize(("statuses", "names"), [([], "db-1, db-2, db-3"), ([STANDBY] * 2, "db-3"), ([LEADER], "")])
def test_status_explains_unknown_roles(capsys: pytest.CaptureFixture[str], statuses: list[MemberStatus], names: str) -> None:
    health = database_health("ready ready ready", *statuses)
    show_status(make_diagnostics(SIX_HOSTS, with_services(health, NOW).status).health, {}, verbose=False)
    assert (f"roles unknown: the query of {names}" in capsys.readouterr().out) == bool(names)
