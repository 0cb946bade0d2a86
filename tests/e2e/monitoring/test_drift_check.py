"""The hosts' drift check: it reports manual changes to the cluster, and does not mistake a deploy for drift."""

from __future__ import annotations

from typing import Any

from tests.e2e.support.lab import HOSTS, Lab, eventually

DROPIN = "/etc/systemd/system/consul.service.d/mine.conf"
OVERRIDE = "/etc/consul.d/mine.hcl"


def run_drift_check(lab: Lab, host: str) -> dict[str, Any]:
    """Run the drift check on the host now, and return the report that the cluster then has."""
    # `systemctl start` would join a check that is already running, and that one may have read the host too early.
    lab.eventually(host, '[ "$(systemctl show -P ActiveState nexus-check.service)" != activating ]')
    lab.run(host, "systemctl start nexus-check.service")
    return last_drift_report(lab, host)


def last_drift_report(lab: Lab, host: str) -> dict[str, Any]:
    [host_status] = [entry for entry in lab.status()["hosts"] if entry["name"] == host]
    return dict(host_status["check"])


def test_freshly_deployed_hosts_have_no_drift(lab: Lab) -> None:
    """The sandboxed unit must be able to read secrets, systemd's state and the kernel's firewall rules."""
    for host in HOSTS:
        assert run_drift_check(lab, host)["differences"] == [], lab.run(
            host, "journalctl -u nexus-check --no-pager | tail -20"
        )


def test_manual_changes_are_reported_as_drift(restored_lab: Lab) -> None:
    lab = restored_lab
    lab.run("w1", "echo >>/etc/nexus/worker.json; systemctl stop nexus-worker; nft delete table inet nexus")
    lab.run("w1", f"mkdir -p $(dirname {DROPIN}); printf '[Service]\\nNice=1\\n' >{DROPIN}; systemctl daemon-reload")
    lab.run("w1", f"echo 'client_addr = \"0.0.0.0\"' >{OVERRIDE}")
    try:
        differences = run_drift_check(lab, "w1")["differences"]
    finally:
        lab.run("w1", f"rm -r {OVERRIDE} $(dirname {DROPIN}); systemctl daemon-reload")
    assert differences == [
        "/etc/nexus/worker.json was edited",
        f"consul.service is changed by {DROPIN}",
        "nexus-worker.service is inactive",
        "the firewall: its rules are not active (/etc/nexus/firewall.nft)",
        f"consul.service is changed by {OVERRIDE}, which sets client_addr",
    ]
    assert "w1 had drift at " in lab.inv("status").stdout
    lab.deploy()
    eventually(
        lambda: last_drift_report(lab, "w1")["differences"] == []
    )  # the deploy triggers a check, long before the timer


def test_drift_check_is_skipped_while_the_cluster_is_locked(restored_lab: Lab) -> None:
    lab = restored_lab
    run_drift_check(lab, "w1")
    lab.run("w1", "printf 'id x\\nwho ann\\nwhat deploy\\nsince 1\\nexpires 99999999999\\n' >/var/lib/nexus/lock")
    try:
        before = last_drift_report(lab, "w1")  # after the lock is taken: until then, the timer can replace the result
        lab.run("w1", "echo >>/etc/nexus/worker.json")
        assert run_drift_check(lab, "w1") == before
    finally:
        lab.run("w1", "rm /var/lib/nexus/lock")
