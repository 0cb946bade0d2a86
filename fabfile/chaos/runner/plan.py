"""Plan a drill: its target, guarantee, load and duration."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from nexus_agents.protocol import calls
from nexus_agents.protocol.call_messages import PortTargets
from nexus_agents.protocol.delivery_health import Gap
from nexus_agents.protocol.network import HOST_NAMES, INSTANCE_OCTETS
from nexus_agents.protocol.shared_paths import has_access_rules
from nexus_agents.protocol.spec import DEFAULT_RESTART_AFTER
from nexus_agents.protocol.timing import LAN, TimingProfile

from ...common.errors import InputError, RefusedError
from ...common.refusals import Refusal
from ...common.scripts import load_shell_script
from ...config.model.cluster import Cluster
from ...config.model.service import Service, Services
from ...config.placement.outages import Cause, Effect, Outage
from ...health.postgres.model import Member, find_leader
from ...health.services import ServicesHealth
from ...session.facts.addresses import HostAddress
from ...session.ssh.host_call import encode_call
from ..faults import bad_version, blast_radius, catalog, postgres, standbys, targets
from ..faults.guarantees import GUARANTEES, Expectation, select_expectation
from ..faults.model import Fault
from ..faults.targets import Target
from ..limits import DrillGuarantee
from .load import DEFAULT_RATE, MAX_RATE, LoadTarget

UNDO_MARGIN = 10  # seconds between the end of a drill's wait and the host's automatic undo
START_ALLOWANCE = 15.0  # seconds for a replacement to start once its database has a leader again; an estimate


@dataclass(frozen=True, slots=True)
class DrillInputs:
    """The state of a cluster at one point in time.

    Attributes:
        alive: Whether Consul lists each host as alive.
        consul_version: The Consul version.
        databases: The members of each database. A single server has none.
        gaps: The artifacts that hosts lack.
    """

    cluster: Cluster
    services_health: ServicesHealth
    raft_leader: str | None
    alive: Mapping[str, bool]
    addresses: Mapping[str, HostAddress]
    services: Services = field(default_factory=Services)
    consul_version: str = ""
    timing: TimingProfile = LAN
    databases: Mapping[str, tuple[Member, ...]] = field(default_factory=dict)
    gaps: tuple[Gap, ...] = ()

    @property
    def leaders(self) -> dict[str, Member]:
        """The leader of each replicated database that has one."""
        return {name: leader for name, members in self.databases.items() if (leader := find_leader(members))}

    @property
    def passing(self) -> dict[str, int]:
        """The number of passing instances of each service that has any."""
        return {s.name: s.passing for s in self.services_health.services if s.passing}


@dataclass(frozen=True, slots=True)
class DrillRequest:
    """The operator's options for a drill.

    Attributes:
        target: The `--target` expression, or empty for the fault's default.
        values: The values of the fault's arguments.
        ttl: Seconds until the automatic undo, or None for the default.
        force: The reason for overriding the blast radius check, or empty.
        load: Whether to send requests.
        rate: Requests per second.
    """

    target: str = ""
    values: Mapping[str, str] = field(default_factory=dict)
    ttl: int | None = None
    force: str = ""
    load: bool = True
    rate: int = DEFAULT_RATE


@dataclass(frozen=True, slots=True)
class DrillPlan:
    """A fully resolved drill.

    Attributes:
        load_target: Where to send requests, or None if no load is generated, as explained by `no_load_reason`.
        capacity_elsewhere: For each service, the number of instances that the hosts outside the target can run.
        refusal_reasons: What the fault takes down. If not empty, `force_reason` explains why the drill runs anyway.
        unmanaged_containers: Containers not managed by Nexus Ops that the drill stops and later restarts.
        stopped_services: Services that are down during the drill, because their data is on the target.
        ineligible_services: Services that are ineligible as a target, each with the reason, such as `db has a ttl check, …`.
        restart_after: Seconds before which the target instance must not be restarted, or 0.
        connections: The service address and port of each service that must keep accepting connections.
        client_host: The host that opens those connections, or None if there are none.
        failovers: The replicated databases that lose their leader.
        databases: The members of each database to which the drill writes rows.
        outage: The prediction, which the drill compares with what happens to `routes` and `databases`.
        failover_s: Seconds for which those may be unavailable without predicted downtime. 0 if they are not measured.
        protects_writes: Whether all standby volumes that are active on the target protect writes. None if there are none.
    """

    fault: Fault
    target: Target
    values: Mapping[str, str]
    expectation: Expectation
    addresses: Mapping[str, HostAddress]
    ttl: int
    load_target: LoadTarget | None = None
    no_load_reason: str = ""
    capacity_elsewhere: Mapping[str, int] = field(default_factory=dict)
    refusal_reasons: tuple[str, ...] = ()
    force_reason: str | None = None
    consul_version: str = ""
    load_rate: int = DEFAULT_RATE
    unmanaged_containers: tuple[str, ...] = ()
    stopped_services: tuple[str, ...] = ()
    ineligible_services: tuple[str, ...] = ()
    restart_after: float = 0.0
    connections: Mapping[str, tuple[str, int]] = field(default_factory=dict)
    client_host: str | None = None
    failovers: tuple[str, ...] = ()
    databases: Mapping[str, tuple[Member, ...]] = field(default_factory=dict)
    outage: Outage = field(default_factory=Outage)
    routes: tuple[LoadTarget, ...] = ()
    failover_s: float = 0.0
    protects_writes: bool | None = None

    def with_guarantee(self, note: str, guarantee: DrillGuarantee) -> DrillPlan:
        """Return the plan with an adjusted guarantee, and append `note` to its text."""
        guarantee = replace(guarantee, text=f"{guarantee.text} ({note})")
        return replace(self, expectation=replace(self.expectation, guarantee=guarantee))

    @property
    def down_services(self) -> tuple[str, ...]:
        """The services that are expected to be down until the undo."""
        predicted = (impact.service for impact in self.outage.impacts if impact.effect is Effect.DOWN)
        return tuple(dict.fromkeys((*self.stopped_services, *predicted)))

    @property
    def hold(self) -> int:
        """Seconds that the fault stays active regardless of observations, or 0 to undo it on recovery or timeout."""
        return self.fault.hold if self.expectation.recovery == "steady_after" else 0

    @property
    def watched_hosts(self) -> tuple[str, ...]:
        """The hosts on which each probe runs `watch_command`."""
        return (self.client_host,) if self.client_host else self.target.hosts

    @property
    def watch_command(self) -> tuple[str, ...]:
        """The command whose output shows the fault's effect. Empty if that is observed in another way."""
        if self.connections:
            # Both attempts must end within the prober's five seconds, or it would not see the failure.
            targets = PortTargets(list(self.connections.values()), retry_timeout=2.0)
            return encode_call(calls.CHECK_PORTS, targets).as_one_command()
        unit = str(catalog.affected_unit(self.fault, self.values, self.target.instance))
        unit_state = ("systemctl", "show", "-p", "MainPID", "-p", "NRestarts", "-p", "ActiveState", unit)
        if self.fault.checks_dns:
            lookup = ("sh", "-c", load_shell_script("lookup"), "lookup", HOST_NAMES[0])
            return ("unshare", "--mount", *lookup, *unit_state)
        if self.expectation.detection == "unit_restarted":
            return unit_state
        return ()

    @property
    def exempt_hosts(self) -> tuple[str, ...]:
        """The hosts that may be unhealthy while the fault is active."""
        return self.target.hosts if self.expectation.recovery == "steady_elsewhere" else ()

    @property
    def cuts_power(self) -> bool:
        """Whether a host is powered off, so that it cannot undo the fault itself."""
        condition = self.fault.power_off_when
        return condition is not None and self.values[condition[0]] == condition[1]


