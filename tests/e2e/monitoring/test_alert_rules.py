"""Simultaneous real faults: each triggers its alert, and repairing them resolves the alerts."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.e2e.support.inbox import Inbox
from tests.e2e.support.lab import MANAGERS, Lab, eventually, service_lines

BROKEN_SERVICES = {
    "looping": {"command": ["sh", "-c", "exit 3"], "labels": {"host": "w1"}},
    "unready": {"command": ["sleep", "infinity"], "release": ["sh", "-c", "echo no such table; exit 4"]},
    "dated": {
        "command": ["python3", "-m", "http.server", "8097"],
        "port": 8097,
        "domain": "dated.lab.test",
        "tls": {"certificate": "dated.pem", "key": "DATED_KEY"},
    },
}
SILENCED = "the firewall rules on w2 are inactive"
ALERTS = (
    "disk / on ",
    "looping on w1",
    "the release command of unready failed",
    "the certificate of dated.lab.test",
    "m2 has not taken a snapshot",
    "the firewall rules on m3 are inactive",
    "no orchestrator is primary",
)


def expiring_certificate(domain: str, days: int) -> tuple[str, str]:
    """Return a 60-day certificate that expires in `days` days, and its key, as PEM."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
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


def open_alerts(lab: Lab) -> str:
    return "\n".join(alert["text"] for alert in json.loads(lab.inv("alerts.list", "--json").stdout)["open"])


def publish_host_facts(lab: Lab, *hosts: str) -> None:
    """Restart the alert agents. On startup, they check the certificates and their host."""
    for host in hosts:
        lab.run(host, "systemctl start nexus-firewall-check; systemctl restart nexus-alerts")


@pytest.fixture(scope="module")
def repair(cluster: Lab) -> Iterator[Callable[[], str]]:
    """Inject all faults, and yield a function that repairs them. The silenced fault is the first to be due."""
    lab, directory = cluster, cluster.inventory.parent
    file, before = directory / "services.yml", (directory / "services.yml").read_text()

    def deploy_original() -> str:
        file.write_text(before)
        for host in MANAGERS:
            lab.run(host, "systemctl start nexus-orchestrator")
        return lab.deploy()

    for name, text in zip(("dated.pem", "dated.key"), expiring_certificate("dated.lab.test", 12), strict=True):
        (directory / name).write_text(text)
    lab.inv_ok("secrets.set", "DATED_KEY", "--yes", "--file", str(directory / "dated.key"))
    try:
        file.write_text(before + service_lines(BROKEN_SERVICES))
        assert lab.inv("service.deploy", "--yes").returncode == 1
        lab.inv_ok("alerts.silence", "--host", "w2", "--for", "10m", "--yes")
        lab.run("w2", "nft delete table inet nexus")
        publish_host_facts(lab, "w2")
        eventually(lambda: SILENCED in open_alerts(lab), describe=lambda: open_alerts(lab))
        lab.run("m2", "systemctl stop nexus-snapshot.timer; mkdir -pm 700 /var/lib/nexus-snapshots")
        lab.run("m2", "touch -d '9 hours ago' /var/lib/nexus-snapshots")
        lab.run("m3", "nft delete table inet nexus")
        publish_host_facts(lab, *MANAGERS)
        eventually(lambda: "dated.lab.test" in open_alerts(lab), describe=lambda: open_alerts(lab))
        for host in MANAGERS:
            lab.run(host, "systemctl stop nexus-orchestrator")
        yield deploy_original
    finally:
        lab.inv("alerts.silence", "--host", "w2", "--end")
        deploy_original()


@pytest.mark.usefixtures("repair")
def test_each_fault_triggers_its_alert(inbox: Inbox) -> None:
    inbox.wait_for(*ALERTS)


@pytest.mark.usefixtures("repair")
def test_silenced_alert_is_sent_when_the_silence_ends(inbox: Inbox) -> None:
    inbox.wait_for(*ALERTS)  # these became due after the silenced one
    assert not inbox.matching(SILENCED)
    inbox.lab.inv_ok("alerts.silence", "--host", "w2", "--end")
    inbox.wait_for(SILENCED)


def test_deploy_resolves_the_alerts(inbox: Inbox, repair: Callable[[], str]) -> None:
    inbox.wait_for(*ALERTS)
    output = repair()
    assert inbox.lab.run("m2", "find /var/lib/nexus-snapshots -maxdepth 0 -mmin -60"), output
    publish_host_facts(inbox.lab, "m2", "m3", "w2")
    inbox.wait_for(
        "an orchestrator is primary again", "m2 is taking snapshots again", "the firewall rules on m3 are active again"
    )
