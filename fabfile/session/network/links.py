"""Test the links of the mesh from the hosts themselves, and explain a failure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass

from nexus_agents.protocol import calls
from nexus_agents.protocol.call_messages import LinkState, MeshPeers
from nexus_agents.protocol.timing import LAN

from ...common.errors import HostError, MultipleErrors, parsing_host_data
from ...common.formatting import join_truncated, sanitize_line
from ...config.model.network import MESH_DEVICE, MESH_PORT
from ..context import Session
from ..facts.firewalls import FIREWALLD_NAME, blocking_firewalls, firewalld_commands
from ..facts.model import Facts
from ..facts.paths import MESH_UNIT
from ..ssh.fleet import for_each_host
from ..ssh.host_call import call
from ..ssh.remote import Remote

# A host tries each endpoint of a peer for 6 s, and a peer has up to four or five.
HANDSHAKE_TIMEOUT = 40.0  # seconds
_MAX_NAMES_SHOWN = 5


@dataclass(frozen=True, slots=True)
class Link:
    """The link from `source` to `target`.

    Attributes:
        endpoint: The `ADDRESS:PORT` to which the source currently sends, or an empty string.
        round_trip: The shortest time of a full-size ping in seconds, if one returned.
    """

    source: str
    target: str
    state: LinkState
    endpoint: str = ""
    round_trip: float | None = None


def measure_links(
    session: Session,
    targets: Mapping[str, Collection[str]],
    addresses: Mapping[str, str],
    timeout: float,
    near: float = LAN.max_round_trip,
) -> tuple[list[Link], list[HostError]]:
    """Test links in parallel. Returns them, and the errors of the hosts on which the test could not run.

    Args:
        targets: The peers to test, by the name of the host that tests them.
        addresses: The mesh address of each host, by name.
        timeout: Seconds to wait for a link to come up.
        near: Round trips of more seconds are measured again, because a busy host delays some packets.
    """

    def measure(remote: Remote) -> list[Link]:
        source, names = remote.host.name, sorted(targets[remote.host.name])
        peers = MeshPeers(MESH_DEVICE, [addresses[name] for name in names], timeout, near)
        tests = call(remote, calls.CHECK_MESH, peers, timeout=timeout + 30)
        with parsing_host_data(source, calls.CHECK_MESH.subject):
            return [
                Link(source, name, test.state, sanitize_line(test.endpoint)[:60], test.round_trip)
                for name, test in zip(names, tests, strict=True)
            ]

    results, errors = for_each_host([session[name] for name, peers in targets.items() if peers], measure)
    return [link for links in results.values() for link in links], errors


def require_links(
    session: Session, targets: Mapping[str, Collection[str]], addresses: Mapping[str, str], facts: Mapping[str, Facts]
) -> list[Link]:
    """Wait for a handshake and a full-size packet on each link. Raises MultipleErrors with the pairs that fail."""
    links, errors = measure_links(session, targets, addresses, HANDSHAKE_TIMEOUT)
    if errors := [*errors, *explain_failures(links, facts)]:
        raise MultipleErrors(errors)
    return links


def explain_failures(links: Iterable[Link], facts: Mapping[str, Facts]) -> Iterator[HostError]:
    """Yield one error for each host and kind of failure. A pair that fails in both directions is reported once.

    The host with the most failed links is the likely cause, so it is reported first, with all of them.
    """
    failed = [link for link in links if link.state is not LinkState.UP]
    for name in sorted({link.source for link in failed if link.state is LinkState.NO_INTERFACE}):
        yield HostError(name, f"the mesh interface {MESH_DEVICE} is missing", f"inv host.logs {name} --unit {MESH_UNIT}")
        failed = [link for link in failed if name not in (link.source, link.target)]
    for name in sorted({link.target for link in failed if link.state is LinkState.FILTERED}):
        sources = sorted(link.source for link in failed if link.state is LinkState.FILTERED and link.target == name)
        hint = _firewall_hint([name], facts) or f"on {name}, allow incoming traffic on the interface {MESH_DEVICE}"
        yield HostError(name, f"a firewall blocks mesh traffic from {join_truncated(sources, _MAX_NAMES_SHOWN)}", hint)
    failed = [link for link in failed if link.state is not LinkState.FILTERED]
    while failed:
        ends = [name for link in failed for name in (link.source, link.target)]
        name = max(sorted(set(ends)), key=ends.count)
        yield _explain_host(name, [link for link in failed if name in (link.source, link.target)], facts)
        failed = [link for link in failed if name not in (link.source, link.target)]


def _explain_host(name: str, links: list[Link], facts: Mapping[str, Facts]) -> HostError:
    peers = sorted({link.target if link.source == name else link.source for link in links})
    names = join_truncated(peers, _MAX_NAMES_SHOWN)
    if all(link.state is LinkState.LARGE_PACKETS_LOST for link in links):
        return HostError(
            name,
            f"the mesh links to {names} lose full-size packets",
            "the path has a smaller MTU than the hosts' interfaces and drops fragments: lower the MTU of the interfaces, "
            f"then run inv host.restart HOST --unit {MESH_UNIT}",
        )
    hint = _firewall_hint([name, *peers], facts) or (
        f"open UDP port {MESH_PORT} to {name} or to {names}, in the provider's firewall too; "
        "if a host is behind NAT, set its public address as `advertise` in hosts.yml"
    )
    return HostError(name, f"no mesh connection with {names} on UDP port {MESH_PORT}", hint)


def _firewall_hint(names: Iterable[str], facts: Mapping[str, Facts]) -> str:
    """Return how to open the first firewall on these hosts that blocks traffic by default, or an empty string."""
    for name in names:
        for firewall in blocking_firewalls(facts[name].unmanaged_firewalls):
            if firewall == FIREWALLD_NAME:
                return f"on {name}: {firewalld_commands()}; firewall-cmd --reload"
            return (
                f"{firewall} on {name} blocks incoming traffic: set firewall_coexist: true in hosts.yml, "
                f"or allow UDP port {MESH_PORT} and the interface {MESH_DEVICE} there"
            )
    return ""
