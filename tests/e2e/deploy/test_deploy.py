"""plan, deploy, status and detect on the lab."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from nexus_agents.protocol import keys
from tests.e2e.support.instances import network_table
from tests.e2e.support.lab import HOSTS, MANAGERS, Lab, consul_pids, eventually


def test_consul_api_has_no_tcp_port(lab: Lab) -> None:
    for host in HOSTS:
        assert lab.run(host, "ss -Hltn 'sport = :8500'").split() == []


def test_plan_exits_2_on_drift_and_deploy_fixes_it(restored_lab: Lab) -> None:
    assert restored_lab.inv("plan").returncode == 0
    checksums = restored_lab.run("w1", "sha256sum /etc/consul.d/consul.hcl /usr/local/bin/consul")
    restored_lab.run("w1", "echo '# by hand' >> /etc/consul.d/consul.hcl")
    plan = restored_lab.inv("plan")
    assert plan.returncode == 2
    assert "-# by hand" in plan.stdout
    assert "host configuration unchanged: m1, m2, m3, w2, lb1" in plan.stdout
    restored_lab.deploy()
    assert restored_lab.run("w1", "sha256sum /etc/consul.d/consul.hcl /usr/local/bin/consul") == checksums


@pytest.mark.parametrize("reverted", [False, True], ids=["edit kept", "edit reverted manually"])
def test_deploy_restarts_consul_that_started_with_edited_config(restored_lab: Lab, reverted: bool) -> None:
    """An admin exposes the API to the network and restarts Consul. Restoring the file alone would leave the port open."""
    lab, list_listeners = restored_lab, "ss -Hltn 'sport = :8500' | awk '{ print $4 }'"
    edit = "sed -i 's|^  http = .*|  http = \"{}\"|' /etc/consul.d/consul.hcl"
    lab.run("w1", edit.format("0.0.0.0") + "; systemctl restart consul")
    lab.eventually("w1", f"{list_listeners} | grep -v 127.0.0.1")
    if reverted:
        lab.run("w1", edit.format("unix:///run/consul/http.sock"))
    else:
        assert "w1: consul.service was started with a modified /etc/consul.d/consul.hcl" in str(lab.status()["problems"])
    assert "restart consul.service (may have started with an edit of" in lab.inv("plan").stdout
    lab.deploy()
    lab.eventually("w1", "test -S /run/consul/http.sock")
    assert lab.run("w1", list_listeners).split() == []
    assert lab.inv("plan").returncode == 0


def test_deploy_restores_stopped_disabled_and_deleted_units(restored_lab: Lab) -> None:
    broken = "systemctl disable --now consul; rm /etc/systemd/system/consul.service; systemctl daemon-reload"
    restored_lab.run("w1", broken)
    restored_lab.run("lb1", "systemctl stop caddy")
    restored_lab.deploy()
    states = restored_lab.run("w1", "systemctl is-active consul; systemctl is-enabled consul")
    assert states.split() == ["active", "enabled"]
    assert restored_lab.run("lb1", "systemctl is-active caddy").strip() == "active"


def test_hosts_option_limits_changes_but_not_rendered_config(restored_lab: Lab) -> None:
    """`--hosts w1` changes only w1, whose configuration still lists every manager."""
    restored_lab.run("w1", "rm /etc/consul.d/consul.hcl")
    restored_lab.run("w2", "echo '# drift' >> /etc/consul.d/consul.hcl")
    restored_lab.inv_ok("deploy", "--hosts", "w1", "--yes")
    retry_join = restored_lab.run("w1", "grep retry_join /etc/consul.d/consul.hcl")
    assert all(restored_lab.mesh_address(manager) in retry_join for manager in MANAGERS)
    assert "# drift" in restored_lab.run("w2", "cat /etc/consul.d/consul.hcl")


def test_label_is_published_without_changing_a_host(restored_lab: Lab, tmp_path: Path) -> None:
    changed = restored_lab.variant(tmp_path, "roles: [worker]}", "roles: [worker], labels: {zone: a}}")
    assert "deployed: configuration changed" in changed.deploy()
    eventually(lambda: network_table(changed).hosts["w1"].labels.get("zone") == "a")


def test_deleted_list_of_hosts_is_restored_by_a_partial_deploy(restored_lab: Lab) -> None:
    lab = restored_lab
    before = lab.consul("m1", f"kv get {keys.DESIRED_HOSTS}")
    lab.consul("m1", f"kv delete {keys.DESIRED_HOSTS}")
    lab.inv_ok("deploy", "--hosts", "w1", "--yes")
    assert json.loads(lab.consul("m1", f"kv get {keys.DESIRED_HOSTS}")) == json.loads(before)


def test_rolling_manager_restart_keeps_quorum(restored_lab: Lab) -> None:
    before = consul_pids(restored_lab)
    for manager in MANAGERS:  # a unit without a stamp is restarted
        restored_lab.run(manager, "rm /var/lib/nexus/stamps/consul.service")
    minorities = []
    process = restored_lab.start_inv("deploy", "--yes")
    while process.poll() is None:
        up = [m for m in MANAGERS if restored_lab.run(m, "systemctl is-active consul", check=False).strip() == "active"]
        if len(up) < 2:
            minorities.append(up)
        time.sleep(0.1)
    assert process.returncode == 0
    assert not minorities
    assert {host for host, pid in consul_pids(restored_lab).items() if pid != before[host]} == set(MANAGERS)


def test_removed_role_is_uninstalled_from_host(restored_lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> None:
    """A former load balancer loses Caddy's binary, files and unit, and keeps Consul."""
    changed = restored_lab.variant(tmp_path_factory.mktemp("role"), "roles: [loadbalancer]", "roles: [worker]")
    changed.inv_ok("deploy", "--hosts", "lb1", "--yes")
    assert restored_lab.run("lb1", "systemctl is-active caddy", check=False).strip() == "inactive"
    listing = restored_lab.run("lb1", "ls /usr/local/bin /etc/caddy")
    assert listing.split() == ["/etc/caddy:", "/usr/local/bin:", "consul"]
    assert restored_lab.run("lb1", "systemctl is-active consul").strip() == "active"


def test_status_reports_host_and_inactive_unit(restored_lab: Lab) -> None:
    restored_lab.run("w1", "systemctl stop consul")
    result = restored_lab.inv("status")
    assert result.returncode == 1
    assert "w1: consul.service is inactive" in result.stdout


def test_detect_reports_each_host(lab: Lab) -> None:
    """This includes w2, which is reached through sudo."""
    hosts = json.loads(lab.inv_ok("detect", "--json"))["hosts"]
    assert {h["name"] for h in hosts} == set(HOSTS)
    assert {h["arch"] for h in hosts} == {"amd64"}
    assert {h["address"] for h in hosts} == {f"198.18.7.{n}" for n in range(11, 17)}
    assert all(abs(h["clock_offset_s"]) < 5 for h in hosts)


def test_unreachable_host_does_not_skew_other_clock_offsets(lab: Lab) -> None:
    """All hosts share this machine's clock. The wait for an unreachable host must not count towards their offsets."""
    listener = lab.run("w1", "systemctl show -P MainPID ssh").strip()
    lab.run("w1", f"kill -STOP {listener}")
    try:
        hosts = json.loads(lab.inv("detect", "--json").stdout)["hosts"]
    finally:
        lab.run("w1", f"kill -CONT {listener}")
    assert [abs(h["clock_offset_s"]) < 3 for h in hosts if h["reachable"]] == [True] * 5
