"""Alert delivery. Each alert must arrive exactly once, even if the host that sends it fails."""

from __future__ import annotations

import json
from typing import Any

import pytest

from fabfile.lab import demo_services
from nexus_agents.protocol import keys
from nexus_agents.protocol.alerts import Notification
from nexus_agents.protocol.codec import decode
from tests.e2e.monitoring.test_alert_rules import publish_host_facts
from tests.e2e.monitoring.test_doctor import finding, run_doctor
from tests.e2e.support.drills import power_off
from tests.e2e.support.footprint import AGENTS, footprints
from tests.e2e.support.inbox import OPERATOR, Inbox
from tests.e2e.support.lab import MANAGERS, Lab, eventually

NO_LEADER = "the cluster has no leader"
BLOCK_RECEIVERS = f"""
add table inet nexus_fault_alerts
add chain inet nexus_fault_alerts out {{ type filter hook output priority 0; }}
add rule inet nexus_fault_alerts out ip daddr {OPERATOR} tcp flags & (syn | ack) == syn drop
"""


def test_alerts_test_reaches_every_channel_from_every_role(cluster: Lab, inbox: Inbox) -> None:
    """The chat channels use their tokens from the vault."""
    assert cluster.inv_ok("alerts.test").count("sent by") == 5
    for host in ("w2", "lb1"):
        assert cluster.inv_ok("alerts.test", "--host", host).count(f"sent by {host}") == 5
    assert len(inbox.matching("test notification")) == 3
    assert [mail["Subject"] for mail in inbox.mails].count("lab: test notification") == 3
    tests = {path: (head, json.loads(body)) for path, head, body in inbox.posted.requests if "test notification" in body}
    assert set(tests) == {"/hook", "/", "/slack/ping-1", "/botping-1/sendMessage"}
    assert (tests["/"][0]["Authorization"], tests["/"][1]["topic"]) == ("Bearer ping-1", "lab")


def test_every_host_runs_the_agent_and_the_heartbeat_is_sent(cluster: Lab, inbox: Inbox) -> None:
    status = cluster.status()
    assert status["problems"] == []
    assert all(host["units"]["nexus-alerts.service"] == "active" for host in status["hosts"])
    assert cluster.run("w1", "stat -c '%a %U' /etc/nexus/secret-alerts.json").strip() == "600 nexus-alerts"
    eventually(lambda: any(path == "/ping-1" for path, _, _ in inbox.posted.requests))


def test_idle_agents_stay_within_the_memory_limit(cluster: Lab) -> None:
    """All agents run only when alerts are configured."""
    usage = footprints(cluster, 3)
    print(*sorted(usage.items()), sep="\n")
    assert {agent for agent, _ in usage} == set(AGENTS)
    assert {key: footprint for key, footprint in usage.items() if footprint.megabytes >= 30} == {}


@pytest.fixture(scope="module")
def outage(cluster: Lab, inbox: Inbox) -> dict[str, Any]:
    """Stop Consul on all managers until that is reported, and start it with `doctor --fix`. Returns doctor's report."""
    for host in MANAGERS:
        cluster.run(host, "systemctl stop consul")
    try:
        eventually(lambda: bool(inbox.matching(NO_LEADER)), 120)  # an agent reports no lost leader in its first 90 s
        report = run_doctor(cluster)
        cluster.inv("doctor", "--fix", "--yes")
        cluster.wait_healthy()
    finally:
        for host in MANAGERS:
            cluster.run(host, "systemctl start --no-block consul")
    return report


def test_doctor_reports_and_fixes_the_loss_of_all_managers(outage: dict[str, Any]) -> None:
    assert "DOWN: no Consul server responds" in outage["headline"]
    assert finding(outage, "unit", "m2")["hosts"] == list(MANAGERS)


def is_sending(inbox: Inbox, host: str, text: str) -> bool:
    """Return whether the host has claimed a notification that contains `text` and has not yet delivered it."""
    inbox.reset_rate_limit()
    lines = inbox.lab.consul(host, f"kv get -recurse {keys.ALERT_OUTBOX}").splitlines()
    return any(decode(Notification, line.partition(":")[2]).current_sender == host for line in lines if text in line)


def test_primary_host_failure_is_reported_once(cluster: Lab, inbox: Inbox) -> None:
    """The host loses power while it sends an alert, which still arrives. The quorum risk shares a notification with it."""
    primary, unsent = cluster.status()["primary"], "the firewall rules on lb1 are inactive"
    texts = (unsent, f"{primary} is down", f"took over as primary after {primary}")
    try:
        cluster.run("lb1", "nft delete table inet nexus")
        publish_host_facts(cluster, "lb1")
        cluster.run(primary, "nft -f -", stdin=BLOCK_RECEIVERS)  # the power-off removes these rules
        eventually(lambda: is_sending(inbox, primary, unsent), 90, lambda: inbox.posted.json("/hook"))
        assert not inbox.matching(unsent)
    finally:
        power_on = power_off(cluster, primary)
        cluster.run("lb1", "systemctl reload nexus-firewall")
    try:
        inbox.wait_for(*texts)
    finally:
        power_on()
    eventually(lambda: demo_services.ensure_demo_image(["m1"]) is None)  # Docker does not start at boot on a lab node
    inbox.wait_for(f"{primary} is back")  # at least 20 s later, so a duplicate would have arrived
    for text in texts:
        assert (len(inbox.matching(text)), inbox.count_mails(text)) == (1, 1), text
    assert inbox.matching(f"{primary} is down") == inbox.matching("2 of 3 managers are up")


@pytest.mark.usefixtures("outage")
def test_worker_reports_the_loss_of_all_managers_once_and_then_the_recovery(inbox: Inbox) -> None:
    """This test comes last, because a minute must pass between the two notifications."""
    inbox.wait_for("w1 can reach the cluster's leader again")
    assert len(inbox.matching(NO_LEADER)) == 1
