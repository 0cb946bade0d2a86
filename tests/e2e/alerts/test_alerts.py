"""Alert delivery for real faults. Each alert must arrive exactly once, even if the host that sends it fails."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from datetime import datetime, timedelta, timezone
from email.message import EmailMessage
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from fabfile.lab.power import LabPowerSwitch, find_power_switch
from nexus_agents.protocol import keys
from nexus_agents.protocol.alerts import Notification
from nexus_agents.protocol.codec import decode
from tests.e2e.support.footprint import AGENTS, footprints
from tests.e2e.support.lab import HOSTS, MANAGERS, Lab, eventually, service_lines
from tests.support.alert_receivers import ReceivedRequests, http_receiver, mail_receiver

OPERATOR = "198.18.7.1"  # this machine's address on the lab network
ALERTS = """
alerts:
  webhook: {{url: "{http}/hook"}}
  email: {{server: "{mail}", from: nexus@lab.test, to: [ops@lab.test], tls: false}}
  heartbeat: "{http}/${{secret:PING}}"
  rules: {{disk: false, firewall: 0s}}  # the lab's hosts share this machine's disk
"""
CHATS = """
  ntfy: {{url: "{http}/lab", token: "${{secret:PING}}"}}
  slack: {{url: "{http}/slack/${{secret:PING}}"}}
  telegram: {{url: "{http}", token: "${{secret:PING}}", chat: "@ops"}}
"""
BLOCK_RECEIVERS = f"""
add table inet nexus_fault_alerts
add chain inet nexus_fault_alerts out {{ type filter hook output priority 0; }}
add rule inet nexus_fault_alerts out ip daddr {OPERATOR} tcp flags & (syn | ack) == syn drop
"""


class Inbox:
    """The notifications that the receivers in the hosts.yml of `lab` have received."""

    def __init__(self, lab: Lab, posted: ReceivedRequests, mails: list[EmailMessage]) -> None:
        self.lab, self.posted, self.mails = lab, posted, mails

    def matching(self, text: str) -> list[str]:
        """Return the titles of the webhook notifications that contain `text`."""
        return [m["title"] for m in self.posted.json("/hook") if text in f"{m['title']}\n{m['text']}"]

    def count_mails(self, text: str) -> int:
        """Count the emails that contain `text`."""
        return sum(text in mail.get_content() for mail in self.mails)

    def is_sending(self, host: str, text: str) -> bool:
        """Return whether the host has claimed a notification that contains `text` and has not yet delivered it."""
        lines = self.lab.consul(host, f"kv get -recurse {keys.ALERT_OUTBOX}").splitlines()
        return any(decode(Notification, line.partition(":")[2]).current_sender == host for line in lines if text in line)

    def wait_for(self, *texts: str) -> None:
        """Wait until each text has appeared in a webhook notification."""
        eventually(lambda: all(map(self.matching, texts)), 240, lambda: self.posted.json("/hook"))

    @property
    def heartbeats(self) -> int:
        return sum(path == "/ping-1" for path, _, _ in self.posted.requests)


@pytest.fixture(scope="module")
def inbox(services_lab: Lab) -> Iterator[Inbox]:
    lab = services_lab
    before = lab.inventory.read_text()
    with http_receiver(OPERATOR) as posted, mail_receiver(OPERATOR) as (mail, mails):
        lab.inventory.write_text(before + ALERTS.format(http=posted.address, mail=mail))
        secret = lab.inventory.with_name("ping")
        secret.write_text("ping-1\n")
        try:
            lab.inv_ok("secrets.set", "PING", "--file", str(secret))
            lab.deploy()
            yield Inbox(lab, posted, mails)
        finally:
            lab.inventory.write_text(before)
            lab.inv_ok("secrets.unset", "PING")
            lab.deploy()
            lab.consul("m1", f"kv delete -recurse {keys.ALERTS}")
    for host in ("m1", "w1", "lb1"):
        assert lab.run(host, "ls /etc/nexus | grep alerts", check=False) == ""


@pytest.fixture(autouse=True)
def reset_alert_state(inbox: Inbox) -> None:
    """Discard the alerts of earlier tests. After six notifications in an hour, the next is delayed by ten minutes."""
    inbox.lab.consul("m1", f"kv delete {keys.ALERT_STATE}")
    inbox.posted.requests.clear()
    inbox.mails.clear()


@pytest.fixture
def power(inbox: Inbox) -> Iterator[LabPowerSwitch]:
    """The lab's power switch. Afterwards, the managers are powered on and the cluster is healthy."""
    switch = find_power_switch([("m1", "127.0.7.1")])
    assert switch
    yield switch
    for host in MANAGERS:
        switch.power_on(host)
    eventually(lambda: inbox.lab.status()["healthy"], 120, lambda: inbox.lab.status()["problems"])


