"""Drills of an operator's own work on real hosts: a reboot, a manager that is lost for good, all of them, lost snapshots."""

from __future__ import annotations

import json

from tests.e2e.chaos.test_services_drills import drill, steady
from tests.e2e.support.cluster_state import voters
from tests.e2e.support.lab import MANAGERS, Lab

__all__ = ["steady"]


def test_lost_snapshots_are_had_from_elsewhere(steady: Lab) -> None:
    """And those that were away are back."""
    for host in ("m1", "m2"):
        steady.run(host, "systemctl start nexus-snapshot")
    before = steady.run("m2", "ls /var/lib/nexus-snapshots")
    record = drill(steady, "lose-snapshot", "--target", "m2")
    assert record["verdict"] == "PASS", (record["why"], steady.inv("snapshot.list").stdout)
    assert "inv snapshot.get" in json.dumps(record)
    assert set(before.split()) <= set(steady.run("m2", "ls /var/lib/nexus-snapshots").split())


def test_a_host_is_rebooted_and_no_request_fails(steady: Lab) -> None:
    record = drill(steady, "reboot-host", "--target", "w1")
    assert (record["verdict"], record["requests"]["failed"]) == ("PASS", 0), record


def test_a_manager_lost_for_good_votes_again(steady: Lab) -> None:
    record = drill(steady, "lose-manager-for-good", "--target", "m3")
    assert (record["verdict"], record["requests"]["failed"]) == ("PASS", 0), record
    assert voters(steady) == set(MANAGERS)


def test_all_managers_are_lost_and_restored(steady: Lab) -> None:
    record = drill(steady, "lose-all-managers", "--force", "the worst day, tried in the lab")
    assert record["verdict"] == "PASS", record
    assert voters(steady) == set(MANAGERS)
    assert steady.inv("plan").returncode == 0, steady.inv("plan").stdout
