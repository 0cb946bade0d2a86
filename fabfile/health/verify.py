"""Run the checks of `verify` against a running cluster.

The checks cover Consul, units, drift, logs, certificates, service registration, DNS, and TCP connections between the hosts.
For `verify --history`, this module fetches the events from Consul and the leadership log from each manager.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import decode
from nexus_agents.protocol.routes import RouteTable

from ..common.errors import HostError, NexusError, parsing_host_data
from ..common.formatting import pluralize
from ..common.polling import Attempts
from ..common.scripts import load_shell_script
from ..consul_client.api import Consul, query_first_server
from ..facts.paths import ROUTER_UNIT
from ..ssh.fleet import Fleet, for_each_host
from ..ssh.remote import Remote
from ..workspace.state import StateDirectory
from ..workspace.vault.pki import WARN_DAYS, days_left
from ..workspace.vault.store import Vault
from .dns import describe_records, dns_problems
from .guarantees import GUARANTEES, TRACE_GUARANTEES
from .history import TermLog, Trace, build_trace, parse_actions, parse_term_log
from .log_errors import (
    HARMLESS_PATTERNS,
    QUIET_PERIOD,
    TOKEN_TTL,
    HarmlessPattern,
    LogLine,
    classify_log_lines,
    journal_range,
    parse_log_lines,
    summarize_log_errors,
)
from .model import ClusterHealth
from .primary import fetch_events
from .problems import Problem, ProblemKind
from .public_ports import find_closed_ports, public_targets
from .queries import manager_remotes
from .reachability import Endpoint, describe_unreachable, endpoints_to_probe, passing_endpoints, probe_endpoints
from .routing import check_routing

_REGISTRATION_TIMEOUT = 15.0  # seconds for the test service to appear or disappear
_ERROR_PATTERN = r"\[ERR\]|\[ERROR\]|\[FATAL\]|\"level\":\"(error|fatal|panic)\"|^panic:"


@dataclass(frozen=True, slots=True)
class CheckResult:
    """One line of `inv verify`. `problems` has the failures for `inv doctor` that `inv status` does not report."""

    name: str
    passed: bool
    detail: str
    problems: tuple[Problem, ...] = ()

    def json(self) -> dict[str, object]:
        """Return the stable `--json` representation."""
        return {"name": self.name, "passed": self.passed, "detail": self.detail}


def run_checks(fleet: Fleet, health: ClusterHealth) -> Iterator[CheckResult]:
    """Run all checks in turn. A failed check does not affect the others."""
    yield from run_read_only_checks(fleet, health)
    reachable = [fleet[h.host.name] for h in health.hosts if h.reachable]
    managers = [r for r in reachable if r.host.has_role("manager")]
    name = "a test service registers, passes its check and deregisters"
    yield _run_check(name, lambda: _check_service_registration(managers))


def run_read_only_checks(fleet: Fleet, health: ClusterHealth) -> Iterator[CheckResult]:
    """Run the checks that change nothing. `inv doctor` runs these too."""
    yield _check_servers_alive(health)
    leader = health.consul.leader
    yield CheckResult("the cluster has a leader", leader is not None, leader or "no Raft leader")
    yield _check_units_active(health)
    yield _check_no_drift(health)
    yield _check_agents_connected(health)
    yield _check_no_leftover_faults(health)
    reachable = [fleet[h.host.name] for h in health.hosts if h.reachable]
    managers = [r for r in reachable if r.host.has_role("manager")]
    unreachable = [h.host.name for h in health.hosts if not h.reachable and h.host.has_role("manager")]
    yield _check_api(managers, unreachable)
    yield _check_ports(fleet, health)
    yield _check_routing(fleet, health)
    if health.cluster.dns:
        yield _check_public_dns(health)
    yield _check_logs(fleet, health)
    yield _run_check("the certificates are not about to expire", lambda: _check_certificates(health))


def _run_check(name: str, check: Callable[[], tuple[bool, str]]) -> CheckResult:
    try:
        return CheckResult(name, *check())
    except NexusError as error:
        return CheckResult(name, False, error.first_line)


def _check_servers_alive(health: ClusterHealth) -> CheckResult:
    states = {h.host.name: h.consul for h in health.hosts if h.host.has_role("manager")}
    alive = [name for name, state in states.items() if state == "alive"]
    detail = ", ".join(f"{name} {state}" for name, state in states.items())
    return CheckResult("the servers are alive in the member list", len(alive) == len(states), detail)


def _check_units_active(health: ClusterHealth) -> CheckResult:
    inactive = [f"{h.host.name}: {u} {s}" for h in health.hosts for u, s in h.units.items() if s != "active"]
    count = sum(len(h.units) for h in health.hosts)
    return CheckResult(
        "the units are active", not inactive, ", ".join(inactive) or f"{count} units on {len(health.hosts)} hosts"
    )


def _check_no_drift(health: ClusterHealth) -> CheckResult:
    drifted = [f"{h.host.name}: {line}" for h in health.hosts for line in h.drift]
    detail = ", ".join([*drifted, *_skipped_hosts_note(health)])
    return CheckResult("firewalls and units match the last deploy", not detail, detail or f"on {len(health.hosts)} hosts")


def _check_agents_connected(health: ClusterHealth) -> CheckResult:
    agent_errors = [f"{h.host.name}: {unit} {error}" for h in health.hosts for unit, error in h.agent_errors.items()]
    acl_drift = [f"Consul ACLs: {line}" for line in health.consul.acl_drift]
    conflicts = [f"{name}: Consul cannot update its catalog entry" for name in sorted(health.consul.node_id_conflicts)]
    errors = [*agent_errors, *conflicts, *acl_drift, *_skipped_hosts_note(health)]
    return CheckResult("the agents can read and write Consul", not errors, "; ".join(errors) or "all tokens are accepted")


def _check_no_leftover_faults(health: ClusterHealth) -> CheckResult:
    """Fail only for abandoned faults. A running drill reverts its own fault."""
    faults = [(h.host.name, fault) for h in health.hosts for fault in h.faults]
    abandoned = [f"{name}: {fault.fault} ({fault.undo_status_text})" for name, fault in faults if fault.is_abandoned]
    running = [f"{name}: {fault.fault}, {fault.remaining_text}" for name, fault in faults if not fault.is_abandoned]
    errors = [*([f"{', '.join(abandoned)}; inv chaos.heal"] if abandoned else []), *_skipped_hosts_note(health)]
    detail = "; ".join(errors or running) or f"on {len(health.hosts)} hosts"
    return CheckResult("no drill has left a fault behind", not errors, detail)


def _failed(name: str, kind: ProblemKind, detail: str) -> CheckResult:
    return CheckResult(name, False, detail, (Problem.plain(kind, detail),))


def _check_api(managers: Sequence[Remote], unreachable: Sequence[str]) -> CheckResult:
    name = "the API responds on every manager"
    try:
        for remote in managers:
            Consul(remote).agent.self()
    except NexusError as error:
        values = {"what": error.first_line, "manager": error.host if isinstance(error, HostError) else ""}
        return CheckResult(name, False, error.first_line, (Problem(ProblemKind.API_FAILING, error.first_line, values),))
    return CheckResult(
        name, not unreachable, _describe_unreachable_hosts(unreachable) or ", ".join(r.host.name for r in managers)
    )


def _check_ports(fleet: Fleet, health: ClusterHealth) -> CheckResult:
    """Test connections between hosts. Health checks are local, so they pass even behind a firewall that blocks all."""
    name = "the hosts reach each other's ports"
    try:
        report = check_reachability({h.host.name: fleet[h.host.name] for h in health.hosts if h.reachable}, health)
    except NexusError as error:
        return _failed(name, ProblemKind.PORTS_BLOCKED, error.first_line)
    skipped = _skipped_hosts_note(health)
    if report.passed:
        return CheckResult(name, not skipped, "".join(skipped) or report.detail)
    if report.missing_addresses:
        problem = Problem(
            ProblemKind.ADDRESS_UNKNOWN, report.detail, {"hosts_without_address": ", ".join(report.missing_addresses)}
        )
    else:
        problem = Problem.plain(ProblemKind.PORTS_BLOCKED, report.detail)
    return CheckResult(name, False, "; ".join([*skipped, report.detail]), (problem,))


def _check_public_dns(health: ClusterHealth) -> CheckResult:
    name, services = "the DNS records point to working load balancers", health.consul.services_health
    if services.primary is None:
        return CheckResult(name, False, "they are not updated without a primary")
    closed = find_closed_ports(public_targets(services))
    errors = [problem.line for problem in (*dns_problems(services), *closed)]
    return CheckResult(name, not errors, "; ".join(errors or describe_records(services)) or "no managed domains", closed)


def _check_routing(fleet: Fleet, health: ClusterHealth) -> CheckResult:
    name, network = "service names resolve and connect", health.consul.services_health.network
    if health.consul.leader is None:
        return CheckResult(name, False, "the network table cannot be read without a Raft leader")
    if not any(h.units.get(ROUTER_UNIT) for h in health.hosts if h.reachable):
        skipped = _skipped_hosts_note(health)
        return CheckResult(name, not skipped, "".join(skipped) or "not tested: no host has a router")
    if network.table is None or network.hosts is None:
        return _failed(name, ProblemKind.ROUTING_UNKNOWN, "there is no network table yet: inv deploy --hosts all")
    try:
        problems, summary = check_routing(fleet, [h.host.name for h in health.hosts if h.reachable], network)
    except NexusError as error:
        return _failed(name, ProblemKind.ROUTING_UNKNOWN, error.first_line)
    errors = [*_skipped_hosts_note(health), *(problem.line for problem in problems)]
    return CheckResult(name, not errors, "; ".join(errors) or summary, tuple(problems))


def _skipped_hosts_note(health: ClusterHealth) -> list[str]:
    """Return a list with one message that names the unreachable hosts, or an empty list if there are none."""
    unreachable = [h.host.name for h in health.hosts if not h.reachable]
    return [_describe_unreachable_hosts(unreachable)] if unreachable else []


def _describe_unreachable_hosts(unreachable: Sequence[str]) -> str:
    return f"{', '.join(unreachable)} could not be reached" if unreachable else ""


def _check_logs(fleet: Fleet, health: ClusterHealth) -> CheckResult:
    """Fail if a log has an error that `log_errors` does not consider harmless, or if a log cannot be read."""
    name = "no errors in the units' logs since the deploy"
    try:
        errors, harmless = _logged_errors(fleet, health)
    except NexusError as error:
        return _failed(name, ProblemKind.LOG_ERRORS, error.first_line)
    if errors:
        return _failed(name, ProblemKind.LOG_ERRORS, summarize_log_errors(errors, harmless))
    skipped = _skipped_hosts_note(health)
    return CheckResult(name, not skipped, "".join(skipped) or summarize_log_errors(errors, harmless))


def _logged_errors(fleet: Fleet, health: ClusterHealth) -> tuple[list[tuple[str, LogLine]], list[HarmlessPattern]]:
    """Return the error lines since the last deploy, each with its host, and the harmless ones."""
    verified_at = StateDirectory(health.cluster.state).verified_at()
    age = time.time() - verified_at if verified_at else None
    errors: list[tuple[str, LogLine]] = []
    harmless: list[HarmlessPattern] = []
    for h in (h for h in health.hosts if h.reachable):
        lines = _fetch_error_lines(fleet[h.host.name], h.units, age)
        recent = _fetch_error_lines(fleet[h.host.name], h.units, QUIET_PERIOD) if lines else []
        host_errors, host_harmless = classify_log_lines(
            lines, _lines_after_token_ttl(fleet[h.host.name], h.units, age, lines), recent
        )
        errors += [(h.host.name, line) for line in host_errors]
        harmless += host_harmless
    return errors, harmless


def _lines_after_token_ttl(
    remote: Remote, units: Iterable[str], age: float | None, lines: Sequence[LogLine]
) -> Sequence[LogLine]:
    """Return the lines logged more than `TOKEN_TTL` after the deploy, or all of them if its time is unknown."""
    if age is None or not any(rule.only_after_deploy and rule.matches(line) for rule in HARMLESS_PATTERNS for line in lines):
        return lines
    return _fetch_error_lines(remote, units, age - TOKEN_TTL) if age > TOKEN_TTL else []


def _fetch_error_lines(remote: Remote, units: Iterable[str], age: float | None) -> list[LogLine]:
    """Fetch the error lines of the last `age` seconds, or since boot if None."""
    time_range = journal_range(age)
    unit_options = [argument for unit in units for argument in ("-u", unit)]
    format_options = ["--all", "--output=json", "--output-fields=MESSAGE,UNIT,_SYSTEMD_UNIT"]  # --all includes long messages
    argv = ["journalctl", "-q", "--no-pager", *format_options, *time_range, *unit_options, f"--grep={_ERROR_PATTERN}"]
    return parse_log_lines(remote.run(argv, timeout=30, repeat=True).stdout)


def _check_certificates(health: ClusterHealth) -> tuple[bool, str]:
    secrets = Vault(health.cluster.state).load()
    if secrets is None:
        return False, "secrets.json not found"
    days, name = min((days_left(pair.cert), name) for name, pair in secrets.certs.items())
    return days >= WARN_DAYS, f"{days} days left ({name})" + ("" if days >= WARN_DAYS else ": inv secrets.rotate certs")


def _check_service_registration(managers: Sequence[Remote]) -> tuple[bool, str]:
    """Register and remove a test service. Its TCP check targets Consul's DNS port, which is always listening.

    It runs on a manager, because no token of another host may write the catalog.
    """
    if not managers:
        return False, "all managers are unreachable"
    name = f"nexus-verify-{secrets.token_hex(3)}"
    registrar, manager = Consul(managers[-1]), Consul(managers[0])
    if not manager.status.leader():  # the agent would sync the service later, possibly after its removal
        return False, "there is no Raft leader, so nothing was registered"
    started_at = time.monotonic()
    registration = {"Name": name, "Port": 8600, "Check": {"TCP": "127.0.0.1:8600", "Interval": "1s", "Timeout": "1s"}}
    try:
        registrar.request("PUT", "/v1/agent/service/register", registration)
        passed = any(
            manager.request("GET", f"/v1/health/service/{name}?passing") for _ in Attempts(_REGISTRATION_TIMEOUT, 0.2)
        )
    finally:
        registrar.agent.service.deregister(name)
    removed = any(not manager.request("GET", f"/v1/health/service/{name}") for _ in Attempts(_REGISTRATION_TIMEOUT, 0.2))
    summary = f"on {managers[-1].host.name}, seen from {managers[0].host.name}, took {time.monotonic() - started_at:.1f} s"
    return (
        passed and removed,
        summary if passed and removed else "its check never passed" if not passed else "still listed after its removal",
    )


@dataclass(frozen=True, slots=True)
class PortReport:
    """The result of the port check.

    Attributes:
        passed: Whether every port responded.
        detail: The errors, or a summary if there are none.
        missing_addresses: The managers without a recorded address, if that is the only error.
    """

    passed: bool
    detail: str
    missing_addresses: tuple[str, ...] = ()


def check_reachability(remotes: Mapping[str, Remote], health: ClusterHealth) -> PortReport:
    """Probe over TCP the ports that each host must reach. `remotes` has the hosts that are reachable over SSH, by name."""
    errors: list[str] = []
    instances: list[Endpoint] = []
    addresses = {name: address.cluster for name, address in StateDirectory(health.cluster.state).addresses().items()}
    if unknown := [h.name for h in health.cluster.hosts_with_role("manager") if h.name not in addresses]:
        errors.append(f"the address of {', '.join(unknown)} is unknown: run inv plan to detect it")
    if health.cluster.hosts_with_role("loadbalancer"):
        try:
            managers = [h.name for h in health.cluster.hosts_with_role("manager") if h.name in remotes]
            routed = query_first_server([remotes[name] for name in managers], _routed_services)
            instances = passing_endpoints(health.consul.services_health.network, routed)
        except HostError as error:
            errors.append(f"cannot list the passing instances: {error.first_line}")
    probes = endpoints_to_probe(health, addresses, instances)
    results, probe_errors = for_each_host(
        [remotes[name] for name in probes], lambda r: probe_endpoints(r, probes[r.host.name])
    )
    errors += [probe_error.first_line for probe_error in probe_errors] + describe_unreachable(health, probes, results)
    count = sum(map(len, probes.values()))
    detail = "; ".join(errors) or f"{count} ports probed from {len(probes)} hosts"
    return PortReport(not errors, detail, tuple(unknown) if len(errors) == 1 else ())


def _routed_services(consul: Consul) -> list[str]:
    """Return the services that the load balancers route to or use for forward authentication."""
    _, entry = consul.kv.get(keys.ROUTES, consistency="stale")  # None: nothing was ever published
    routes = decode(RouteTable, entry["Value"]).routes if entry else ()
    auth_services = {route.forward_auth.service for route in routes if route.forward_auth}
    return sorted({route.service for route in routes} | auth_services)


def fetch_trace(fleet: Fleet) -> Trace:
    """Fetch the retained history of the primaries. Unreachable managers are listed in `Trace.missing`.

    Raises:
        HostError: No manager has a Raft leader.
    """
    actions = parse_actions(fetch_events(fleet, forever=False))
    results, errors = for_each_host(manager_remotes(fleet), _fetch_term_log)
    logs = [(host, log, read_at) for host, (log, read_at) in sorted(results.items())]
    return build_trace(actions, logs, [f"{e.host}: cannot fetch its leadership log: {e.short_reason}" for e in errors])


def _fetch_term_log(remote: Remote) -> tuple[TermLog, float]:
    """Return the host's log, and the operator's clock at the midpoint of the request in Unix seconds."""
    started_at = time.time()
    output = remote.run_script(load_shell_script("leadership-terms"), "", timeout=15, repeat=True).stdout
    with parsing_host_data(remote.host.name, "the leadership log"):
        log = parse_term_log(remote.host.name, output.decode("utf-8", "replace"))
    return log, (started_at + time.time()) / 2


def history_checks(trace: Trace) -> list[CheckResult]:
    """Return one result for each of `TRACE_GUARANTEES`. A guarantee fails if the trace lacks the data to check it."""
    epochs = pluralize(len({*(a.epoch for a in trace.actions), *(b.epoch for b in trace.terms)}), "epoch")
    terms = f"{pluralize(len(trace.terms), 'term')} of {pluralize(len({b.host for b in trace.terms}), 'manager')}"
    evidence = {
        "P1": (
            bool(trace.actions),
            [*([pluralize(len(trace.actions), "action")] if trace.actions else []), trace.start_note],
        ),
        "P3": (bool(trace.actions), [epochs]),
        "P5": (bool(trace.terms) and not trace.missing, [terms, *trace.missing, *trace.notes]),
    }
    return [_check_guarantee(trace, guarantee, *evidence[guarantee]) for guarantee in TRACE_GUARANTEES]


def _check_guarantee(trace: Trace, guarantee: str, has_data: bool, details: list[str]) -> CheckResult:
    violations = [violation.text for violation in trace.violations() if violation.guarantee == guarantee]
    name = f"{guarantee}: {GUARANTEES[guarantee].statement}"
    return CheckResult(name, has_data and not violations, "; ".join(violations or filter(None, details)))
