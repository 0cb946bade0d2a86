"""Drift in a host's live state: flushed or modified firewall rules, and units that differ from their files."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.e2e.support.lab import Lab, eventually
from tests.e2e.support.security_checks import scan_from_outside

TABLE = "nft list table inet nexus"
ARMED = "test -e /var/lib/nexus/firewall.armed || systemctl is-active -q nexus-firewall-undo.timer"


@pytest.mark.parametrize("action", ["start", "restart", "reload", "stop"])
def test_managed_rules_survive_nftables_service_actions(lab: Lab, action: str) -> None:
    """nftables.service flushes all tables, so the managed table must be reloaded immediately."""
    rules = lab.run("lb1", TABLE)
    try:
        if action != "start":
            lab.run("lb1", "systemctl start nftables")
        lab.run("lb1", f"systemctl {action} nftables")
        assert lab.run("lb1", TABLE) == rules
        assert "nothing to do" in lab.inv_ok("plan", "--hosts", "lb1")
    finally:
        lab.run("lb1", "systemctl stop nftables", check=False)


def test_flushed_rules_are_reported_and_restored_by_deploy(lab: Lab) -> None:
    """`plan`, `status` and `verify` all name the host."""
    rules = lab.run("lb1", TABLE)
    lab.run("lb1", "nft flush ruleset")
    plan = lab.inv("plan", "--brief")
    assert plan.returncode == 2
    assert "> reload nexus-firewall.service (its rules are not active)" in plan.stdout
    assert "lb1: firewall: its rules are not active; inv deploy --hosts lb1" in lab.status()["problems"]
    verify = lab.inv("verify")
    assert verify.returncode == 1
    assert "FAIL  firewalls and units match the last deploy: lb1: firewall" in verify.stdout
    lab.inv_ok("deploy", "--hosts", "lb1", "--yes")
    assert lab.run("lb1", TABLE) == rules
    eventually(lambda: lab.status()["problems"] == [], describe=lambda: lab.status()["problems"])


def test_manually_added_rule_is_reported_and_removed_by_deploy(lab: Lab) -> None:
    rules = lab.run("lb1", TABLE)
    lab.run("lb1", "nft insert rule inet nexus input tcp dport 8500 accept")
    assert "the active rules were modified" in lab.inv("plan", "--brief").stdout
    lab.inv_ok("deploy", "--hosts", "lb1", "--yes")
    assert lab.run("lb1", TABLE) == rules


def test_managed_rules_are_loaded_before_sshd_at_boot(lab: Lab) -> None:
    """nftables.service is enabled too. The managed table must be active whichever of the two units starts first."""
    rules = lab.run("lb1", TABLE)
    lab.run("lb1", "systemctl enable nftables")
    try:
        subprocess.run(["docker", "restart", "--time", "2", "nexus-lab-lb1"], check=True, capture_output=True)
        lab.wait_active("lb1", "ssh", "consul", "nftables", "nexus-firewall")
        assert lab.run("lb1", TABLE) == rules
        show = "systemctl show --value -p {} {}"
        firewall_active_at = int(lab.run("lb1", show.format("ActiveEnterTimestampMonotonic", "nexus-firewall")))
        sshd_started_at = int(lab.run("lb1", show.format("InactiveExitTimestampMonotonic", "ssh")))
        assert 0 < firewall_active_at <= sshd_started_at
        assert scan_from_outside(lab, (8301,), ("lb1",)) == set()
        eventually(lambda: lab.status()["problems"] == [], describe=lambda: lab.status()["problems"])
    finally:
        lab.run("lb1", "systemctl disable --now nftables", check=False)


def test_deploy_restores_the_deleted_file_of_a_running_unit(lab: Lab) -> None:
    lab.run("w1", "rm /etc/systemd/system/nexus-worker.service; systemctl daemon-reload")
    assert "nexus-worker.service (unit file was missing)" in lab.inv("plan", "--brief").stdout
    lab.inv_ok("deploy", "--hosts", "w1", "--yes")
    lab.wait_active("w1", "nexus-worker")
    assert "nothing to do" in lab.inv_ok("plan", "--hosts", "w1")


def test_stale_unit_definition_is_reported_and_reloaded_by_deploy(lab: Lab) -> None:
    """The unit file is edited, loaded by systemd, and restored without a daemon-reload. Consul must not be restarted."""
    unit = "/etc/systemd/system/consul.service"
    lab.run("w2", "touch /var/lib/nexus/stamps/consul.service")  # hides restarts by earlier tests
    lab.run("w2", f"cp -p {unit} /root/saved; echo '# edited' >>{unit}; systemctl daemon-reload; cp /root/saved {unit}")
    line = "systemd has not loaded the current unit file of consul.service"
    assert f"> daemon-reload ({line})" in lab.inv("plan", "--brief").stdout
    assert f"w2: {line}; inv deploy --hosts w2" in lab.status()["problems"]
    pid = lab.run("w2", "systemctl show -P MainPID consul")
    lab.inv_ok("deploy", "--hosts", "w2", "--yes")
    assert lab.run("w2", "systemctl show -P NeedDaemonReload consul").strip() == "no"
    assert lab.run("w2", "systemctl show -P MainPID consul") == pid


def test_next_deploy_confirms_the_rules_of_a_killed_deploy(lab: Lab) -> None:
    """The deploy is killed after the host has loaded the rules. The next one must disarm the undo timer."""
    drop_in_directory = "/run/systemd/system/nexus-firewall.service.d"
    hold = f"{drop_in_directory}/hold"  # the reload does not finish while this file exists
    drop_in = f"[Service]\nExecReload=/bin/sh -c 'while test -e {hold}; do sleep 0.1; done'\n"
    lab.run(
        "lb1",
        f"mkdir {drop_in_directory}; touch {hold}; cat >{drop_in_directory}/slow.conf; systemctl daemon-reload",
        stdin=drop_in,
    )
    lab.run("lb1", "nft delete table inet nexus")
    try:
        with lab.start_inv("deploy", "--hosts", "lb1", "--yes") as deploy:
            lab.eventually("lb1", TABLE)
            deploy.kill()
        lab.run("lb1", f"rm {hold}; flock /var/lib/nexus/.apply.lock true")
    finally:
        lab.run("lb1", f"rm -r {drop_in_directory}; systemctl daemon-reload")
    lab.run("lb1", ARMED)
    assert "its rules are unconfirmed" in lab.inv_ok("deploy", "--hosts", "lb1", "--yes")
    lab.run("lb1", f"! {{ {ARMED}; }}")


def test_disabled_firewall_is_not_restored_by_the_undo_timer(restored_lab: Lab, tmp_path: Path) -> None:
    no_firewall = restored_lab.variant(tmp_path, "cluster: lab", "cluster: lab\nfirewall: false")
    no_firewall.inv_ok("deploy", "--hosts", "lb1", "--yes")
    restored_lab.run("lb1", f"! {{ {ARMED}; }}")
    rules = restored_lab.run("lb1", TABLE)
    assert ('iifname != "nexus-wg" accept' in rules, "policy drop" in rules) == (True, False)
