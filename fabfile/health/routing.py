"""Test on each worker and load balancer that service names resolve and service addresses accept connections.

The probes run in the host's own network namespace, so they do not test the isolation between instances.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from nexus_agents.protocol import calls, naming
from nexus_agents.protocol.applications import DEFAULT_APP, short_name
from nexus_agents.protocol.call_messages import Listeners, RoutingProbe, RoutingTargets
from nexus_agents.protocol.network import DNS_DOMAIN, HOST_NAMES, NetworkTable, application_domain, resolver_address

from ..common.errors import HostError
from ..common.formatting import join_truncated
from ..common.polling import Attempts
from ..session.context import Session
from ..session.facts.paths import ROUTER_UNIT
from ..session.ssh.fleet import for_each_host
from ..session.ssh.host_call import call
from ..session.ssh.remote import Remote
from .network import NetworkHealth
from .problems import Problem, ProblemKind
from .queries import fetch_services_health
from .reachability import Endpoint, probe_endpoints
from .wait import POLL_INTERVAL

CONFIRMATION_TIMEOUT = 5.0  # seconds for the agents to apply a table that has just been written
_MAX_LISTED = 5  # names in one line


def check_routing(session: Session, reachable: Sequence[str], network: NetworkHealth) -> tuple[list[Problem], str]:
    """Probe the hosts that are `reachable` over SSH. Return the problems, and a summary of what was tested.

    Raises:
        HostError: The managers stopped responding.
    """
    version, managers = network.version, [session[name] for name in reachable if session[name].host.has_role("manager")]
    for attempt, _ in enumerate(Attempts(CONFIRMATION_TIMEOUT, POLL_INTERVAL)):
        if attempt:
            network = fetch_services_health(session.via(managers)).network
        if not (behind := [c for c in network.unconfirmed(version) if c.host in reachable and not c.host_down]):
            break
    problems = [
        Problem(ProblemKind.TABLE_UNCONFIRMED, {"agent": c.agent, "unit": f"nexus-{c.agent}.service"}, c.host)
        for c in behind
    ]
    probes, errors = probe_routers([session[name] for name in reachable], network)
    problems += find_probe_problems(network, probes)
    targets = service_targets(network, probes)
    routers = [session[name] for name, probe in probes.items() if targets and not probe.missing_tables]
    results, connect_errors = for_each_host(routers, lambda remote: probe_endpoints(remote, targets))
    for host, reasons in sorted(results.items()):
        if failed := [f"{t.description} at {t.address}:{t.port} ({r})" for t, r in zip(targets, reasons, strict=True) if r]:
            problems.append(Problem(ProblemKind.SERVICE_UNREACHABLE, {"targets": join_truncated(failed, _MAX_LISTED)}, host))
    problems += [Problem.plain(ProblemKind.ROUTING_UNKNOWN, e.short_reason, e.host) for e in (*errors, *connect_errors)]
    names = max((len(probe.answers) for probe in probes.values()), default=0)
    return problems, f"{names} names and {len(targets)} service addresses on {len(probes)} hosts"


def probe_routers(remotes: Sequence[Remote], network: NetworkHealth) -> tuple[dict[str, RoutingProbe], list[HostError]]:
    """Probe those of the hosts that have a router. Return the results by host name, and the errors."""
    if network.table is None or network.hosts is None:
        return {}, []
    table, network_range = network.table, network.hosts.range

    def probe(remote: Remote) -> RoutingProbe:
        host = remote.host.name
        addresses = sorted({e.address for entry in table.services.values() for e in entry.endpoints if e.host == host})
        apps = {name: app for name, (app, _) in expected_answers(table, host).items()}
        return call(remote, calls.CHECK_ROUTING, RoutingTargets(resolver_address(network_range), apps, addresses))

    routers = {name for name, host in table.hosts.items() if host.confirming_agents}
    return for_each_host([remote for remote in remotes if remote.host.name in routers], probe)


def expected_answers(table: NetworkTable, host: str) -> dict[str, tuple[str, str]]:
    """Return (application, address) for each full DNS name on a host. An alias wins over the name of a removed service.

    A named application has DNS servers only on the hosts where it runs.
    """
    local = {DEFAULT_APP} | {s.app for s in table.services.values() if any(e.host == host for e in s.endpoints)}
    entries = {name: entry for name, entry in table.services.items() if entry.app in local}
    names = [(short_name(entry.app, name), entry) for name, entry in entries.items()]
    names += [(alias, entry) for entry in entries.values() for alias in entry.aliases]
    answers = {
        f"{name}.{DNS_DOMAIN if entry.app == DEFAULT_APP else application_domain(entry.app)}": (entry.app, entry.address)
        for name, entry in names
    }
    return answers | {HOST_NAMES[0]: (DEFAULT_APP, table.hosts[host].address)}


def find_probe_problems(network: NetworkHealth, probes: Mapping[str, RoutingProbe]) -> Iterator[Problem]:
    """Yield the first cause on each host, because DNS depends on the rules. Then yield the loopback listeners."""
    if network.table is None:
        return
    for host, probe in sorted(probes.items()):
        expected = expected_answers(network.table, host)
        if probe.missing_tables:
            yield Problem(ProblemKind.RULES_MISSING, {"tables": ", ".join(probe.missing_tables), "unit": ROUTER_UNIT}, host)
        elif probe.dns_error:
            yield _dns_problem(host, f"the DNS server does not respond ({probe.dns_error})")
        elif wrong := [name for name, (_, address) in expected.items() if probe.answers.get(name) != address]:
            yield _dns_problem(host, f"DNS returns no address, or the wrong one, for {join_truncated(wrong, _MAX_LISTED)}")
    yield from find_loopback_listeners(network, probes)


def find_loopback_listeners(network: NetworkHealth, probes: Mapping[str, RoutingProbe]) -> Iterator[Problem]:
    """Yield a problem for each service whose main port is open only on the loopback interface of an instance.

    On the host's network that can be intended, so there it counts only if the instance is not passing.
    """
    for name, entry in sorted(network.table.services.items()) if network.table else ():
        places: dict[int, set[str]] = {}
        for endpoint in entry.endpoints:
            if not endpoint.port or endpoint.draining or (endpoint.host_network and endpoint in network.passing[name]):
                continue
            port = endpoint.target_port(endpoint.port)
            listeners = probes.get(endpoint.host, RoutingProbe()).listeners.get(endpoint.address, Listeners())
            if port in listeners.loopback and port not in listeners.reachable:
                places.setdefault(port, set()).add(naming.instance_place(endpoint.host, naming.slot_of(endpoint.instance)))
        for port, found in places.items():
            values = {"name": name, "places": join_truncated(sorted(found), _MAX_LISTED), "port": str(port)}
            yield Problem(ProblemKind.LOOPBACK_ONLY, values)


def service_targets(network: NetworkHealth, probes: Mapping[str, RoutingProbe]) -> list[Endpoint]:
    """Return the address and main port of each service that has a passing instance.

    A service is skipped if an instance is known not to accept TCP connections there: the port may be for UDP.
    """
    targets = []
    for name, endpoints in sorted(network.passing.items()):
        address, port = network.service_address(name), endpoints[0].port if endpoints else None
        sockets = ((e, probes.get(e.host, RoutingProbe()).listeners.get(e.address)) for e in endpoints)
        if address and port and all(found is None or e.target_port(port) in found.reachable for e, found in sockets):
            targets.append(Endpoint("", address, port, name))
    return targets


def _dns_problem(host: str, what: str) -> Problem:
    return Problem(ProblemKind.DNS_FAILING, {"what": what, "unit": "nexus-dns.service"}, host)
