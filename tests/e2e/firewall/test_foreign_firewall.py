"""Detection of an unmanaged firewall that blocks the cluster's ports, by `status` and by the probes of `verify`."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from tests.e2e.support.lab import Lab, eventually, service_hosts

CHECK = "the hosts reach each other's ports"
# The default in some cloud images: allow SSH and reject everything else.
RULES = (
    "-m state --state RELATED,ESTABLISHED -j ACCEPT",
    "-i lo -j ACCEPT",
    "-p tcp --dport 22 -j ACCEPT",
    "-j REJECT",
)
FORWARD_RULE = "FORWARD -j REJECT"  # inserted first, because Docker's chains accept the traffic of instances


@pytest.fixture
def blocked_host(services_lab: Lab) -> Iterator[str]:
    """A worker that runs `hello` and has RULES in its INPUT chain."""
    host = service_hosts(services_lab, "hello")[0]
    try:
        for rule in RULES:
            services_lab.run(host, f"iptables -A INPUT {rule}")
        services_lab.run(host, f"iptables -I {FORWARD_RULE}")
        yield host
    finally:
        services_lab.run(host, f"iptables -D {FORWARD_RULE}", check=False)
        for rule in RULES:
            services_lab.run(host, f"iptables -D INPUT {rule}", check=False)
        eventually(lambda: services_lab.status()["problems"] == [], describe=lambda: services_lab.status()["problems"])


def test_verify_names_the_blocked_host_port_and_firewall(services_lab: Lab, blocked_host: str) -> None:
    """The worker's checks still pass, so only a probe from the load balancer finds the problem. `status` adds a note."""
    verify = services_lab.inv("verify")
    assert verify.returncode == 1
    (line,) = (line for line in verify.stdout.splitlines() if CHECK in line)
    assert line.startswith("FAIL")
    # If the host is a manager, the line lists more sources and ports.
    assert re.search(rf"{blocked_host} is unreachable from [^;]*lb1[^;]* on [^;]*8080 \(service hello", line), line
    assert "connection refused; iptables blocks incoming traffic" in line
    assert "iptables -I INPUT -p udp --dport 8302 " in line
    status = services_lab.inv("status")
    assert f"note: {blocked_host}: iptables blocks incoming traffic" in status.stdout + status.stderr


def test_verify_passes_when_every_port_is_reachable(services_lab: Lab) -> None:
    """Docker's chains must not be reported as an unmanaged firewall.

    Only this check is asserted, because Consul may have logged errors while another test blocked its connections.
    """
    assert f"PASS  {CHECK}: " in services_lab.inv("verify").stdout
    status = services_lab.inv("status")
    assert "blocks incoming traffic by default" not in status.stdout + status.stderr
