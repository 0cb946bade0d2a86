"""plan, deploy and status on the lab."""

from __future__ import annotations

import json
import time
from pathlib import Path

from tests.e2e.support.lab import HOSTS, MANAGERS, Lab, consul_pids

CONSUL_CONFIG = "/etc/consul.d/consul.hcl"


def test_consul_api_has_no_tcp_port(lab: Lab) -> None:
    for host in HOSTS:
        assert lab.run(host, "ss -Hltn 'sport = :8500'").split() == []


def test_plan_exits_2_on_drift_and_deploy_fixes_it(lab: Lab) -> None:
    """`--hosts w1` changes only w1, but renders the same configuration, which lists every manager."""
    assert lab.inv("plan").returncode == 0
    checksums = lab.run("w1", "sha256sum /etc/consul.d/consul.hcl /usr/local/bin/consul")
    lab.run("w1", "echo '# by hand' >> /etc/consul.d/consul.hcl")
    plan = lab.inv("plan")
    assert plan.returncode == 2
    assert "-# by hand" in plan.stdout
    assert "host configuration unchanged: m1, m2, m3, w2, lb1" in plan.stdout
    lab.run("w2", "echo '# drift' >> /etc/consul.d/consul.hcl")
    lab.inv_ok("deploy", "--hosts", "w1", "--yes")
    assert lab.run("w1", "sha256sum /etc/consul.d/consul.hcl /usr/local/bin/consul") == checksums
    assert "# drift" in lab.run("w2", "cat /etc/consul.d/consul.hcl")
    lab.deploy()


def test_deploy_restarts_consul_that_started_with_edited_config(lab: Lab) -> None:
    """An admin exposes the API to the network and restarts Consul. Restoring the file alone would leave the port open."""
    list_listeners = "ss -Hltn 'sport = :8500' | awk '{ print $4 }'"
    edit = "sed -i 's|^  http = .*|  http = \"{}\"|' /etc/consul.d/consul.hcl"
    lab.run("w1", edit.format("0.0.0.0") + "; systemctl restart consul")
    lab.eventually("w1", f"{list_listeners} | grep -v 127.0.0.1")
    assert "w1: consul.service was started with a modified /etc/consul.d/consul.hcl" in str(lab.status()["problems"])
    lab.run("w1", edit.format("unix:///run/consul/http.sock"))
    assert "restart consul.service (may have started with an edit of" in lab.inv("plan").stdout
    lab.deploy()
    lab.eventually("w1", "test -S /run/consul/http.sock")
    assert lab.run("w1", list_listeners).split() == []
    assert lab.inv("plan").returncode == 0


def test_deploy_restores_stopped_disabled_and_deleted_units(lab: Lab) -> None:
    broken = "systemctl disable --now consul; rm /etc/systemd/system/consul.service; systemctl daemon-reload"
    lab.run("w1", broken)
    lab.run("lb1", "systemctl stop caddy")
    status = lab.inv("status")
    assert (status.returncode, "lb1: caddy.service is inactive" in status.stdout) == (1, True)
    lab.deploy()
    states = lab.run("w1", "systemctl is-active consul; systemctl is-enabled consul")
    assert states.split() == ["active", "enabled"]
    assert lab.run("lb1", "systemctl is-active caddy").strip() == "active"


def test_rolling_manager_restart_keeps_quorum(lab: Lab) -> None:
    before = consul_pids(lab)
    for manager in MANAGERS:  # a unit without a stamp is restarted
        lab.run(manager, "rm /var/lib/nexus/stamps/consul.service")
    minorities = []
    process = lab.start_inv("deploy", "--yes")
    while process.poll() is None:
        up = [m for m in MANAGERS if lab.run(m, "systemctl is-active consul", check=False).strip() == "active"]
        if len(up) < 2:
            minorities.append(up)
        time.sleep(0.1)
    assert process.returncode == 0
    assert not minorities
    assert {host for host, pid in consul_pids(lab).items() if pid != before[host]} == set(MANAGERS)


def test_saved_plan_is_applied_only_while_up_to_date(lab: Lab, tmp_path: Path) -> None:
    """A manual edit after planning blocks the deploy. Once it is reverted, the plan applies, and a re-run is a no-op."""
    plan = str(tmp_path / "plan.bin")
    lab.run("w1", f"echo '# by hand' >>{CONSUL_CONFIG}")
    assert lab.inv("plan", "--brief", "--out", plan).returncode == 2
    lab.run("w2", f"cp -p {CONSUL_CONFIG} /root/kept.hcl; echo '# later' >>{CONSUL_CONFIG}")
    refused = lab.inv("deploy", plan, "--yes")
    assert (refused.returncode, f"w2: ~ {CONSUL_CONFIG}" in refused.stderr, "w1: ~" in refused.stderr) == (1, True, False)
    lab.run("w2", f"cp -p /root/kept.hcl {CONSUL_CONFIG}; rm /root/kept.hcl")
    result = lab.inv("deploy", plan, "--yes", "--json")
    lines = [json.loads(line) for line in result.stdout.splitlines()]
    assert (result.returncode, lines[0]["event"], lines[-1]) == (0, "plan", {**lines[-1], "event": "end", "code": 0})
    assert {line["host"] for line in lines if line["event"] == "done"} == {"w1"}
    assert "by hand" not in lab.run("w1", f"cat {CONSUL_CONFIG}")
    assert "nothing changed" in lab.inv_ok("deploy", plan, "--yes")
