"""The operator's commands with several instances per host, and the diagnosis of the cluster network."""

from __future__ import annotations

from tests.e2e.monitoring.test_doctor import finding, run_doctor
from tests.e2e.support.cluster_state import running_instances
from tests.e2e.support.lab import Lab, eventually, extra_services, service_lines, services


def test_commands_tell_instances_apart(cluster: Lab) -> None:
    second = next(i for i in services(cluster)["crowd"]["instances"] if i["instance"] == "crowd.2")
    assert second["address"] in cluster.inv_ok("service.list", "--name", "crowd")
    location = f"{second['host']}/2"
    assert "crowd.2" in cluster.inv_ok("service.exec", "crowd", "--host", location, "--", "printenv", "NEXUS_INSTANCE")
    assert "  crowd.2  " in cluster.inv_ok("service.logs", "crowd")
    before = running_instances(cluster, "crowd")
    cluster.inv_ok("service.restart", "crowd", "--yes")
    eventually(lambda: len(running_instances(cluster, "crowd")) == 4)
    assert not before.items() & running_instances(cluster, "crowd").items()


def test_verify_names_a_service_that_listens_only_on_localhost(cluster: Lab) -> None:
    shy = {"command": ["python3", "-m", "http.server", "--bind", "127.0.0.1", "80"], "port": 80, "check": {"exec": ["true"]}}
    with extra_services(cluster, service_lines({"shy": shy})):
        eventually(lambda: "listens only on localhost:80" in cluster.inv("verify").stdout)


def test_doctor_finds_a_frozen_dns_server_and_missing_rules(cluster: Lab) -> None:
    lab = cluster
    try:
        lab.run("w1", "systemctl kill --signal STOP nexus-dns")
        lab.run("w2", "systemctl stop nexus-router; nft flush table inet nexus-router")
        report = run_doctor(lab)
        assert finding(report, "service DNS", "w1"), report["findings"]
        assert finding(report, "router rules", "w2"), report["findings"]
    finally:
        lab.run("w1", "systemctl kill --signal CONT nexus-dns")
        lab.run("w2", "systemctl start nexus-router nexus-dns")
    eventually(lambda: "PASS  service names resolve and connect" in lab.inv("verify").stdout)
