"""Tests for the preconditions of `host.replace`, how it resumes, and its summary."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.common.refusals import Refusal
from fabfile.operations.hosts.checks import (
    Removal,
    check_new_machine,
    check_removal,
    describe_replacement,
    removal_for_replacement,
)
from fabfile.session.consul_client.quorum import Quorum
from fabfile.session.facts.identity import HostIdentity
from tests.support.refusals import refused
from tests.support.samples.cluster import bare_facts, make_cluster

CLUSTER = make_cluster(m1="manager", m2="manager", m3="manager", w1="worker")
OLD, NEW = CLUSTER.host("w1").ssh, "192.0.2.99"


def old_host(name: str = "w1", **fields: Any) -> Removal:
    return Removal(CLUSTER, CLUSTER.host(name), **{"quorum": Quorum(frozenset({"m1", "m2", "m3"}), {}), **fields})


# Case -> the old host's state, the new address, the refusal (None if it is allowed), and any data that it must name.
CASES: dict[str, tuple[Any, ...]] = {
    "old host is reachable": (old_host(), NEW, None),
    "cleaned by an earlier run": (old_host(is_other_machine=True, alive=None), NEW, None),
    "unreachable": (old_host(ssh_error="no route", alive=False), NEW, Refusal.HOST_UNREACHABLE, "no route"),
    "declared dead": (old_host(ssh_error="no route", alive=False, dead=True), NEW, None),
    "unreachable only for the operator": (old_host(ssh_error="no route", dead=True), NEW, Refusal.HOST_ALIVE),
    "reinstalled with a new key": (old_host(ssh_error="has CHANGED", is_other_machine=True, alive=False), OLD, None),
    "reinstalled and already trusted": (old_host(is_other_machine=True, alive=False), OLD, None),
    "address points to a new machine, old one is alive": (
        old_host(is_other_machine=True),
        OLD,
        Refusal.HOST_ALIVE,
    ),
    "same address, unreachable": (old_host(ssh_error="no route", alive=False), OLD, Refusal.HOST_UNREACHABLE, "no route"),
    "same address, same machine": (old_host(), OLD, Refusal.NOTHING_TO_REPLACE),
    "drained for another replacement": (old_host(replacement_address=NEW), OLD, Refusal.NOTHING_TO_REPLACE),
    "with data": (old_host(volumes={"data": ("db",)}), NEW, Refusal.HOST_HAS_VOLUMES, "of data"),
}


@pytest.mark.parametrize("name", CASES)
def test_replacement_preconditions(name: str) -> None:
    state, address, reason, *naming = CASES[name]
    if reason is None:
        removal = removal_for_replacement(state, address)
        assert removal
        check_removal(removal)
        return
    with refused(reason, naming=tuple(naming)) as caught:
        check_removal(removal_for_replacement(state, address) or state)
    assert caught.value.hint


def test_resumed_replacement_does_not_remove_new_machine() -> None:
    """The run was interrupted after hosts.yml got the new address. The drain records the replacement's address."""
    assert removal_for_replacement(old_host(replacement_address=OLD), OLD) is None
    assert removal_for_replacement(old_host(replacement_address=NEW), NEW), "interrupted before the old host left"


@pytest.mark.parametrize("unhealthy", ["", "m2"])
def test_dead_manager_is_replaced_only_with_two_healthy_left(unhealthy: str) -> None:
    """With a second unhealthy manager, no majority could commit the change."""
    others = {name: "is unreachable from its peers" for name in ("m3", unhealthy) if name}
    quorum = Quorum(frozenset({"m1", "m2"} - others.keys()), others)
    removal = removal_for_replacement(
        old_host("m3", quorum=quorum, is_other_machine=True, alive=False), CLUSTER.host("m3").ssh
    )
    assert removal
    if unhealthy:
        with refused(Refusal.QUORUM_AT_RISK):
            check_removal(removal)
    else:
        check_removal(removal)


def test_new_machine_must_not_belong_to_any_cluster() -> None:
    """It must also have the cluster address that hosts.yml sets."""
    new = replace(CLUSTER.host("w1"), ssh=NEW)
    check_new_machine(new, bare_facts(), None, "aaaa")
    for host, hint in (("w1", "inv trust --hosts w1"), ("m2", "inv host.remove m2")):
        with refused(Refusal.ALREADY_MEMBER, naming=(NEW, host)) as caught:
            check_new_machine(new, bare_facts(), HostIdentity("prod", "aaaa", host=host), "aaaa")
        assert hint in caught.value.hint
    with refused(Refusal.OTHER_CLUSTER, naming="stage"):
        check_new_machine(new, bare_facts(), HostIdentity("stage", "bbbb"), "aaaa")
    with pytest.raises(InputError, match=r"sets `address: 10.0.0.4` for w1, but the new machine has 10.0.0.9") as missing:
        check_new_machine(replace(new, address="10.0.0.4"), bare_facts(), None, "aaaa")
    assert "--cluster-address 10.0.0.9" in missing.value.hint


def test_summary_lists_consequences_of_replacement() -> None:
    with_data = old_host("m3", volumes={"data": ("db",)}, dead=True, ssh_error="no route")
    lines = dict(describe_replacement(with_data, NEW, 7, {"ssh": ("192.0.2.3", NEW)}, ["agent/m3"]))
    assert lines["volume"] == "data is lost with it; db waits for it until you run inv volume.restore"
    assert (
        lines["managers"]
        == "2 are left: neither may fail, as with 1; an odd number is better, until the new host is a voter"
    )
    assert lines["hosts.yml"] == f"line 7: ssh: 192.0.2.3 becomes {NEW}"
    assert "secrets.rotate gossip, then tokens, then certs" in lines["old host"], "a manager stores all of them"
    lost = dict(describe_replacement(old_host(dead=True, ssh_error="no route"), NEW, 7, {}, ["agent/w1"]))
    assert "secrets.rotate gossip, then certs" in lost["old host"]
