"""Summarize the public ports of services as port ranges."""

from __future__ import annotations

from collections.abc import Iterable

from nexus_agents.protocol.spec import PortProtocol, ServiceSpec


def describe_opened_ports(before: ServiceSpec | None, after: ServiceSpec) -> str:
    """Return `: opens 2222/tcp to everyone` for ports that get new clients, or an empty string if there are none."""
    previous = _public_ports(before) if before else {}
    parts = []
    for audience, ports in _public_ports(after).items():
        if opened := port_ranges_by_protocol(ports - previous.get(audience, set())):
            ranges = ", ".join(f"{span}/{protocol}" for protocol, spans in opened for span in spans)
            parts.append(f"{ranges} {audience}")
    return f": opens {' and '.join(parts)}" if parts else ""


def _public_ports(spec: ServiceSpec) -> dict[str, set[tuple[PortProtocol, int]]]:
    """Group the published ports by a description of where they are open, and to whom."""
    groups: dict[str, set[tuple[PortProtocol, int]]] = {}
    for port in (port for port in spec.ports if port.public):
        words = ["on the load balancers"] if port.on_balancers else []
        if port.address:
            words.append(f"at {port.address}")
        if port.allow_from or not port.address:
            words.append(f"to {', '.join(port.allow_from) or 'everyone'}")
        groups.setdefault(" ".join(words), set()).add((port.protocol, port.host))
    return groups


def port_ranges_by_protocol(ports: Iterable[tuple[PortProtocol, int]]) -> tuple[tuple[PortProtocol, tuple[str, ...]], ...]:
    """Group ports by protocol, sorted and deduplicated. Three or more consecutive ports become a range (`6000-6010`)."""
    unique = set(ports)
    grouped = (
        (protocol, _collapse_ranges(sorted(number for p, number in unique if p == protocol))) for protocol in PortProtocol
    )
    return tuple((protocol, spans) for protocol, spans in grouped if spans)


def _collapse_ranges(ascending: Iterable[int]) -> tuple[str, ...]:
    runs: list[list[int]] = []
    for number in ascending:
        if runs and number == runs[-1][-1] + 1:
            runs[-1].append(number)
        else:
            runs.append([number])
    return tuple(text for run in runs for text in ([f"{run[0]}-{run[-1]}"] if len(run) > 2 else map(str, run)))
