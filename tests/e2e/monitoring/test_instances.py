"""The operator's commands with several instances per host, and the diagnosis of the cluster network."""

from __future__ import annotations

from tests.e2e.monitoring.test_doctor import finding, run_doctor
from tests.e2e.support.cluster_state import running_instances
from tests.e2e.support.lab import Lab, eventually, extra_services, service_hosts, service_lines, services


def test_commands_tell_instances_apart(services_lab: Lab) -> None:
    lab, crowd = services_lab, {"command": ["sh", "-c", "echo started; exec sleep infinity"], "replicas": 4}
    with extra_services(lab, service_lines({"crowd": crowd})):
        [second] = [i for i in services(lab)["crowd"]["instances"] if i["instance"] == "crowd.2"]
        assert second["address"] in lab.inv_ok("service.list", "--name", "crowd")
        assert "crowd.2" in lab.inv_ok(
            "service.exec", "crowd", "--host", f"{second['host']}/2", "--", "printenv", "NEXUS_INSTANCE"
        )
        assert "  crowd.2  " in lab.inv_ok("service.logs", "crowd")
        before = running_instances(lab, "crowd")
        lab.inv_ok("service.restart", "crowd", "--yes")
        eventually(lambda: len(running_instances(lab, "crowd")) == 4)
        assert not before.items() & running_instances(lab, "crowd").items()


def test_verify_names_a_service_that_listens_only_on_localhost(services_lab: Lab) -> None:
    shy = {"command": ["python3", "-m", "http.server", "--bind", "127.0.0.1", "80"], "port": 80, "check": {"exec": ["true"]}}
    with extra_services(services_lab, service_lines({"shy": shy})):
        eventually(lambda: "listens only on localhost:80" in services_lab.inv("verify").stdout)


def test_doctor_finds_a_frozen_dns_server_and_missing_rules(services_lab: Lab) -> None:
    lab = services_lab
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


def test_report_of_a_stopped_worker_is_not_trusted(services_lab: Lab) -> None:
    lab, host = services_lab, service_hosts(services_lab, "hello")[0]
    try:
        lab.run(host, "systemctl stop nexus-worker")
        eventually(lambda: host not in services(lab)["hello"]["hosts"], 120)
    finally:
        lab.run(host, "systemctl start nexus-worker")
    lab.wait_healthy()
