"""The operator's commands with several instances per host."""

from __future__ import annotations

from tests.e2e.support.lab import Lab, services


def test_commands_tell_instances_apart(cluster: Lab) -> None:
    second = next(i for i in services(cluster)["crowd"]["instances"] if i["instance"] == "crowd.2")
    assert second["address"] in cluster.inv_ok("service.list", "--name", "crowd")
    location = f"{second['host']}/2"
    assert "crowd.2" in cluster.inv_ok("service.exec", "crowd", "--host", location, "--", "printenv", "NEXUS_INSTANCE")
    assert "  crowd.2  " in cluster.inv_ok("service.logs", "crowd")
