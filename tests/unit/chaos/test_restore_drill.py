"""Tests for the decisions of `chaos.restore-volume`."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from fabfile.chaos.report.junit import render_junit
from fabfile.chaos.restore_drill import RestoreDrill, result_json, to_record
from fabfile.chaos.views import drill_exit_code
from fabfile.common.errors import RefusedError
from fabfile.config.placement.capacity import Workload
from fabfile.storage.backups.isolated_copy import choose_worker
from fabfile.storage.volumes.model import VolumeSurvey
from nexus_agents.protocol.backups import Credentials, DrillResult, Failure, FailureReason, SnapshotInfo
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.restores import DrillRequest, StoredBackup
from tests.support.messages import make_spec
from tests.support.samples.replicated_volume import database_specs

WORKER = ClusterHost(address="127.0.0.1", roles=("worker",), labels={"disk": "ssd"}, architecture="amd64")
SPEC = make_spec("db", labels=WORKER.labels, architectures=("amd64",))
SURVEY = VolumeSurvey(free={"w1": 1, "w2": 1})


def test_another_available_worker_is_preferred() -> None:
    workload = Workload(hosts={"w1": WORKER, "w2": WORKER})
    assert choose_worker(workload, SURVEY, SPEC, "w1") == "w2"
    assert choose_worker(replace(workload, drained=frozenset({"w2"})), SURVEY, SPEC, "w1") == "w1"
    assert choose_worker(workload, replace(SURVEY, dead=frozenset({"w2"})), SPEC, "w1") == "w1"


@pytest.mark.parametrize("w2", [{"roles": ("manager",)}, {"labels": {}}, {"architecture": "arm64"}, {"allocatable_mb": 10}])
def test_an_unsuitable_worker_is_skipped_or_refused(w2: dict[str, Any]) -> None:
    workload = Workload(hosts={"w1": WORKER, "w2": replace(WORKER, **w2)})
    assert choose_worker(workload, SURVEY, SPEC, "w1") == "w1"
    with pytest.raises(RefusedError, match="w2"):
        choose_worker(workload, SURVEY, SPEC, "w1", "w2")


@pytest.mark.parametrize(("reason", "code"), [(None, 0), (FailureReason.DAMAGED, 1), (FailureReason.NO_SPACE, 3)])
def test_the_result_has_the_age_and_the_duration_but_no_secret(reason: FailureReason | None, code: int) -> None:
    credentials = Credentials(destination="offsite", url="", password="hunter2")
    source = StoredBackup(credentials=credentials, snapshot=SnapshotInfo(id="a" * 64, at=1000))
    plan = RestoreDrill("data", "w1", DrillRequest(source=source, spec=SPEC, own_host=True))
    result = DrillResult(host="w1", at=1240, duration=9, failure=Failure(reason=reason) if reason else None)
    record = to_record(plan, result, "lab")
    output = result_json(plan, result, record)
    assert (drill_exit_code([record]), output["data_age_s"], output["duration_s"]) == (code, 240, 9)
    assert "w1 holds the volume" in output["notes"][0]
    assert 'time="9.000"' in render_junit([record])
    assert "hunter2" not in json.dumps([output, *plan.rows()])


@pytest.mark.parametrize(("second", "expected"), [("w2", "w2"), ("w3", "w1")])
def test_a_database_is_drilled_only_on_the_hosts_of_its_members(second: str, expected: str) -> None:
    specs, workload = database_specs("w1", second, ""), Workload(hosts={"w1": WORKER, "w2": WORKER})
    assert choose_worker(workload, replace(SURVEY, specs=tuple(specs.values())), specs["db-1"], "w1") == expected
