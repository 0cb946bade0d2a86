"""Check that the cluster network has free addresses, and that withdrawn ones can be used again."""

from __future__ import annotations

from collections.abc import Iterator

from nexus_agents.protocol.network import INSTANCE_OCTETS, is_service_address, service_numbers

from ....health.problems import Severity
from ..model import Check, Diagnostics, Issue

_NEARLY_FULL = 0.9  # fraction of the addresses


def _check_free_addresses(diagnostics: Diagnostics) -> Iterator[Issue]:
    network = diagnostics.health.consul.services_health.network
    if network.hosts is None:
        return
    taken = network.taken_addresses()
    for name, host in sorted(network.hosts.hosts.items()):
        if (count := len(taken.intersection(host.instance_addresses()))) >= _NEARLY_FULL * len(INSTANCE_OCTETS):
            yield Issue(
                (name,), {"what": f"{count} of {len(INSTANCE_OCTETS)} instance"}, hint="add a worker, or run fewer instances"
            )
    count = sum(is_service_address(network.hosts.range, address) for address in taken)
    if count and count >= _NEARLY_FULL * (total := len(service_numbers(network.hosts.range))):
        yield Issue((), {"what": f"{count} of {total} service"}, hint="remove the services that you do not need")


def _check_held_addresses(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report only hosts that are down. `verify` reports the others, after giving them time to confirm."""
    network = diagnostics.health.consul.services_health.network
    if network.ledger and network.ledger.withdrawn:
        yield from (Issue((c.host,)) for c in network.unconfirmed(max(network.ledger.withdrawn.values())) if c.host_down)


ADDRESS_CHECKS: tuple[Check[Diagnostics], ...] = (
    Check(
        "free addresses",
        "less than 90 % of the instance and service addresses are taken",
        Severity.SOON,
        "{what} addresses are taken",
        "docs/runbook/service-connectivity.md",
        _check_free_addresses,
    ),
    Check(
        "held addresses",
        "no host that is down prevents the reuse of addresses",
        Severity.RISK,
        "has not confirmed the network table, so withdrawn addresses are not reused",
        "start the host, or if it is lost: inv host.remove HOST",
        _check_held_addresses,
    ),
)
