"""The decisions of `postgres.psql` and `postgres.switchover`."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.common.errors import InputError, NexusError
from fabfile.common.refusals import Refusal
from fabfile.health.postgres.model import MemberStatus
from fabfile.health.postgres.status import replicated_databases
from fabfile.storage.postgres.commands import check_not_declined, plan_switchover, select_database
from nexus_agents.protocol.applications import DEFAULT_APP
from tests.support.messages import make_spec
from tests.support.refusals import refused
from tests.support.samples.database_health import LEADER, STANDBY, database_health


def successor(to: str, third: str = "ready", leader: MemberStatus = LEADER) -> str:
    return plan_switchover(replicated_databases(database_health(f"ready ready {third}", leader, STANDBY))["db"], to)[1].name


def test_only_the_synchronous_standby_takes_over() -> None:
    assert [successor(to) for to in ("", "w1", "db-2", "m1")] == ["db-2", "db-2", "db-2", "db-1"]
    assert successor("", "vacant") == "db-2"
    with refused(Refusal.DATA_AT_RISK, naming="db-3"):
        successor("w2")
    with pytest.raises(InputError, match="w9"):
        successor("w9")


@pytest.mark.parametrize(
    ("third", "leader"),
    [("dead", LEADER), ("waiting", LEADER), ("ready", replace(LEADER, is_paused=True)), ("ready", STANDBY)],
)
def test_switchover_needs_a_healthy_database(third: str, leader: MemberStatus) -> None:
    with refused(Refusal.CLUSTER_UNHEALTHY, naming="db"):
        successor("", third, leader)


def test_unanswered_query_is_not_reported_as_a_missing_leader() -> None:
    with refused(Refusal.CLUSTER_UNHEALTHY, naming="timed out"):
        plan_switchover(replicated_databases(database_health())["db"], "")


def test_name_is_optional_only_for_the_applications_one_database() -> None:
    one = database_health()
    two = replace(one, workload=one.workload.with_spec(make_spec("stats", engine="postgres")))
    assert select_database(one, "", DEFAULT_APP).name == select_database(two, "db", DEFAULT_APP).name == "db"
    for health, name, app in ((two, "", DEFAULT_APP), (one, "", "shop-staging"), (one, "db-1", DEFAULT_APP)):
        with pytest.raises(InputError):
            select_database(health, name, app)


def test_only_a_declined_switchover_fails_without_a_wait() -> None:
    for details in ("412, candidate name does not match with sync_standby", "503, Switchover failed"):
        with pytest.raises(NexusError, match=details):
            check_not_declined("db", f"Current cluster topology\nSwitchover failed, details: {details}\n")
    check_not_declined("db", "Switchover failed, details: 503, Switchover status unknown")
    check_not_declined("db", 'Successfully switched over to "db-2"')