def plan_drill(
    fault: Fault, request: DrillRequest, state: DrillInputs, table: Mapping[str, DrillGuarantee] = GUARANTEES
) -> DrillPlan:
    """Plan a drill for the given cluster state.

    Raises:
        InputError: The target, an argument, the rate or the TTL is invalid.
        RefusedError: No service is eligible, or the blast radius is too large.
    """
    values = catalog.resolve_arguments(fault, request.values)
    cluster, health = state.cluster, state.services_health
    ineligible = _ineligible_services(fault, state)
    if fault.targets_leader:
        target = postgres.resolve_leader(request.target, state.databases)
    else:
        target = _resolve_target(fault, request.target, values, state)
    drops_only_gossip = values.get("mode") == "udp"
    stopped = () if drops_only_gossip else blast_radius.stopped_stateful_services(fault, target, state.services, health)
    can_fail_over = stopped and not fault.targets_instance and not fault.stops_containers
    affected = standbys.find_affected(health.standbys, target.hosts) if can_fail_over else []
    standbys.require_accepted_loss(affected, is_forced=bool(request.force))
    if stopped and fault.injected_by == "wipe":
        raise RefusedError(
            Refusal.HOST_HAS_VOLUMES,
            f"{', '.join(stopped)}: the data is on {', '.join(target.hosts)} and would be lost to the cluster",
            "choose another target; nothing was injected",
        )
    expectation = select_expectation(fault, target, cluster, health.primary, table, values)
    outage = Outage() if drops_only_gossip else blast_radius.predict(fault, target, health.workload, state.gaps)
    reasons = blast_radius.refusal_reasons(fault, target, cluster, health, state.alive, stopped)
    reasons += blast_radius.outage_reasons(outage, state.passing)
    if taken_over := {impact.service for impact in outage.caused_by(Cause.STANDBY)}:
        stopped = tuple(name for name in stopped if name not in taken_over)
        expectation = standbys.expect_takeover(expectation, state.timing)
    if reasons and not request.force:
        raise RefusedError(
            Refusal.OUTAGE_RISK,
            f"{fault.name} on {target.text} would cause an outage: {' '.join(reasons)}",
            "choose another target, or use --force 'REASON' to run it anyway; nothing was injected",
        )
    failovers = tuple(name for name, leader in state.leaders.items() if blast_radius.takes_down(fault, target, leader))
    # The main load checks the limit on failed requests and the objective, so its service must keep serving.
    excluded = sorted({impact.service for impact in outage.impacts if impact.effect >= Effect.FAILOVER})
    if expectation.guarantee.failed_requests is not None:
        excluded = sorted({*excluded, *stopped})
    load_target, no_load_reason = _select_load_target(target, state, excluded) if request.load else (None, "--no-load")
    if not 1 <= request.rate <= MAX_RATE:
        raise InputError(
            [f"--rate: {request.rate} is out of range (1-{MAX_RATE} requests per second)"], "nothing was injected"
        )
    plan = DrillPlan(
        fault,
        target,
        values,
        expectation,
        state.addresses,
        fault.ttl,
        load_target,
        no_load_reason,
        _capacity_elsewhere(target, state),
        reasons,
        request.force or None,
        state.consul_version,
        request.rate,
        stopped_services=stopped,
        ineligible_services=tuple(f"{name} {reason}" for name, reason in ineligible.items()),
        failovers=failovers,
        outage=outage,
        protects_writes=all(standby.protects_writes for standby in affected) if affected else None,
    )
    if fault.loses_host or fault.targets_leader:
        plan = _with_failover_target(_with_outage_probes(plan, state, request.load), table)
    plan = _qualify_request_limit(plan)
    if fault.awaits_restart:
        plan = _with_restart_delay(plan, state.services)
    if fault.checks_connections:
        plan = _with_connections(plan, state)
    return replace(plan, ttl=_resolve_ttl(plan, request.ttl))


