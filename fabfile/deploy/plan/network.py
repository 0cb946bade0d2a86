"""Plan the changes to the cluster network, which a deploy applies and tests before anything else.

A new link is useless until both of its ends have it, so it cannot wait for the waves. The network pass therefore changes
the firewall and the mesh on all hosts at once, and leaves every other file as it is.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from functools import cache

from ...session.facts.identity import consul_address
from ...session.facts.manifest import Manifest
from ...session.facts.model import Facts
from ...session.facts.paths import FIREWALL_PATHS, FIREWALL_UNIT, MESH_PEERS_FILE, MESH_UNIT, NETWORK_PATHS, NETWORK_UNIT
from ...session.network.peers import parse_peers
from .diff import HostPlan, diff_host

_PATHS = frozenset((*FIREWALL_PATHS, *NETWORK_PATHS))
_UNITS = (FIREWALL_UNIT, NETWORK_UNIT, MESH_UNIT)


def links_to_test(
    plans: Mapping[str, HostPlan],
    facts: Mapping[str, Facts],
    addresses: Mapping[str, str],
    is_new_cluster: bool,
    established: Collection[str] = (),
) -> dict[str, frozenset[str]]:
    """Return the peers that each host must test: those with which its link is new or has changed.

    All links of a host count as new until its Consul uses the mesh, so a deploy that is repeated after a failed test
    repeats the test. Other links are not tested, because a deploy must remain possible during a partition.

    Args:
        addresses: The mesh address of each host, by name.
        is_new_cluster: Whether the cluster has never started, so that all links are new.
        established: The hosts that an earlier deploy has published. Their claims about their Consul are ignored.
    """
    members = frozenset(plans) | {name for name, host_facts in facts.items() if MESH_UNIT in host_facts.units}
    joining = {name for name in plans if name not in established and consul_address(facts[name]) != addresses[name]}
    everywhere = set(plans) if is_new_cluster else joining
    changed_lines = cache(_changed_peers)  # most hosts have the same lists
    targets: dict[str, set[str]] = {name: set(members if name in everywhere else everywhere) for name in members}
    for name in plans.keys() - everywhere:
        for change in plans[name].files:
            if change.path == MESH_PEERS_FILE and change.desired:
                for peer in changed_lines(change.actual.content if change.actual else b"", change.desired.content) & members:
                    targets[name].add(peer)
                    targets[peer].add(name)
    return {name: frozenset(peers - {name}) for name, peers in sorted(targets.items()) if peers - {name}}


def _changed_peers(before: bytes | None, after: bytes | None) -> frozenset[str]:
    if before is None:  # too large for the probe to return
        return frozenset()
    old = parse_peers(before)
    return frozenset(name for name, peer in parse_peers(after).items() if old.get(name) != peer)


def network_only_plan(plan: HostPlan, facts: Facts) -> HostPlan | None:
    """Return the part of a plan that changes the firewall and the network, or None if it changes neither."""
    if not any(change.path in _PATHS for change in plan.files) and not any(unit.name in _UNITS for unit in plan.units):
        return None
    desired, deployed = plan.desired, facts.manifest
    parents = {file.path.rpartition("/")[0] for file in desired.files if file.path in _PATHS}
    generation = Manifest(
        _combine(desired.accounts, deployed.accounts, lambda a: a.name, ()),
        _combine(desired.directories, deployed.directories, lambda d: d.path, parents),
        _combine(desired.files, deployed.files, lambda f: f.path, _PATHS),
        _combine(desired.units, deployed.units, lambda u: u.name, _UNITS),
    )
    whole = diff_host(plan.host, generation, facts)
    return replace(
        whole,
        accounts=(),
        files=tuple(change for change in whole.files if change.path in _PATHS),
        units=tuple(unit for unit in whole.units if unit.name in _UNITS),
        needs_daemon_reload=(),
    )


def _combine[T](
    desired: Iterable[T], deployed: Iterable[T], key: Callable[[T], str], included: Collection[str]
) -> tuple[T, ...]:
    """Take the included items from `desired` and the others from `deployed`.

    The order is that of `desired`, so that the result is the desired generation if nothing else differs.
    """
    old, new = {key(item): item for item in deployed}, {key(item): item for item in desired}
    sources = {name: new if name in included else old for name in {**new, **old}}
    return tuple(source[name] for name, source in sources.items() if name in source)