def test_alerts_test_reaches_every_receiver_from_every_role(inbox: Inbox) -> None:
    """The heartbeat URL is also called, and the alert agent runs on every host."""
    assert inbox.lab.inv_ok("alerts.test").count("sent by") == 2
    for host in ("w2", "lb1"):
        assert inbox.lab.inv_ok("alerts.test", "--host", host).count(f"sent by {host}") == 2
    assert (
        len(inbox.matching("test notification"))
        == len([m for m in inbox.mails if m["Subject"] == "lab: test notification"])
        == 3
    )
    eventually(lambda: inbox.heartbeats > 0, 180)
    status = inbox.lab.status()
    assert status["problems"] == []
    assert all(host["units"]["nexus-alerts.service"] == "active" for host in status["hosts"])
    assert inbox.lab.run("w1", "stat -c '%a %U' /etc/nexus/secret-alerts.json").strip() == "600 nexus-alerts"


def test_chat_channels_use_tokens_from_the_vault(inbox: Inbox) -> None:
    """A local server records the requests. None of the three real services is contacted."""
    lab, before = inbox.lab, inbox.lab.inventory.read_text()
    with http_receiver(OPERATOR) as posted:
        try:
            lab.inventory.write_text(before + CHATS.format(http=posted.address))
            lab.deploy()
            assert lab.inv_ok("alerts.test").count("sent by") == 5
        finally:
            lab.inventory.write_text(before)
            lab.deploy()
    tests = {path: (headers, json.loads(body)) for path, headers, body in posted.requests if "test notification" in body}
    assert set(tests) == {"/", "/slack/ping-1", "/botping-1/sendMessage"}
    assert (tests["/"][0]["Authorization"], tests["/"][1]["topic"]) == ("Bearer ping-1", "lab")


def kill_while_sending(inbox: Inbox, power: LabPowerSwitch, host: str) -> str:
    """Trigger a firewall alert and power off `host` while it connects to the receivers. Returns the alert's text."""
    lab, text = inbox.lab, "the firewall rules on w2 are inactive"
    try:
        lab.run(host, "nft -f -", stdin=BLOCK_RECEIVERS)  # the power-off removes these rules
        lab.run("w2", "nft delete table inet nexus; systemctl start nexus-firewall-check")
        eventually(lambda: inbox.is_sending(host, text), 90, lambda: inbox.posted.json("/hook"))
        assert not inbox.matching(text)
    finally:
        power.power_off(host)
    return text


def test_idle_agents_stay_within_the_memory_limit(inbox: Inbox) -> None:
    """All agents run only when alerts are configured."""
    usage = footprints(inbox.lab, 30)
    print(*sorted(usage.items()), sep="\n")
    assert {agent for agent, _ in usage} == set(AGENTS)
    assert {key: footprint for key, footprint in usage.items() if footprint.megabytes >= 30} == {}


def test_primary_host_failure_is_reported_once(inbox: Inbox, power: LabPowerSwitch) -> None:
    """Its pending alert arrives once. The dead host and the quorum risk share a notification, and recovery is reported."""
    primary = str(inbox.lab.status()["primary"])
    unsent = kill_while_sending(inbox, power, primary)
    try:
        inbox.wait_for(unsent, f"{primary} is down")
    finally:
        inbox.lab.run("w2", "systemctl reload nexus-firewall")
    time.sleep(30)  # long enough for a duplicate to arrive
    for text in (unsent, f"{primary} is down", f"took over as primary after {primary}"):
        assert (len(inbox.matching(text)), inbox.count_mails(text)) == (1, 1), text
    assert inbox.matching(f"{primary} is down") == inbox.matching("2 of 3 managers are up")
    power.power_on(primary)
    eventually(lambda: bool(inbox.matching(f"{primary} is back")), 180, lambda: inbox.posted.json("/hook"))