def _resolve_target(fault: Fault, spec: str, values: Mapping[str, str], state: DrillInputs) -> Target:
    """Resolve `spec`, or the default target if it is empty. Raises like `plan_drill`."""
    ineligible = _ineligible_services(fault, state) | postgres.ineligible_services(fault, state.services)
    stateful = frozenset(service.name for service in state.services if blast_radius.is_stateful(service))
    target = targets.resolve_target(
        fault,
        spec or _default_target(fault, state, ineligible),
        state.cluster,
        state.services_health,
        raft_leader=state.raft_leader,
        alive=state.alive,
        role=catalog.required_role(fault, values),
        stateful=stateful | {leader.name for leader in state.leaders.values()},
        ineligible=ineligible,
    )
    if target.service in ineligible:
        raise RefusedError(
            Refusal.SERVICE_INELIGIBLE, f"{target.service} {ineligible[target.service]}", "nothing was injected"
        )
    if fault.stateful_only and target.service not in stateful:
        raise RefusedError(
            Refusal.STATEFUL_SERVICE_REQUIRED,
            f"{target.service} stores no data on its host, so it would not wait for it",
            "nothing was injected",
        )
    return target


def _with_outage_probes(plan: DrillPlan, state: DrillInputs, load: bool) -> DrillPlan:
    """Add every route and replicated database. Without load, only a drill that targets a database writes rows."""
    writable = {
        name: members
        for name, members in state.databases.items()
        if load or (plan.fault.targets_leader and name in plan.failovers)
        if any(member.is_ready and member.host not in plan.target.hosts for member in members)
    }
    address = _balancer_address(plan.target, state.cluster) if load else None
    routes = tuple(
        LoadTarget(
            address,
            route.probe_host or address,
            route.path,
            port=443 if route.probe_host else 80,  # the domain `*` is served over plain HTTP
            tls=bool(route.probe_host),
            service=service.name,
            any_path=True,
        )
        for service in state.services
        for route in service.all_routes
        if address and not service.maintenance
        if service.name in state.passing or route.static_only
    )
    if main := plan.load_target:
        main = replace(main, path=_cheapest_path(next(s for s in state.services if s.name == main.service)), any_path=True)
    return replace(plan, databases=writable, routes=routes, load_target=main)


