"""Tests for the health of the public DNS records, and for the wait before a load balancer stops."""

from __future__ import annotations

from dataclasses import replace
from itertools import repeat
from typing import Any

import pytest

from fabfile.common.errors import RefusedError
from fabfile.health.dns import describe_adoptions, describe_records, dns_problems, is_settled
from fabfile.health.dns_wait import wait_until_withdrawn
from fabfile.health.network import NetworkHealth
from fabfile.health.problems import ProblemKind
from fabfile.health.services import ServicesHealth
from nexus_agents.protocol.dns import BalancerState, DnsProvider, DnsSettings, DnsStatus, DomainStatus, RecordState
from nexus_agents.protocol.network import ClusterHost, DesiredHosts
from tests.support.samples.diagnostics import WEB

PUBLIC = {"lb1": "192.0.2.1", "lb2": "192.0.2.2"}


def reading(*published: str, state: RecordState = RecordState.SYNCED, **fields: Any) -> ServicesHealth:
    """Return a cluster in which two domains point to the `published` load balancers."""
    hosts = {n: ClusterHost(address="10.77.1.1", roles=("loadbalancer",), public_addresses=(a,)) for n, a in PUBLIC.items()}
    domain = DomainStatus(state=state, addresses=tuple(PUBLIC[name] for name in published), **fields)
    status = DnsStatus(host="m1", epoch=3, at=1, domains={"a.org": domain, "b.org": domain})
    return ServicesHealth(
        (WEB,), "m1", 3, network=NetworkHealth(DesiredHosts(range="10.77.0.0/16", hosts=hosts)), dns=status
    )


@pytest.mark.parametrize(
    ("health", "expected"),
    [
        (reading("lb1", "lb2"), []),
        (reading(state=RecordState.ALIAS), []),
        (reading("lb1", state=RecordState.FAILED), [(ProblemKind.DNS_RECORDS, "")]),
        (reading("lb1", without_certificate=("lb2",)), [(ProblemKind.NO_CERTIFICATE, "lb2")]),
        (replace(reading("lb1"), epoch=4), [(ProblemKind.DNS_RECORDS, "")]),
        (replace(reading(), dns=None), [(ProblemKind.DNS_RECORDS, "")]),
    ],
)
def test_each_cause_is_one_problem(health: ServicesHealth, expected: object) -> None:
    assert [(problem.kind, problem.host) for problem in dns_problems(health)] == expected


@pytest.mark.parametrize("state", RecordState)
def test_every_failure_has_a_description(state: RecordState) -> None:
    assert bool(DomainStatus(state=state).describe_problem("a.org")) != state.is_ok


@pytest.mark.parametrize(("published", "explained"), [("lb1", ["lb2"]), ("lb2", [])])
def test_recovering_balancer_is_explained_until_it_is_published(published: str, explained: list[str]) -> None:
    health = reading(published)
    assert health.dns
    _, *notes = describe_records(replace(health, dns=replace(health.dns, balancers={"lb2": BalancerState.RECOVERING})))
    assert [note.split()[0] for note in notes] == explained


def test_records_are_shown_with_host_names() -> None:
    assert list(describe_records(reading("lb1", "lb2"))) == ["a.org, b.org → lb1, lb2"]


@pytest.mark.parametrize(
    ("state", "detail", "keys", "is_adopted"),
    [
        (RecordState.NOT_ADOPTED, "", {}, False),
        (RecordState.NOT_ADOPTED, "", {"adopt": ("a.org",)}, True),
        (RecordState.SYNCED, "", {"adopt": ("a.org",)}, False),
        (RecordState.CNAME, "c.org", {"adopt": ("a.org",)}, False),
        (RecordState.OTHER_OWNER, "", {"adopt": ("a.org",)}, False),
        (RecordState.OTHER_OWNER, "old/7", {"adopt_from": "old/7"}, True),
    ],
)
def test_only_an_adoption_is_planned_and_awaited(state: RecordState, detail: str, keys: Any, is_adopted: bool) -> None:
    health, dns = reading("lb1", state=state, detail=detail), DnsSettings(provider=DnsProvider.RFC2136, owner="", **keys)
    assert [PUBLIC["lb1"] in line for line in describe_adoptions(health, dns, ["a.org"])] == ([True] if is_adopted else [])
    assert is_settled(health, dns, ["a.org"]) != is_adopted
    assert not is_settled(health, dns, ["unreported.org"])


def test_withdrawal_ends_with_the_first_reading_without_the_balancer() -> None:
    readings = iter([*[reading("lb1", "lb2")] * 3, reading("lb2"), reading()])
    wait_until_withdrawn(readings, ["lb1"], 0, print)
    assert list(readings) == [reading()]


@pytest.mark.parametrize("health", [reading("lb1"), reading(state=RecordState.FAILED), replace(reading("lb2"), epoch=4)])
def test_unconfirmed_withdrawal_requires_allow_downtime(health: ServicesHealth) -> None:
    with pytest.raises(RefusedError):
        wait_until_withdrawn(repeat(health), ["lb1"], 0, print, timeout=0)
    wait_until_withdrawn(repeat(health), ["lb1"], 0, print, timeout=0, allow_downtime=True)


def test_last_balancers_and_unmanaged_records_do_not_block_a_drain() -> None:
    wait_until_withdrawn(repeat(reading("lb1")), ["lb1", "lb2"], 0, print, timeout=0)
    wait_until_withdrawn(repeat(reading("lb1", state=RecordState.NOT_ADOPTED)), ["lb1"], 0, print, timeout=0)
