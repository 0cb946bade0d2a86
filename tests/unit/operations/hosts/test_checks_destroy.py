"""Tests for the quorum check and the host order of `destroy`."""

from __future__ import annotations

import json

import pytest

from fabfile.common.refusals import Refusal
from fabfile.operations.hosts.checks import check_destroy_quorum, destroy_waves, remaining_hosts
from fabfile.session.facts.model import Facts, FileFact
from fabfile.session.facts.paths import IDENTITY_FILE
from tests.support.refusals import refused
from tests.support.samples.cluster import active, bare_facts, make_cluster

CLUSTER = make_cluster(m1="manager worker", m2="manager", m3="manager", w1="worker", b1="loadbalancer worker")


def facts(*unreachable: str, bare: tuple[str, ...] = ()) -> dict[str, Facts]:
    """Return the facts of a deployed cluster, without the `unreachable` hosts. The `bare` hosts are not deployed."""
    by_host = {}
    for host in CLUSTER.hosts:
        content = json.dumps({"cluster": "prod", "id": "i", "roles": host.roles}).encode()
        files = {IDENTITY_FILE: FileFact("0", "0644", "root", "root", len(content), content)}
        deployed = bare_facts(units={"consul.service": active()}, files=files)
        if host.name not in unreachable:
            by_host[host.name] = bare_facts() if host.name in bare else deployed
    return by_host


@pytest.mark.parametrize(
    ("names", "unreachable", "bare", "is_refused"),
    [
        ("m1 m2 m3 w1 b1", "", "", False),  # the whole cluster
        ("w1 b1", "", "", False),
        ("m1", "", "", False),  # two of three managers remain
        ("m1 m2", "", "", True),
        ("m1 m2 m3", "", "", True),  # would leave workers without managers
        ("m1", "m2", "", True),  # an unreachable manager does not vote
        ("m3", "", "m1 m2 w1 b1", False),  # the last host of a destroyed cluster
        ("m3", "w1", "m1 m2 b1", True),  # w1 may still need it
        ("w1", "m1 m2", "", False),  # a worker has no vote
    ],
)
def test_partial_destroy_is_refused_if_quorum_would_be_lost(
    names: str, unreachable: str, bare: str, is_refused: bool
) -> None:
    selected = [CLUSTER.host(name) for name in names.split()]
    host_facts = facts(*unreachable.split(), bare=tuple(bare.split()))
    if not is_refused:
        check_destroy_quorum(CLUSTER, host_facts, selected)
        return
    with refused(Refusal.QUORUM_AT_RISK) as error:
        check_destroy_quorum(CLUSTER, host_facts, selected)
    assert f"inv host.remove {names.split()[0]}" in error.value.hint


def test_remaining_hosts_are_deployed_or_unreachable() -> None:
    selected = [CLUSTER.host("m1"), CLUSTER.host("b1")]
    assert [h.name for h in remaining_hosts(CLUSTER, facts("m2", bare=("m3",)), selected)] == ["m2", "w1"]


def test_balancers_are_destroyed_first_and_managers_last() -> None:
    """Each host is in one wave, even with several roles. Empty waves are omitted."""
    assert [(wave.title, wave.hosts) for wave in destroy_waves(CLUSTER.hosts)] == [
        ("load balancers", ("b1",)),
        ("workers", ("w1",)),
        ("managers", ("m1", "m2", "m3")),
    ]
    assert [wave.hosts for wave in destroy_waves([CLUSTER.host("w1")])] == [("w1",)]
