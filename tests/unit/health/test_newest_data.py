"""Test that each hint for a lost host's standby volumes leads to the newer of the copy and the backups."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.common.errors import RefusedError
from fabfile.config.model.cluster import BackupDestination
from fabfile.health.newest_data import find_newer_backups, recovery_commands
from fabfile.health.standbys import standby_problems
from fabfile.operations.hosts.checks import check_removal
from fabfile.storage.backups.restore_plan import newer_copy_warnings
from fabfile.storage.volumes.model import VolumeSurvey
from fabfile.storage.volumes.standby.move import copy_times, plan_standby_move
from nexus_agents.protocol.backup_health import BackupHealth, DrillHealth, RepositoryHealth, VolumeBackups
from nexus_agents.protocol.backups import SnapshotInfo
from nexus_agents.protocol.standby import StandbyHealth
from tests.unit.operations.hosts.test_lost_volumes import LOST, VOLUMES, WORKLOAD, plan
from tests.unit.storage.volumes.standby.test_plan import RECORD, STANDBY, make_state

CLUSTER = replace(LOST.cluster, backups={"far": BackupDestination(host="w3"), "lost": BackupDestination(host="w1")})
MOVE, RESTORE = "inv volume.move data w2", "inv volume.restore data --host w2"


def backups(**times: float) -> BackupHealth:
    repositories = (
        RepositoryHealth(volume="data", destination=name, newest=SnapshotInfo(id="0" * 64, at=at))
        for name, at in times.items()
    )
    volume = VolumeBackups(repositories=tuple(repositories), drill=DrillHealth(volume="data"))
    return BackupHealth(at=1000, volumes={"data": volume}, cluster_state=())


@pytest.mark.parametrize(
    ("age", "health", "command"),
    [
        (900, backups(far=500), RESTORE),
        (None, backups(far=500), RESTORE),
        (100, backups(far=500), MOVE),
        (900, backups(far=50, lost=500), MOVE),
        (900, None, MOVE),
    ],
)
def test_status_offers_the_newest_data(age: float | None, health: BackupHealth | None, command: str) -> None:
    standby = StandbyHealth(app="default", record=RECORD, age=age, obstacle="it was behind")
    [problem] = standby_problems([standby], CLUSTER, health)
    assert problem.first_step.endswith(f": {command}")


def test_risk_of_a_move_names_a_newer_backup() -> None:
    move = plan_standby_move(make_state(dead="w1", w2=STANDBY), "w2")
    [risk] = move.risks(1000, find_newer_backups(CLUSTER, backups(far=700), "w1", copy_times(STANDBY, ["data"])))
    assert ("newer backup of data from 5 min ago" in risk.message, risk.hint.endswith(RESTORE)) == (True, True)


@pytest.mark.parametrize(("dead", "backup_age", "count"), [("w1", 600, 1), ("w1", 30, 0), ("", 600, 0), ("w1 w2", 600, 0)])
def test_restore_of_a_lost_volume_names_a_newer_copy(dead: str, backup_age: float, count: int) -> None:
    survey = VolumeSurvey(dead=frozenset(dead.split()), standbys=(StandbyHealth(app="default", record=RECORD, age=60),))
    assert [warning.endswith(MOVE) for warning in newer_copy_warnings(survey, "data", backup_age)] == [True] * count


def test_restores_come_before_one_move() -> None:
    assert recovery_commands(RECORD, ["a", "b", "data"], {"data"}) == f"{RESTORE} && inv volume.move a w2"


@pytest.mark.parametrize("is_replaced", [False, True])
def test_removal_restores_only_what_has_a_newer_backup(is_replaced: bool) -> None:
    removal = replace(LOST, workload=replace(WORKLOAD, standbys={"default": replace(RECORD, volumes=tuple(VOLUMES))}))
    restoring = plan(replace(removal, newer_backups=frozenset(VOLUMES)), is_replaced=is_replaced)
    check_removal(restoring)
    assert restoring.restores.keys() == VOLUMES.keys()
    for newer, hint in (((), MOVE), (("data",), f"{RESTORE} && inv volume.move wal w2")):
        with pytest.raises(RefusedError) as caught:
            check_removal(plan(replace(removal, newer_backups=frozenset(newer)), is_replaced=is_replaced))
        assert f": {hint};" in caught.value.hint
