"""DNS failover with four load balancers, Knot as the DNS provider and Pebble as the CA."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from fabfile.lab import compose
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.lab import HOSTS, MANAGERS, Lab, eventually
from tests.e2e.support.public_dns import NODE, AcmeServer, DnsServer, acme_server, dns_server

BALANCERS = {"m2": "198.18.7.12", "w1": "198.18.7.14", "w2": "198.18.7.15", "lb1": "198.18.7.16"}
SPARE = "198.18.7.17"
NEW, ADOPTED = "hello.lab.test", "boxed.lab.test"
CERTIFICATE_SECONDS = 200  # an order that precedes the record fails, and Caddy retries after one and three minutes


@dataclass(frozen=True)
class Site:
    lab: Lab
    dns: DnsServer
    ca: AcmeServer

    def published(self, domain: str = NEW) -> set[str]:
        """Return the load balancers that the domain resolves to."""
        names = {address: name for name, address in BALANCERS.items()}
        return {names.get(address, address) for address in self.dns.lookup(domain)}

    def wait_for(self, *hosts: str) -> None:
        eventually(
            lambda: self.published(NEW) == self.published(ADOPTED) == set(hosts),
            CERTIFICATE_SECONDS,
            lambda: self.lab.inv("status").stdout,
        )


@pytest.fixture(scope="module")
def site(services_lab: Lab, baseline: Baseline) -> Iterator[Site]:
    """The cluster with more load balancers. It is not restored, so this module runs last."""
    lab, records = services_lab, (f"boxed A {SPARE}", f"mail A {SPARE}")
    with dns_server(lab, SPARE, records) as dns, acme_server(dns, tuple(BALANCERS)) as ca:
        dns.store_key()
        settings = dns.inventory_line(ttl=2, adopt=[ADOPTED]) + ca.inventory_line()
        hosts = lab.inventory.read_text().replace("[worker]", "[worker, loadbalancer]")
        lab.inventory.write_text(hosts.replace("[manager]", "[manager, loadbalancer]", 1) + settings)
        output = lab.inv_ok("deploy", "--yes", timeout=600)  # installs packages
        assert f"+ {NEW} → {', '.join(BALANCERS.values())}" in output
        assert dns.key not in output
        site = Site(lab, dns, ca)
        site.wait_for(*BALANCERS)
        yield site
    baseline.discard()


def test_every_balancer_gets_a_record_and_a_certificate(site: Site) -> None:
    eventually(
        lambda: all(site.ca.verifies(d, ip) for d in (NEW, ADOPTED) for ip in BALANCERS.values()), CERTIFICATE_SECONDS
    )
    site.lab.wait_healthy()
    assert f"DNS: {ADOPTED}, {NEW} → lb1, m2, w1, w2" in site.lab.inv_ok("status")
    assert site.dns.lookup("mail.lab.test") == {SPARE}
    assert "nothing changed" in site.lab.deploy()


def test_only_managers_have_the_credential(site: Site) -> None:
    holders = [host for host in HOSTS if site.lab.run(host, "grep -rlFf - /etc/nexus", check=False, stdin=site.dns.key)]
    assert holders == list(MANAGERS)


def test_drain_returns_only_when_the_balancer_is_withdrawn(site: Site) -> None:
    site.wait_for(*BALANCERS)
    try:
        assert "cached DNS records" in site.lab.inv_ok("host.drain", "lb1", "--yes")
        assert site.published() == {"m2", "w1", "w2"}
    finally:
        site.lab.inv_ok("host.undrain", "lb1")
    site.wait_for(*BALANCERS)


def test_doctor_reports_a_failing_provider(site: Site) -> None:
    lab = site.lab
    lab.run(NODE, "nft 'table inet lab_dns { chain input { type filter hook input priority 0; tcp dport 53 reject; }; }'")
    try:
        lab.run(lab.status()["primary"], "systemctl restart nexus-records")  # it verifies the records at startup
        eventually(lambda: lab.status()["dns"]["domains"][NEW]["state"] == "failed")
        assert "the update failed" in lab.inv("doctor", "--json").stdout
    finally:
        lab.run(NODE, "nft delete table inet lab_dns")
    lab.wait_healthy()


def test_balancer_is_withdrawn_before_it_loses_its_role(site: Site) -> None:
    inventory = site.lab.inventory
    inventory.write_text(inventory.read_text().replace("[manager, loadbalancer]", "[manager]"))
    output = site.lab.deploy()
    assert "stop caddy" in output.partition("cached DNS records")[2], output
    assert site.published() == {"w1", "w2", "lb1"}


def test_dead_balancer_is_withdrawn_and_does_not_block_certificates(site: Site) -> None:
    """The challenge of lb1 arrives at w2, whose first peer is the dead w1. The test leaves w1 off."""
    survivors = site.published() - {"w1", "lb1"}
    subprocess.run(["docker", "kill", compose.container_name("w1")], check=True, capture_output=True)
    site.lab.run("lb1", "systemctl stop caddy && rm -r /var/lib/caddy/caddy/certificates")
    site.wait_for(*survivors)
    site.lab.run("lb1", "systemctl start caddy")
    eventually(lambda: site.ca.verifies(NEW, BALANCERS["lb1"]), CERTIFICATE_SECONDS)
