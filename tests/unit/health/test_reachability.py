"""Port reachability: which hosts probe which endpoints, and how failures are described."""

from __future__ import annotations

from collections import Counter
from unittest.mock import Mock

import pytest

from fabfile.common.errors import HostError
from fabfile.health.model import ClusterHealth, ConsulStatus, evaluate_health
from fabfile.health.reachability import (
    Endpoint,
    _neighbours,
    describe_unreachable,
    endpoints_to_probe,
    probe_endpoints,
)
from fabfile.session.facts.model import UnmanagedFirewall
from fabfile.session.ssh.execute import CommandResult
from tests.support.samples.cluster import active, bare_facts, make_cluster

CLUSTER = make_cluster(m1="manager", m2="manager worker", w1="worker", lb1="loadbalancer")
ADDRESSES = {"m1": "10.0.0.1", "m2": "10.0.0.2", "w1": "10.0.0.3", "lb1": "10.0.0.4"}
WEB = Endpoint("w1", "10.0.0.3", 8080, "service web")
DEFAULT_DENY = UnmanagedFirewall("iptables", True)


def health(*down: str, **firewalls: UnmanagedFirewall) -> ClusterHealth:
    """Return the health of a cluster in which the `down` hosts are unreachable and others have these firewalls."""
    facts = {
        name: bare_facts(
            units={"consul.service": active()}, unmanaged_firewalls=(firewalls[name],) if name in firewalls else ()
        )
        for name in ADDRESSES
        if name not in down
    }
    return evaluate_health(CLUSTER, facts, {}, ConsulStatus())


def describe(reason: str, *sources: str, port: Endpoint = WEB, **firewalls: UnmanagedFirewall) -> list[str]:
    """Return the messages for `sources` that all failed to reach `port` with the same reason."""
    sources = sources or ("lb1",)
    probes = dict.fromkeys(sources, (port,))
    return describe_unreachable(health(**firewalls), probes, dict.fromkeys(sources, (reason,)))


def test_hosts_probe_consul_ports_and_balancers_probe_instances() -> None:
    probes = endpoints_to_probe(health(), ADDRESSES, [WEB])
    assert {name: [(p.host, p.port) for p in ports] for name, ports in probes.items()} == {
        "m1": [("m2", 8300), ("m2", 8301), ("w1", 8301), ("lb1", 8301)],
        "m2": [("m1", 8300), ("m1", 8301), ("w1", 8301), ("lb1", 8301)],
        "w1": [("m1", 8300), ("m1", 8301), ("m2", 8300), ("m2", 8301), ("lb1", 8301)],
        "lb1": [("m1", 8300), ("m1", 8301), ("m2", 8300), ("m2", 8301), ("w1", 8301), ("w1", 8080)],
    }


def test_large_cluster_probes_each_host_from_five_neighbors() -> None:
    ring = [Endpoint(f"w{n}", "10.0.0.1", 8301, "") for n in range(100)]
    probes = Counter(port.host for source in ring for port in _neighbours(ring, source.host))
    assert set(probes.values()) == {5}
    assert len(probes) == 100


def test_unreachable_or_addressless_hosts_are_not_probed() -> None:
    """Other checks report those hosts."""
    probes = endpoints_to_probe(health("m2"), {"m2": "10.0.0.2"}, [])
    assert probes == {}


def probe_one(output: bytes) -> tuple[str, ...]:
    remote = Mock(run=Mock(return_value=CommandResult(0, output, "")))
    return probe_endpoints(remote, [Endpoint("w1", "127.0.0.1", 1, "a test")])


@pytest.mark.parametrize("output", [b"", b"{}", b'["", ""]', b"[null]", b'[""] more', b"[" * 100_000])
def test_malformed_probe_results_are_rejected(output: bytes) -> None:
    with pytest.raises(HostError, match="the port probe results cannot be read"):
        probe_one(output)


def test_probe_result_is_escaped_and_truncated() -> None:
    (reason,) = probe_one(b'["\\u001b[2J' + b"x" * 500 + b'"]')
    assert reason.startswith("\\x1b[2Jx")
    assert len(reason) == 80


@pytest.mark.parametrize("reason", ["No route to host", "Connection refused", "timed out after 2 s"])
@pytest.mark.parametrize(
    ("name", "command"),
    [
        ("iptables", "iptables -I INPUT -p udp --dport 8302 -j ACCEPT; iptables -I INPUT -i nexus-wg -j ACCEPT"),
        ("iptables-legacy", "iptables-legacy -I INPUT -p udp --dport 8302 -j ACCEPT"),
        ("firewalld", "--add-port=8302/udp; firewall-cmd --permanent --zone=trusted --add-interface=nexus-wg"),
        (
            "nftables table inet mine",
            "nft list table inet mine, then allow UDP port 8302, the interface nexus-wg and the mark",
        ),
        ("ufw", "inv deploy --hosts w1"),
    ],
)
def test_blocking_firewall_is_named_with_command_to_allow_port(name: str, command: str, reason: str) -> None:
    (line,) = describe(reason, w1=UnmanagedFirewall(name, True))
    lowercase_reason = reason[0].lower() + reason[1:]
    assert line.startswith(
        f"w1 is unreachable from lb1 on 8080 (service web): {lowercase_reason}; {name} blocks incoming traffic"
    )
    assert command in line
    assert ("firewall_coexist: true" in line) == (name not in ("firewalld", "ufw"))


@pytest.mark.parametrize(
    ("reason", "firewalls", "cause"),
    [
        (
            "No route to host",
            {"w1": UnmanagedFirewall("nftables table inet f2b", False)},
            "a rule of nftables table",
        ),
        ("Connection refused", {"lb1": DEFAULT_DENY}, "nothing is listening on 10.0.0.3:8080, or a firewall rejects it"),
        ("timed out after 2 s", {"w1": UnmanagedFirewall("iptables", True, True)}, "a rule of iptables may be blocking it"),
        ("timed out after 2 s", {}, "no other firewall detected: run inv deploy, then check the network between"),
        ("Network is unreachable", {"w1": DEFAULT_DENY}, "check the routes and outbound firewall rules of lb1"),
    ],
)
def test_suggested_cause_depends_on_error_and_firewall(
    reason: str, firewalls: dict[str, UnmanagedFirewall], cause: str
) -> None:
    (line,) = describe(reason, **firewalls)
    assert cause in line


def test_failures_are_grouped_by_host_and_reason_and_truncated() -> None:
    (line,) = describe("timed out after 2 s", "m1", "m2", "lb1")
    assert line.startswith("w1 is unreachable from lb1, m1, m2 on 8080 (service web): timed out after 2 s; ")
    many = tuple(Endpoint("w1", "10.0.0.3", 8000 + n, f"service s{n}") for n in range(40))
    (line,) = describe_unreachable(health(), {"lb1": many}, {"lb1": ["Connection refused"] * 40})
    assert " and 35 more: connection refused" in line


def test_reachable_port_is_not_reported() -> None:
    assert describe("") == []
