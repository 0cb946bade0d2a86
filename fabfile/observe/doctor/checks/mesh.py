"""Check the hosts' peer lists and the links of the mesh."""

from __future__ import annotations

from collections.abc import Iterator

from nexus_agents.protocol.timing import LAN

from ....common.formatting import join_truncated
from ....health.problems import Severity
from ....session.facts.identity import read_identities
from ....session.facts.paths import MESH_PEERS_FILE, MESH_UNIT
from ....session.network.links import explain_failures
from ....session.network.peers import deployed_peers
from ....session.network.timing import MOST_TOLERANT, beyond, describe_excess, distances_of
from ..model import Check, Diagnostics, Issue
from .hosts import is_locked, undeployed_hosts

_MAX_LISTED = 3  # hosts per kind of difference


def _stale_peers(diagnostics: Diagnostics) -> Iterator[tuple[str, list[str], list[str], list[str]]]:
    """Yield (host, missing peers, peers with an old key, removed peers) for each host whose peer list is stale."""
    keys, listed = diagnostics.mesh_keys, {host.name for host in diagnostics.health.cluster.hosts}
    if not keys:
        return
    expected = (keys.keys() & listed) - set(undeployed_hosts(diagnostics))
    for name, facts in diagnostics.facts.items():
        if MESH_PEERS_FILE in facts.files and (peers := deployed_peers(facts)) is not None:
            missing, removed = sorted(expected - peers.keys()), sorted(peers.keys() - listed)
            outdated = sorted(peer for peer in expected & peers.keys() if peers[peer].public_key != keys[peer])
            if missing or outdated or removed:
                yield name, missing, outdated, removed


def _check_peer_lists(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report stale peer lists, as on a host that was down while another was added. A running deploy may update them."""
    if any(is_locked(diagnostics, facts) for facts in diagnostics.facts.values()):
        return
    for name, missing, outdated, removed in _stale_peers(diagnostics):
        kinds = (("lacks", missing), ("has an old key of", outdated), ("still has the removed", removed))
        differences = (f"{text} {join_truncated(peers, _MAX_LISTED)}" for text, peers in kinds if peers)
        yield Issue((name,), {"what": " and ".join(differences)})


def _check_links(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report failed links, unless another check reports their cause: a stopped unit or a stale peer list."""
    stopped = {name for name, facts in diagnostics.facts.items() if (u := facts.units.get(MESH_UNIT)) and not u.running}
    stale = {frozenset((name, p)) for name, missing, outdated, _ in _stale_peers(diagnostics) for p in (*missing, *outdated)}
    links = [
        link
        for link in diagnostics.links
        if not (ends := frozenset((link.source, link.target))) & stopped and ends not in stale
    ]
    for error in explain_failures(links, diagnostics.facts):
        yield Issue((error.host,), {"what": error.reason}, hint=error.hint)


def _check_links_tested(diagnostics: Diagnostics) -> Iterator[Issue]:
    yield from (Issue((name,), {"why": reason}) for name, reason in diagnostics.link_errors.items())


def _check_distances(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report links that have become too slow for the profile. A deploy measures a link only when it changes."""
    profile = diagnostics.health.timing or LAN
    if too_far := beyond(profile, distances_of(diagnostics.links)):
        hint = f"set `timing: {MOST_TOLERANT.name}` in hosts.yml, then run inv deploy"
        if profile == MOST_TOLERANT:
            hint = "replace the distant host with one in a closer region"
        yield Issue((), {"what": describe_excess(profile, too_far)}, hint=hint)


def _check_same_timing(diagnostics: Diagnostics) -> Iterator[Issue]:
    profile = diagnostics.health.timing
    if profile and not any(is_locked(diagnostics, facts) for facts in diagnostics.facts.values()):
        for name, identity in read_identities(diagnostics.facts).items():
            if (identity.timing or LAN.name) != profile.name:
                yield Issue((name,), {"profile": profile.name})


MESH_CHECKS: tuple[Check[Diagnostics], ...] = (
    Check(
        "mesh peers",
        "each host has the current list of mesh peers",
        Severity.BROKEN,
        "the list of mesh peers {what}",
        "inv deploy --hosts all",
        _check_peer_lists,
    ),
    Check("mesh link", "the mesh links carry full-size packets", Severity.BROKEN, "{what}", "", _check_links),
    Check("latency", "the round trips suit the timing profile", Severity.RISK, "{what}", "", _check_distances),
    Check(
        "timing",
        "all hosts have the same timing profile",
        Severity.RISK,
        "lacks the {profile} timing profile that other hosts have",
        "inv deploy --hosts all",
        _check_same_timing,
    ),
    Check(
        "mesh test",
        "each host can test its mesh links",
        Severity.UNKNOWN,
        "cannot test the mesh links: {why}",
        "inv host.logs {hosts} --unit nexus-mesh",
        _check_links_tested,
    ),
)