def _cheapest_path(service: Service) -> str:
    """Return the path of the health check if the main route exposes it. An objective applies to the route's own path."""
    path, check = service.all_routes[0].path, service.check
    is_exposed = path == "/" and check.path and check.port is None
    return check.path if is_exposed and not service.slo else path


def _with_failover_target(plan: DrillPlan, table: Mapping[str, DrillGuarantee]) -> DrillPlan:
    """Set the time that a failover may take: that of a database if one loses a member, or else that of a replica."""
    has_election = any(impact.cause is Cause.ELECTION for impact in plan.outage.impacts)
    key = postgres.KILL_DATABASE.name if has_election else "stop-host"
    seconds, guarantee = table[key].recover_s or 0.0, plan.expectation.guarantee
    allowance = seconds - (GUARANTEES[key].recover_s or 0.0) + (START_ALLOWANCE if plan.failovers else 0.0)
    if allowance > 0 and plan.exempt_hosts and guarantee.recover_s:  # a replacement may be waiting for the database
        limit = guarantee.recover_s + allowance
        plan = plan.with_guarantee(f"{limit:g} s with a database failover", replace(guarantee, recover_s=limit))
    if plan.outage.caused_by(Cause.STANDBY):
        seconds = max(seconds, guarantee.recover_s or 0.0)
    return replace(plan, failover_s=seconds)


def _with_connections(plan: DrillPlan, state: DrillInputs) -> DrillPlan:
    """Add the services on the target. Prefers a client outside it, because a host without Consul never changes a route."""
    network, hosts = state.services_health.network, plan.target.hosts
    connections = {
        name: (address, endpoint.port)
        for name, endpoints in network.passing.items()
        for endpoint in endpoints
        if endpoint.host in hosts and endpoint.port and (address := network.service_address(name))
        if not any(service.name == name and service.schedule for service in state.services)
    }
    if not connections:
        return plan
    routers = (*state.cluster.hosts_with_role("worker"), *state.cluster.hosts_with_role("loadbalancer"))
    return replace(plan, connections=connections, client_host=min(routers, key=lambda host: host.name in hosts).name)


def _with_restart_delay(plan: DrillPlan, services: Services) -> DrillPlan:
    """Add the target's `restart_after` to the recovery limit. Raises RefusedError if no fault may last that long."""
    name, guarantee = plan.target.service, plan.expectation.guarantee
    delay = next((s.spec().restart_after for s in services if s.name == name), DEFAULT_RESTART_AFTER)
    limit = delay + (guarantee.recover_s or 0)
    if limit + UNDO_MARGIN > catalog.MAX_TTL:
        raise RefusedError(
            Refusal.SERVICE_INELIGIBLE,
            f"{name} has a restart_after of {delay:g} s, and a fault may last at most {catalog.MAX_TTL} s",
            "choose another target; nothing was injected",
        )
    plan = plan.with_guarantee(f"restart_after: {delay:g} s", replace(guarantee, recover_s=limit))
    return replace(plan, restart_after=delay)


def _ineligible_services(fault: Fault, state: DrillInputs) -> dict[str, str]:
    """Return the services that the drill must not publish a bad version of, each with the reason."""
    if not fault.publishes_version:
        return {}
    return bad_version.ineligible_services(state.services, state.services_health, state.cluster, state.alive)


