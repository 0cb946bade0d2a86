"""Drills of operator procedures: rebooting a host, and recovering from the loss of a manager or all managers."""

from __future__ import annotations

from tests.e2e.chaos.test_services_drills import run_drill, steady_lab
from tests.e2e.support.cluster_state import voters
from tests.e2e.support.lab import MANAGERS, Lab

__all__ = ["steady_lab"]


def test_reboot_host_drill_fails_no_request(steady_lab: Lab) -> None:
    record = run_drill(steady_lab, "reboot-host", "--target", "w1")
    assert (record["verdict"], record["requests"]["failed"]) == ("PASS", 0), record


def test_lose_manager_drill_restores_all_voters(steady_lab: Lab) -> None:
    record = run_drill(steady_lab, "lose-manager-for-good", "--target", "m3")
    assert (record["verdict"], record["requests"]["failed"]) == ("PASS", 0), record
    assert voters(steady_lab) == set(MANAGERS)


def test_lose_all_managers_drill_restores_the_cluster(steady_lab: Lab) -> None:
    record = run_drill(steady_lab, "lose-all-managers", "--force", "disaster recovery test")
    assert record["verdict"] == "PASS", record
    assert voters(steady_lab) == set(MANAGERS)
    assert steady_lab.inv("plan").returncode == 0, steady_lab.inv("plan").stdout