def expiring_certificate(domain: str, days: int) -> tuple[str, str]:
    """Return a 60-day certificate that expires in `days` days, and its key, as PEM."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(timezone.utc)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, domain)])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(7)
        .not_valid_before(now - timedelta(60 - days))
        .not_valid_after(now + timedelta(days))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(domain)]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    return certificate.public_bytes(pem[0]).decode(), key.private_bytes(*pem).decode()


def test_each_fault_triggers_its_alert(inbox: Inbox) -> None:
    """Covers a crash loop, a failed release command, an expiring certificate, missing snapshots and no primary."""
    lab, directory = inbox.lab, inbox.lab.inventory.parent
    file, before = directory / "services.yml", (directory / "services.yml").read_text()
    for name, text in zip(("dated.pem", "dated.key"), expiring_certificate("dated.lab.test", 12), strict=True):
        (directory / name).write_text(text)
    broken_services = {
        "looping": {"command": ["sh", "-c", "exit 3"]},
        "unready": {"command": ["sleep", "infinity"], "release": ["sh", "-c", "echo no such table; exit 4"]},
        "dated": {
            "command": ["python3", "-m", "http.server", "8097"],
            "port": 8097,
            "domain": "dated.lab.test",
            "tls": {"certificate": "dated.pem", "key": "DATED_KEY"},
        },
    }
    try:
        lab.inv_ok("secrets.set", "DATED_KEY", "--file", str(directory / "dated.key"))
        file.write_text(before + service_lines(broken_services))
        assert lab.inv("service.deploy", "--yes", timeout=400).returncode == 1
        lab.run("m2", "systemctl stop nexus-snapshot.timer; touch -d '9 hours ago' /var/lib/nexus-snapshots")
        for host in MANAGERS:
            lab.run(host, "systemctl restart nexus-alerts")  # on startup, it checks certificates and publishes host facts
        inbox.wait_for("looping on ", "the release command of unready failed")
        inbox.wait_for("the certificate of dated.lab.test", "m2 has not taken a snapshot")
        for host in MANAGERS:
            lab.run(host, "systemctl stop nexus-orchestrator")
        inbox.wait_for("no orchestrator is primary")
        for host in MANAGERS:
            lab.run(host, "systemctl start nexus-orchestrator")
        inbox.wait_for("an orchestrator is primary again", "service looping is down")
    finally:
        file.write_text(before)
        lab.deploy()
        lab.inv_ok("secrets.unset", "DATED_KEY")
    lab.run("m2", "systemctl restart nexus-alerts")
    inbox.wait_for("m2 is taking snapshots again")


def open_alerts(lab: Lab) -> list[str]:
    return [alert["text"] for alert in json.loads(lab.inv("alerts.list", "--json").stdout)["open"]]


def test_silenced_alert_is_sent_when_the_silence_ends(inbox: Inbox) -> None:
    lab = inbox.lab
    lab.inv_ok("alerts.silence", "--host", "w2", "--for", "10m", "--yes")
    try:
        lab.run("w2", "systemctl stop nexus-worker")
        eventually(lambda: any("nexus-worker on w2" in text for text in open_alerts(lab)), 180, lambda: open_alerts(lab))
        time.sleep(70)
        assert not inbox.matching("nexus-worker on w2")
        lab.inv_ok("alerts.silence", "--host", "w2", "--end")
        eventually(lambda: bool(inbox.matching("nexus-worker on w2 is inactive")), 90)
    finally:
        lab.run("w2", "systemctl start nexus-worker")
        lab.consul("m1", f"kv delete -recurse {keys.SILENCES}")


def test_losing_all_managers_alerts_once_and_stops_the_heartbeat(inbox: Inbox, power: LabPowerSwitch) -> None:
    """A host that is not a manager sends the alert, and later reports the recovery."""
    # An agent reports a lost leader only if it has seen one, and not in its first 90 s. The limit below allows for that.
    inbox.lab.eventually("w1", """grep -q '"joined": true' /var/lib/nexus-alerts/alone.json""")
    for host in MANAGERS:
        power.power_off(host)
    eventually(lambda: bool(inbox.matching("the cluster has no leader")), 300, lambda: inbox.posted.json("/hook"))
    heartbeats = inbox.heartbeats
    time.sleep(90)
    assert (inbox.heartbeats, len(inbox.matching("the cluster has no leader"))) == (heartbeats, 1)
    for host in MANAGERS:
        power.power_on(host)
    eventually(
        lambda: bool(inbox.matching("w1 can reach the cluster's leader again")), 240, lambda: inbox.posted.json("/hook")
    )
    eventually(lambda: inbox.heartbeats > heartbeats, 240)


def test_host_that_stays_off_after_a_full_outage_is_reported(inbox: Inbox, power: LabPowerSwitch) -> None:
    """After the outage no Consul agent remembers the host, so none marks it as failed."""
    eventually(lambda: '"w2"' in inbox.lab.consul("m1", f"kv get {keys.ALERT_STATE}"))
    try:
        for host in HOSTS:
            power.power_off(host)
        for host in set(HOSTS) - {"w2"}:
            power.start(host)
        inbox.wait_for("w2 is down")
        assert "w2" not in inbox.lab.run("m1", "consul members").split()
    finally:
        for host in HOSTS:
            power.power_on(host)
    inbox.wait_for("w2 is back")


def test_full_disk_triggers_an_alert(inbox: Inbox, tmp_path: Path) -> None:
    """The hosts share this machine's disk, so the test lowers the threshold instead of filling it."""
    lab = inbox.lab.variant(tmp_path, "{disk: false}", "{disk: 1}")
    try:
        lab.deploy()
        inbox.wait_for("disk / on ")
    finally:
        inbox.lab.deploy()
