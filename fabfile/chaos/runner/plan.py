"""Plan a drill: its target, guarantee, load and duration."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from nexus_agents.protocol.network import HOST_NAMES, INSTANCE_OCTETS
from nexus_agents.protocol.spec import DEFAULT_RESTART_AFTER
from nexus_agents.protocol.timing import LAN, TimingProfile

from ...common.errors import InputError, RefusedError
from ...common.refusals import Refusal
from ...common.scripts import load_python_script, load_shell_script
from ...config.model.cluster import Cluster
from ...config.model.service import Service, Services
from ...facts.addresses import HostAddress
from ...health.services import ServicesHealth
from ...postgres.model import Member, find_leader
from ..faults import bad_version, blast_radius, catalog, databases, targets
from ..faults.guarantees import GUARANTEES, Expectation, select_expectation
from ..faults.model import Fault
from ..faults.targets import Target
from ..limits import DrillGuarantee
from .load import DEFAULT_RATE, MAX_RATE, LoadTarget

UNDO_MARGIN = 10  # seconds between the end of a drill's wait and the host's automatic undo


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The state of a cluster at one point in time.

    Attributes:
        alive: Whether Consul lists each host as alive.
        consul_version: The Consul version.
        databases: The members of each database. A single server has none.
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
        members: The members of the database to which the drill writes rows, if it does.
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
    members: tuple[Member, ...] = ()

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
            return ("python3", "-I", "-c", f"{load_python_script('check_ports')}main({list(self.connections.values())!r})")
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
    fault: Fault, request: DrillRequest, state: ClusterState, table: Mapping[str, DrillGuarantee] = GUARANTEES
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
        target, members = databases.resolve_leader(request.target, state.databases)
    else:
        target, members = _resolve_target(fault, request.target, values, state), ()
    stopped = blast_radius.stopped_stateful_services(fault, target, state.services, health)
    if stopped and fault.injected_by == "wipe":
        raise RefusedError(
            Refusal.HOST_HAS_VOLUMES,
            f"{', '.join(stopped)}: the data is on {', '.join(target.hosts)} and would be lost to the cluster",
            "choose another target; nothing was injected",
        )
    expectation = select_expectation(fault, target, cluster, health.primary, table, values)
    all_members = [member for own in state.databases.values() for member in own]
    reasons = blast_radius.refusal_reasons(fault, target, cluster, health, state.alive, stopped, all_members)
    if reasons and not request.force:
        raise RefusedError(
            Refusal.OUTAGE_RISK,
            f"{fault.name} on {target.text} would cause an outage: {' '.join(reasons)}",
            "choose another target, or use --force 'REASON' to run it anyway; nothing was injected",
        )
    failovers = tuple(name for name, leader in state.leaders.items() if blast_radius.takes_down(fault, target, leader))
    # A service that is stopped or waits for its database cannot be used to check a limit on failed requests.
    waiting = (s.name for s in state.services if set(s.depends_on) & set(failovers))
    excluded = (*stopped, *waiting) if expectation.guarantee.failed_requests is not None else ()
    load_target, no_load_reason = _select_load_target(target, state, excluded) if request.load else (None, "--no-load")
    if load_target is None:
        expectation = _without_requests(expectation, no_load_reason)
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
        members=members,
    )
    if fault.awaits_restart:
        plan = _with_restart_delay(plan, state.services)
    if fault.checks_connections:
        plan = _with_connections(plan, state)
    return replace(plan, ttl=_resolve_ttl(plan, request.ttl))


def _resolve_target(fault: Fault, spec: str, values: Mapping[str, str], state: ClusterState) -> Target:
    """Resolve `spec`, or the default target if it is empty. Raises like `plan_drill`."""
    ineligible = _ineligible_services(fault, state) | databases.ineligible_services(fault, state.services)
    stateful = blast_radius.stateful_services(state.services)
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


def _with_connections(plan: DrillPlan, state: ClusterState) -> DrillPlan:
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
    guarantee = replace(guarantee, text=f"{guarantee.text} (restart_after: {delay:g} s)", recover_s=limit)
    return replace(plan, expectation=replace(plan.expectation, guarantee=guarantee), restart_after=delay)


def _ineligible_services(fault: Fault, state: ClusterState) -> dict[str, str]:
    """Return the services that the drill must not publish a bad version of, each with the reason."""
    if not fault.publishes_version:
        return {}
    return bad_version.ineligible_services(state.services, state.services_health, state.cluster, state.alive)


def _default_target(fault: Fault, state: ClusterState, ineligible: Mapping[str, str]) -> str:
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


def _without_requests(expectation: Expectation, reason: str) -> Expectation:
    """Remove the limit on failed requests, which cannot be checked without load, and note that in the guarantee."""
    guarantee = expectation.guarantee
    if guarantee.failed_requests is None:
        return expectation
    text = f"{guarantee.text} (requests are not measured: {reason})"
    return replace(expectation, guarantee=replace(guarantee, text=text, failed_requests=None))


def _resolve_ttl(plan: DrillPlan, requested: int | None) -> int:
    """Return a TTL that outlasts the drill's wait, because an early automatic undo would invalidate the measurement."""
    if not plan.fault.ttl:
        if requested is not None:
            raise InputError([f"--ttl {requested}: {plan.fault.name} has no automatic undo"], "nothing was injected")
        return 0
    minimum = (plan.hold or int(plan.expectation.guarantee.recover_s or 0)) + UNDO_MARGIN
    if requested is None:
        return max(plan.fault.ttl, minimum)
    if not minimum <= requested <= catalog.MAX_TTL:
        error = f"--ttl: {requested} is out of range for {plan.fault.name} ({minimum}-{catalog.MAX_TTL} seconds)"
        raise InputError([error], f"omit --ttl to use the default of {max(plan.fault.ttl, minimum)}")
    return requested


def _select_load_target(target: Target, state: ClusterState, excluded: Sequence[str]) -> tuple[LoadTarget | None, str]:
    """Choose where to send requests, or return None and the reason why there is no load.

    Prefers the target service if it is public, then the service with the most passing instances, and never one of
    `excluded`. Prefers a load balancer outside the target.
    """
    balancers = sorted(state.cluster.hosts_with_role("loadbalancer"), key=lambda h: h.name in target.hosts)
    passing = state.passing
    # Restricted routes and maintenance pages do not answer with 200.
    unrestricted = [s for s in state.services if s.route and not s.route.is_restricted and not s.maintenance]
    public = [s for s in unrestricted if s.all_routes[0].probe_host and s.name in passing and s.name not in excluded]
    if not balancers or not public:
        besides = f" besides {', '.join(excluded)}" if excluded else ""
        return None, "no load balancer" if not balancers else f"no passing service{besides} has a domain"
    chosen = max(public, key=lambda s: (s.name == target.service, passing[s.name]))
    address = next((ip for ip in balancers[0].public if ":" not in ip), balancers[0].ssh)  # many operators lack IPv6
    return LoadTarget(address, chosen.all_routes[0].probe_host, chosen.all_routes[0].path, slo=chosen.slo), ""


def _capacity_elsewhere(target: Target, state: ClusterState) -> dict[str, int]:
    elsewhere = [h for h in state.cluster.hosts if h.name not in target.hosts and state.alive.get(h.name, False)]
    return {s.name: sum(s.can_run_on(h) for h in elsewhere) * _instances_per_host(s) for s in state.services}


def _instances_per_host(service: Service) -> int:
    only_one = service.replicas.all or service.is_one_per_host or blast_radius.is_stateful(service)
    return 1 if only_one else len(INSTANCE_OCTETS)
