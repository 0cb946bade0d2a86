"""Tests that the cost of computing the desired state is linear in the number of hosts."""

from __future__ import annotations

import cProfile
from dataclasses import replace

import pytest

from fabfile.config.model.cluster import Host
from fabfile.config.model.network import MeshNode, host_address
from fabfile.config.model.secrets import KeyPair, Token
from fabfile.deploy.desired.host import ClusterContext
from fabfile.deploy.plan.diff import diff_host
from fabfile.session.facts.addresses import HostAddress
from fabfile.session.workspace.vault.credentials import token_names
from tests.support.samples.cluster import AGENTS, CLUSTER, SECRETS, bare_facts, desired_manifest

RANGE = "10.64.0.0/12"  # the default range holds only 239 hosts


def large_context(size: int) -> ClusterContext:
    """Return the context of a cluster of `size` hosts: three managers, and the rest workers."""
    ips = [f"10.1.{n // 250}.{n % 250 + 1}" for n in range(size)]
    hosts = tuple(Host(f"h{n}", ip, ("manager",) if n < 3 else ("worker",)) for n, ip in enumerate(ips))
    secrets = replace(
        SECRETS,
        certs={h.name: KeyPair("C", "K") for h in hosts},
        tokens={name: Token(name, name) for h in hosts for name in token_names(h)},
        mesh={h.name: MeshNode(n, f"public{n}=", f"private{n}=") for n, h in enumerate(hosts, 1)},
    )
    addresses = {h.name: HostAddress(h.ssh, h.ssh, host_address(RANGE, n)) for n, h in enumerate(hosts, 1)}
    return ClusterContext(replace(CLUSTER, hosts=hosts, network_range=RANGE), "0123456789abcdef", addresses, secrets, AGENTS)


def calls_to_plan(size: int) -> int:
    """Count the function calls needed to plan the first deploy of `size` hosts."""
    context = large_context(size)
    profile = cProfile.Profile()
    with profile:
        plans = [
            diff_host(host.name, desired_manifest(host.name, context=context), bare_facts())
            for host in context.cluster.hosts
        ]
    assert all(not plan.is_empty for plan in plans)
    return sum(entry.callcount for entry in profile.getstats())


def test_planning_cost_is_linear_in_the_number_of_hosts() -> None:
    """Computing the firewall rules or the peer list separately for each host made it quadratic."""
    calls_to_plan(4)  # compiles the templates
    assert calls_to_plan(160) < 4.4 * calls_to_plan(40)


@pytest.mark.slow
def test_thousand_hosts_are_planned() -> None:
    context = large_context(1000)
    plans = [
        diff_host(host.name, desired_manifest(host.name, context=context), bare_facts()) for host in context.cluster.hosts
    ]
    assert sum(not plan.is_empty for plan in plans) == 1000


def test_replaced_context_recomputes_cached_values() -> None:
    context = large_context(5)
    worker = context.cluster.host("h4")
    assert b"10.9.9.9" not in (context.peer_list(worker).content or b"")
    addresses = {**context.addresses, "h0": HostAddress("10.9.9.9", "10.9.9.9", "10.64.9.1")}
    moved = replace(context, addresses=addresses)
    assert moved.allowed_addresses == ("10.1.0.2", "10.1.0.3", "10.1.0.4", "10.1.0.5", "10.9.9.9")
    assert moved.managers == ("10.64.9.1", "10.64.2.1", "10.64.3.1")
    assert b"10.9.9.9" in (moved.peer_list(worker).content or b"")
