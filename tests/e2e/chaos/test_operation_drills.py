"""Drills of operator procedures: rebooting a host, and recovering from the loss of a manager or all managers."""

from __future__ import annotations

from tests.e2e.support.cluster_state import voters
from tests.e2e.support.drills import run_drill
from tests.e2e.support.lab import MANAGERS, Lab


def test_reboot_host_drill_fails_no_request(services_lab: Lab) -> None:
    record = run_drill(services_lab, "reboot-host", "--target", "w1")
    assert (record["verdict"], record["requests"]["failed"]) == ("PASS", 0), record


def test_lose_manager_drill_restores_all_voters(services_lab: Lab) -> None:
    record = run_drill(services_lab, "lose-manager-for-good", "--target", "m3")
    assert (record["verdict"], record["requests"]["failed"]) == ("PASS", 0), record
    assert voters(services_lab) == set(MANAGERS)


def test_lose_all_managers_drill_restores_the_cluster(services_lab: Lab) -> None:
    record = run_drill(services_lab, "lose-all-managers", "--force", "disaster recovery test")
    assert record["verdict"] == "PASS", record
    assert voters(services_lab) == set(MANAGERS)
    assert services_lab.inv("plan").returncode == 0, services_lab.inv("plan").stdout