def _default_target(fault: Fault, state: DrillInputs, ineligible: Mapping[str, str]) -> str:
    """Choose the target when the operator gave none.

    A bad version prefers a service with a domain. A data fault takes the first stateful service, and a container fault
    the containerized service with the most passing instances.
    """
    passing = state.passing
    if fault.publishes_version:
        eligible = [s for s in state.services if s.name in passing and s.name not in ineligible]
        if not eligible:
            reasons = "; ".join(f"{name} {reason}" for name, reason in ineligible.items())
            raise RefusedError(
                Refusal.SERVICE_INELIGIBLE,
                f"no service is eligible for this drill{f': {reasons}' if reasons else ''}",
                "nothing was injected",
            )
        return f"service:{max(eligible, key=lambda s: (s.domain is not None, passing[s.name])).name}"
    if fault.stateful_only:
        stateful = [s.name for s in state.services if blast_radius.is_stateful(s) and s.name in passing]
        if not stateful:
            raise RefusedError(
                Refusal.STATEFUL_SERVICE_REQUIRED, "no passing service stores data in a volume", "nothing was injected"
            )
        return f"service:{stateful[0]}"
    if not fault.containers_only:
        return fault.default_target
    containerized = [s.name for s in state.services if s.image and s.name in passing]
    if not containerized:
        raise RefusedError(Refusal.CONTAINER_REQUIRED, "no service runs in a container", "nothing was injected")
    return f"service:{max(containerized, key=lambda name: passing[name])}"


def _qualify_request_limit(plan: DrillPlan) -> DrillPlan:
    """Note the exceptions to the limit on failed requests, and remove it if it applies to no request."""
    guarantee = plan.expectation.guarantee
    is_exempt = [plan.outage.effect_on(route.service) >= Effect.FAILOVER for route in plan.routes]
    is_checked = plan.load_target is not None or not all(is_exempt)
    if guarantee.failed_requests is None or (is_checked and not any(is_exempt)):
        return plan
    note = "except for predicted outages" if plan.routes else f"requests are not measured: {plan.no_load_reason}"
    limit = guarantee.failed_requests if is_checked else None
    return plan.with_guarantee(note, replace(guarantee, failed_requests=limit))


def _resolve_ttl(plan: DrillPlan, requested: int | None) -> int:
    """Return a TTL that outlasts the drill's wait, because an early automatic undo would invalidate the measurement."""
    if not plan.fault.ttl:
        if requested is not None:
            raise InputError([f"--ttl {requested}: {plan.fault.name} has no automatic undo"], "nothing was injected")
        return 0
    minimum = int(max(plan.hold or plan.expectation.guarantee.recover_s or 0, plan.failover_s)) + UNDO_MARGIN
    if requested is None:
        return max(plan.fault.ttl, minimum)
    if not minimum <= requested <= catalog.MAX_TTL:
        error = f"--ttl: {requested} is out of range for {plan.fault.name} ({minimum}-{catalog.MAX_TTL} seconds)"
        raise InputError([error], f"omit --ttl to use the default of {max(plan.fault.ttl, minimum)}")
    return requested


def _select_load_target(target: Target, state: DrillInputs, excluded: Sequence[str]) -> tuple[LoadTarget | None, str]:
    """Choose where to send requests, or return None and the reason why there is no load.

    Prefers the target service if it is public, then the service with the most passing instances, and never one of
    `excluded`.
    """
    address, passing = _balancer_address(target, state.cluster), state.passing
    routes = [route for service in state.services for route in service.all_routes]
    # Restricted routes and maintenance pages do not answer with 200.
    unrestricted = [s for s in state.services if s.route and not has_access_rules(s.route, routes) and not s.maintenance]
    public = [s for s in unrestricted if s.all_routes[0].probe_host and s.name in passing and s.name not in excluded]
    if not address or not public:
        besides = f" besides {', '.join(excluded)}" if excluded else ""
        return None, "no load balancer" if not address else f"no passing service{besides} has a domain"
    chosen = max(public, key=lambda s: (s.name == target.service, passing[s.name]))
    route = chosen.all_routes[0]
    return LoadTarget(address, route.probe_host, route.path, slo=chosen.slo, service=chosen.name), ""


def _balancer_address(target: Target, cluster: Cluster) -> str | None:
    """Return the address of a load balancer, preferably outside the target. Many operators lack IPv6."""
    host = min(cluster.hosts_with_role("loadbalancer"), key=lambda h: h.name in target.hosts, default=None)
    return next((ip for ip in host.public if ":" not in ip), host.ssh) if host else None


def _capacity_elsewhere(target: Target, state: DrillInputs) -> dict[str, int]:
    elsewhere = [h for h in state.cluster.hosts if h.name not in target.hosts and state.alive.get(h.name, False)]
    return {s.name: sum(s.can_run_on(h) for h in elsewhere) * _instances_per_host(s) for s in state.services}


def _instances_per_host(service: Service) -> int:
    only_one = service.replicas.all or service.is_one_per_host or blast_radius.is_stateful(service)
    return 1 if only_one else len(INSTANCE_OCTETS)
