"""Run the checks of `verify` against a running cluster.

Some checks only select problems that `status` observes. The others probe Consul's API, ports, service names and logs.
For `verify --history`, this module fetches the events from Consul and the leadership log from each manager.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from threading import Lock

from nexus_agents.protocol import keys
from nexus_agents.protocol.reports import InstanceState, WaitReason
from nexus_agents.protocol.rollouts import RolloutState

from ..common.concurrency import start_in_background
from ..common.errors import HostError, NexusError, parsing_host_data
from ..common.formatting import pluralize
from ..common.polling import Attempts
from ..common.scripts import load_shell_script
from ..session.consul_client.api import Consul
from ..session.consul_client.kv import KvStore
from ..session.context import Session
from ..session.facts.paths import ROUTER_UNIT
from ..session.ssh.fleet import for_each_host
from ..session.ssh.journal import read_journals
from ..session.ssh.remote import Remote
from ..session.workspace.state import StateDirectory
from ..session.workspace.vault.pki import WARN_DAYS, days_left
from ..session.workspace.vault.store import Vault
from .guarantees import GUARANTEES, TRACE_GUARANTEES
from .history import TermLog, Trace, build_trace, parse_actions, parse_term_log
from .log_errors import error_query, summarize_log_errors
from .model import ClusterHealth
from .postgres.status import replicated_databases
from .primary import fetch_events
from .problems import Problem, ProblemKind
from .public_ports import find_closed_ports, public_targets
from .reachability import Endpoint, describe_unreachable, endpoints_to_probe, passing_endpoints, probe_endpoints
from .routing import check_routing
from .services import ServiceHealth

_REGISTRATION_TIMEOUT = 15.0  # seconds for the test service to appear or disappear
# The checks that need no probe, each with the other kinds of problem that fail it or prevent its observation.
_STATUS_CHECKS = {
    ProblemKind.NO_QUORUM: (),
    ProblemKind.MEMBER_DOWN: (ProblemKind.NO_QUORUM,),
    ProblemKind.UNIT_INACTIVE: (ProblemKind.HOST_UNREACHABLE,),
    ProblemKind.DRIFT: (ProblemKind.HOST_UNREACHABLE,),
    ProblemKind.AGENT_FAILING: (
        ProblemKind.ACL_DRIFT,
        ProblemKind.NODE_ID_CONFLICT,
        ProblemKind.HOST_UNREACHABLE,
        ProblemKind.NO_QUORUM,
    ),
    ProblemKind.LEFTOVER_FAULT: (ProblemKind.HOST_UNREACHABLE,),
}
_SERVICE_PROBLEMS = (
    ProblemKind.SERVICE_DOWN,
    ProblemKind.DATABASE_UNUSABLE,
    ProblemKind.SERVICE_WAITING,
    ProblemKind.NO_CAPACITY,
    ProblemKind.VOLUME_LOCKED,
    ProblemKind.HOLD_ABANDONED,
    ProblemKind.INSTANCE,
    ProblemKind.JOB_FAILED,
    ProblemKind.NO_QUORUM,
)
_DATABASE_RISKS = (ProblemKind.STANDBY_MISSING, ProblemKind.DATABASE_VACANCY, ProblemKind.FAILOVER_PAUSED)
_DNS_BLOCKERS = (ProblemKind.NO_CERTIFICATE, ProblemKind.NOT_OWNER, ProblemKind.NO_PRIMARY, ProblemKind.NO_QUORUM)

Probe = Callable[[Session, ClusterHealth], tuple[Sequence[Problem], str]]  # returns the problems, and what it tested


@dataclass(frozen=True, slots=True)
class CheckResult:
    """One line of `inv verify`. `problems` is for `inv doctor`, and omits unreachable hosts.

    A check that passes although it has problems is a warning.
    """

    name: str
    passed: bool
    detail: str
    problems: tuple[Problem, ...] = ()

    @property
    def is_warning(self) -> bool:
        return self.passed and bool(self.problems)

    @property
    def label(self) -> str:
        return "WARN  " if self.is_warning else "PASS  " if self.passed else "FAIL  "

    @property
    def text(self) -> str:
        return self.name + (f": {self.detail}" if self.detail else "")

    @property
    def line(self) -> str:
        return self.label + self.text

    def json(self) -> dict[str, object]:
        """Return the stable `--json` representation."""
        return {"name": self.name, "passed": self.passed, "warning": self.is_warning, "detail": self.detail}


def run_checks(session: Session, health: ClusterHealth) -> Iterator[CheckResult]:
    """Yield the result of each check. A failed check does not affect the others."""
    yield from (_select_problems(health, kind, others) for kind, others in _STATUS_CHECKS.items())
    yield _check_services(health)
    if health.cluster.dns:
        yield _select_problems(health, ProblemKind.DNS_RECORDS, _DNS_BLOCKERS)
    if replicated_databases(health.consul.services_health):
        yield _select_problems(health, ProblemKind.DATABASE_DOWN, _DATABASE_RISKS)
    name, managers = "a test service registers, passes its check and deregisters", _reachable_managers(session, health)
    probes = start_probes(session, health)
    # This one stays in the main thread, so that Ctrl-C still removes the test service.
    registration = _run_check(name, lambda: _check_service_registration(managers))
    yield from (probe.result() for probe in probes)
    yield _run_check("the certificates are not about to expire", lambda: _check_certificates(health))
    yield registration


def start_probes(session: Session, health: ClusterHealth, *, in_turn: bool = False) -> list[Future[CheckResult]]:
    """Start the probes, which change nothing. `inv doctor` runs these too.

    Args:
        in_turn: Run one at a time, because the caller needs most of the ten sessions that sshd allows on a connection.
    """
    turn = Lock() if in_turn else nullcontext()
    unreachable = _unreachable_hosts(health)
    managers = [name for name in unreachable if health.cluster.host(name).has_role("manager")]

    def run(kind: ProblemKind, probe: Probe, skipped: Sequence[str], error_kind: ProblemKind | None = None) -> CheckResult:
        try:
            with turn:
                problems, summary = probe(session, health)
        except NexusError as error:
            problems, summary = [Problem.plain(error_kind or kind, error.first_line)], ""
        return _result(kind, problems, skipped, summary)

    checks: list[Callable[[], CheckResult]] = [
        partial(run, ProblemKind.API_FAILING, _probe_api, managers),
        partial(run, ProblemKind.PORTS_BLOCKED, probe_ports, unreachable),
        partial(run, ProblemKind.SERVICE_UNREACHABLE, _probe_routing, unreachable, ProblemKind.ROUTING_UNKNOWN),
        *([partial(run, ProblemKind.PUBLIC_PORT_CLOSED, _probe_public_ports, ())] if health.cluster.dns else []),
        lambda: replace(run(ProblemKind.LOG_ERRORS, _probe_logs, unreachable), passed=not unreachable),  # lines only warn
    ]
    return [start_in_background(check) for check in checks]


def _select_problems(health: ClusterHealth, kind: ProblemKind, others: Sequence[ProblemKind]) -> CheckResult:
    """Fail if `status` reports a problem of `kind` or of the `others`."""
    problems = [p for p in health.typed_problems if p.kind in (kind, *others) and p.kind is not ProblemKind.HOST_UNREACHABLE]
    return _result(kind, problems, _unreachable_hosts(health) if ProblemKind.HOST_UNREACHABLE in others else ())


def _check_services(health: ClusterHealth) -> CheckResult:
    """Report the problems that `status` finds in services and jobs. Those that are no outage only warn."""
    result = _select_problems(health, ProblemKind.SERVICE_DEGRADED, _SERVICE_PROBLEMS)
    names = {problem.values.get("name") for problem in result.problems}
    affected = (service for service in health.consul.services_health.services if service.name in names)
    has_failure = any(service.job or _has_unplanned_shortage(service) for service in affected)
    return replace(result, passed=not (has_failure or _quorum_problems(health)))


def _has_unplanned_shortage(service: ServiceHealth) -> bool:
    """Return whether it lacks instances, except during a backup, or a rollout in which others keep serving."""
    is_updating = service.rollout is not None and service.rollout.state is RolloutState.UPDATING and service.passing > 0
    missing = [instance for instance in service.instances if not (instance.passing or instance.stuck)]
    replaced = (InstanceState.STARTING, InstanceState.STOPPING, InstanceState.RUNNING) if is_updating else ()
    planned = sum(instance.wait_reason is WaitReason.BACKUP or instance.state in replaced for instance in missing)
    return service.passing + planned < service.expected


def _result(kind: ProblemKind, problems: Sequence[Problem], skipped: Sequence[str], summary: str = "") -> CheckResult:
    """Return the result of the check for `kind`. It also fails if it `skipped` unreachable hosts."""
    errors = [f"{', '.join(skipped)} could not be reached"] if skipped else []
    errors += [problem.line_with_fix for problem in problems]
    return CheckResult(kind.value.description, not errors, "; ".join(errors) or summary, tuple(problems))


def _run_check(name: str, check: Callable[[], tuple[bool, str]]) -> CheckResult:
    try:
        return CheckResult(name, *check())
    except NexusError as error:
        return CheckResult(name, False, error.first_line)


def _unreachable_hosts(health: ClusterHealth) -> list[str]:
    return [h.host.name for h in health.hosts if not h.reachable]


def _reachable_managers(session: Session, health: ClusterHealth) -> list[Remote]:
    return [session[h.host.name] for h in health.hosts if h.reachable and h.host.has_role("manager")]


def _probe_api(session: Session, health: ClusterHealth) -> tuple[list[Problem], str]:
    managers = _reachable_managers(session, health)
    _, errors = for_each_host(managers, lambda remote: Consul(remote).agent.self())
    problems = [Problem(ProblemKind.API_FAILING, {"what": error.first_line, "manager": error.host}) for error in errors]
    return problems, ", ".join(remote.host.name for remote in managers)


def _probe_routing(session: Session, health: ClusterHealth) -> tuple[list[Problem], str]:
    network = health.consul.services_health.network
    if health.consul.leader is None:  # the network table cannot be read
        return _quorum_problems(health), ""
    if not any(h.units.get(ROUTER_UNIT) for h in health.hosts if h.reachable):
        return [], "not tested: no host has a router"
    if network.table is None or network.hosts is None:
        return [Problem.plain(ProblemKind.ROUTING_UNKNOWN, "there is no network table yet: inv deploy --hosts all")], ""
    return check_routing(session, [h.host.name for h in health.hosts if h.reachable], network)


def _probe_public_ports(_session: Session, health: ClusterHealth) -> tuple[Sequence[Problem], str]:
    if health.consul.leader is None:  # the addresses in DNS cannot be read
        return _quorum_problems(health), ""
    targets = list(public_targets(health.consul.services_health))
    return find_closed_ports(targets), f"{len(targets)} ports probed"


def _quorum_problems(health: ClusterHealth) -> list[Problem]:
    return [problem for problem in health.typed_problems if problem.kind is ProblemKind.NO_QUORUM]


def _probe_logs(session: Session, health: ClusterHealth) -> tuple[list[Problem], str]:
    hosts = [h for h in health.hosts if h.reachable]
    deploy_age = time.time() - (StateDirectory(health.cluster.state).verified_at() or 0)
    query = error_query({unit for h in hosts for unit in h.units}, deploy_age)
    journals = read_journals([session[h.host.name] for h in hosts], query)
    texts = [*(error.first_line for error in journals.errors), summarize_log_errors(journals.lines)]
    return [Problem.plain(ProblemKind.LOG_ERRORS, text) for text in texts if text], "none"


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


def probe_ports(session: Session, health: ClusterHealth) -> tuple[list[Problem], str]:
    """Probe over TCP the ports that each reachable host must reach. Return the problems, and what was tested.

    Health checks cannot replace this: they are local, so they pass even behind a firewall that blocks everything.
    """
    problems: list[Problem] = []
    errors: list[str] = []
    instances: list[Endpoint] = []
    addresses = {name: address.cluster for name, address in StateDirectory(health.cluster.state).addresses().items()}
    if unknown := [h.name for h in health.cluster.hosts_with_role("manager") if h.name not in addresses]:
        problems.append(Problem(ProblemKind.ADDRESS_UNKNOWN, {"managers": ", ".join(unknown)}))
    if health.cluster.hosts_with_role("loadbalancer"):
        try:
            routed = session.via(_reachable_managers(session, health)).query(_routed_services)
            instances = passing_endpoints(health.consul.services_health.network, routed)
        except HostError as error:
            errors.append(f"cannot list the passing instances: {error.first_line}")
    probes = endpoints_to_probe(health, addresses, instances)
    results, probe_errors = for_each_host(
        [session[name] for name in probes], lambda r: probe_endpoints(r, probes[r.host.name])
    )
    errors += [probe_error.first_line for probe_error in probe_errors] + describe_unreachable(health, probes, results)
    problems += [Problem.plain(ProblemKind.PORTS_BLOCKED, error) for error in errors]
    return problems, f"{sum(map(len, probes.values()))} ports probed from {len(probes)} hosts"


def _routed_services(consul: Consul) -> list[str]:
    """Return the services that the load balancers route to or use for forward authentication."""
    table = KvStore(consul, stale=True).view(keys.ROUTES).get_strict(keys.ROUTES)  # None: nothing was ever published
    routes = table.routes if table else ()
    auth_services = {route.forward_auth.service for route in routes if route.forward_auth}
    return sorted({route.service for route in routes} | auth_services)


def fetch_trace(session: Session) -> Trace:
    """Fetch the retained history of the primaries. Unreachable managers are listed in `Trace.missing`.

    Raises:
        HostError: No manager has a Raft leader.
    """
    actions = parse_actions(fetch_events(session, forever=False))
    results, errors = for_each_host(session.managers, _fetch_term_log)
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
