"""Evaluate the public DNS records from the status that the records agent reports."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from nexus_agents.protocol.dns import BalancerState, DnsSettings, DnsStatus, DomainStatus, RecordState

from ..common.formatting import join_truncated, sanitize_line
from .problems import Problem, ProblemKind
from .services import ServicesHealth

_MAX_NAMES = 3
_NO_REPORT = "nexus-records on the primary has not reported the DNS records"


def current_status(health: ServicesHealth) -> DnsStatus | None:
    """Return the status, unless it is missing or dates from another primary's epoch."""
    return health.dns if health.dns and health.dns.epoch == health.epoch else None


def balancer_addresses(health: ServicesHealth) -> dict[str, tuple[str, ...]]:
    """Return the published public addresses of each load balancer, which are empty until it is deployed with `dns`."""
    hosts = health.network.hosts.hosts if health.network.hosts else {}
    return {name: host.public_addresses for name, host in hosts.items() if "loadbalancer" in host.roles}


def record_problems(health: ServicesHealth, expected: Collection[str] = ()) -> Iterator[Problem]:
    """Yield a problem for each reason why records are not up to date. Unreported `expected` domains are pending."""
    if not health.ownership.is_owner:
        yield Problem.plain(ProblemKind.NOT_OWNER, f"no DNS updates: {health.ownership.describe()}")
        return
    if (status := current_status(health)) is None:
        yield Problem.plain(ProblemKind.DNS_RECORDS, _NO_REPORT)
        return
    by_reason: dict[str, list[str]] = {}
    for name, domain in sorted({**dict.fromkeys(expected, DomainStatus()), **status.domains}.items()):
        if not domain.state.is_ok:
            by_reason.setdefault(domain.describe_problem(name), []).append(name)
    for reason, names in by_reason.items():
        yield Problem.plain(ProblemKind.DNS_RECORDS, f"DNS for {join_truncated(names, _MAX_NAMES)}: {reason}")


def awaits_adoption(settings: DnsSettings, name: str, domain: DomainStatus) -> bool:
    """Return whether the agent reported a conflict that `settings` allow it to override."""
    if domain.state in (RecordState.OTHER_OWNER, RecordState.FENCED):
        return bool(domain.detail) and domain.detail == settings.adopt_from
    return domain.state is RecordState.NOT_ADOPTED and name in settings.adopt


def describe_adoptions(health: ServicesHealth, settings: DnsSettings, domains: Collection[str]) -> Iterator[str]:
    """Yield a plan line for each of `domains` whose reported records are replaced once `settings` are deployed."""
    for name, domain in sorted(health.dns.domains.items()) if health.dns else ():
        if name in domains and awaits_adoption(settings, name, domain):
            yield sanitize_line(f"~ {name} is adopted (replaces {', '.join(domain.addresses) or 'its existing records'})")


def is_settled(health: ServicesHealth, settings: DnsSettings, expected: Collection[str]) -> bool:
    """Return whether every domain, including the `expected` ones, is up to date or has records that stay foreign."""
    if not health.ownership.is_owner:
        return True
    status = current_status(health)
    return status is not None and all(
        domain.state.is_ok or (domain.state.is_foreign and not awaits_adoption(settings, name, domain))
        for name, domain in {**dict.fromkeys(expected, DomainStatus()), **status.domains}.items()
    )


def dns_problems(health: ServicesHealth) -> Iterator[Problem]:
    """Yield the problems of the records, and of the load balancers that are up but cannot take over."""
    balancers, status = balancer_addresses(health), current_status(health)
    if not (health.primary and health.services and balancers):
        return
    yield from record_problems(health)
    if status is None:
        return
    for host, addresses in balancers.items():
        if not addresses:
            yield Problem.plain(ProblemKind.DNS_RECORDS, "not in DNS until it is deployed again", host)
        elif status.balancers.get(host) is BalancerState.UNRESPONSIVE:
            yield Problem.plain(ProblemKind.DNS_RECORDS, "Caddy fails the health check for DNS", host)
        elif names := sorted(name for name, domain in status.domains.items() if host in domain.without_certificate):
            yield Problem(ProblemKind.NO_CERTIFICATE, {"domains": join_truncated(names, _MAX_NAMES)}, host)


def describe_records(health: ServicesHealth) -> Iterator[str]:
    """Yield a line for each set of load balancers that domains point to, such as `example.org → lb1, lb2`.

    A further line explains each load balancer that is up again but not published yet.
    """
    hosts = {address: name for name, addresses in balancer_addresses(health).items() for address in addresses}
    by_targets: dict[str, list[str]] = {}
    for name, domain in sorted(health.dns.domains.items()) if health.dns else ():
        if targets := ", ".join(sorted({hosts.get(address, address) for address in domain.addresses})):
            by_targets.setdefault(targets, []).append(name)
    for targets, names in by_targets.items():
        yield sanitize_line(f"{join_truncated(names, _MAX_NAMES)} → {targets}")
    if status := current_status(health):
        for name, addresses in balancer_addresses(health).items():
            if status.balancers.get(name) is BalancerState.RECOVERING and not status.domains_at(addresses):
                yield f"{name} has recovered, and is added if it stays healthy"


def addresses_without(health: ServicesHealth, hosts: Collection[str]) -> set[str]:
    """Return the public addresses of all load balancers except `hosts`."""
    return {ip for name, addresses in balancer_addresses(health).items() if name not in hosts for ip in addresses}


def withdrawal_blocker(health: ServicesHealth, hosts: Collection[str]) -> str:
    """Return why managed records may still send users to `hosts`, or "" if they point only to other load balancers."""
    if (status := current_status(health)) is None:
        return _NO_REPORT
    others = addresses_without(health, hosts)
    for name, domain in sorted(status.domains.items()):
        is_withdrawn = others.issuperset(domain.addresses) if domain.addresses else domain.state.is_ok
        if not is_withdrawn and not domain.state.is_foreign:
            return sanitize_line(f"{name}: {domain.describe_problem(name) or 'no other load balancer can serve it'}")
    return ""
