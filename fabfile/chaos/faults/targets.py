"""Resolve a `--target` expression to hosts."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NoReturn

from nexus_agents.protocol import naming

from ...common.errors import InputError
from ...common.formatting import pluralize, quote_value
from ...config.model.cluster import ROLES, Cluster, Host, Role
from ...config.model.network import subnet_of
from ...config.yaml.schema import did_you_mean
from ...health.services import ServicesHealth
from ...session.facts.addresses import HostAddress
from .model import TARGET_FORMS, Fault

_SINGLE_HOST_KINDS = ("one", "primary", "raft-leader")
_GROUP_KINDS = ("minority", "majority", "two", "all")


@dataclass(frozen=True, slots=True)
class Target:
    """A resolved target.

    Attributes:
        hosts: The host names in inventory order. Never empty.
        service: The service whose instance is targeted, if any.
        text: A description of the target and why it was chosen.
        slot: Which of the service's instances on the host is targeted.
    """

    hosts: tuple[str, ...]
    service: str | None
    text: str
    slot: int = 1

    @property
    def instance(self) -> str | None:
        """The name of the target instance, such as `web.2`, if a service is targeted."""
        return None if self.service is None else naming.instance_name(self.service, self.slot)


def resolve_target(
    fault: Fault,
    spec: str,
    cluster: Cluster,
    services_health: ServicesHealth,
    raft_leader: str | None,
    alive: Mapping[str, bool],
    role: Role | None = None,
    stateful: Collection[str] = (),
    ineligible: Collection[str] = (),
) -> Target:
    """Resolve `spec` against the current state of the cluster.

    Args:
        alive: Whether Consul lists each host as alive. Empty if unknown.
        role: The result of `catalog.required_role`.
        stateful: The services that the loss of their current host interrupts.
        ineligible: The services that are never chosen automatically.

    Raises:
        InputError: `spec` does not name a usable target. The error suggests similar names and lists the valid forms.
    """
    role = role or fault.role
    return _TargetResolver(fault, spec, cluster, services_health, raft_leader, alive, role, stateful, ineligible).resolve()


def peer_addresses(
    fault: Fault, host: str, target: Target, cluster: Cluster, addresses: Mapping[str, HostAddress]
) -> tuple[str, ...]:
    """Return the peers that the fault partitions `host`, one of the target hosts, from. May be empty.

    A peer in the mesh is given as its subnet, which includes its instances.
    """
    if fault.peers == "none":
        return ()
    same_side = {host, *(target.hosts if fault.peers == "outside" else ())}
    peers = (addresses[h.name] for h in cluster.hosts if h.name not in same_side and h.name in addresses)
    return tuple(subnet_of(peer.mesh) if peer.mesh else peer.cluster for peer in peers)


def affects_managers(fault: Fault, target: Target, cluster: Cluster) -> bool:
    """Return whether the fault can affect orchestrators or Consul servers, which makes the leadership history relevant."""
    return not fault.targets_instance and any(cluster.host(name).has_role("manager") for name in target.hosts)


@dataclass(frozen=True, slots=True)
class _TargetResolver:
    fault: Fault
    spec: str
    cluster: Cluster
    services_health: ServicesHealth
    raft_leader: str | None
    alive: Mapping[str, bool]
    role: Role | None
    stateful: Collection[str]
    ineligible: Collection[str]

    def resolve(self) -> Target:
        kind, _, rest = self.spec.partition(":")
        if kind == "service" and rest:
            self._require_kind("service")
            return self._resolve_instance(*rest.split("@", 1))
        if kind in _GROUP_KINDS:
            self._require_kind(kind)
            return self._resolve_group(kind, rest or ("worker" if kind == "two" else "manager"))
        if kind == "label":
            self._require_kind(kind)
            return self._resolve_label(rest)
        if self.spec in _SINGLE_HOST_KINDS:
            self._require_kind(self.spec)
            return self._resolve_single()
        if self.spec not in {h.name for h in self.cluster.hosts}:
            self._reject("unknown host or target keyword", self._suggestion())
        self._require_kind("host")
        return self._resolve_host(self.spec)

    def _require_kind(self, kind: str) -> None:
        if kind not in self.fault.target_kinds:
            self._reject(f"is not a valid target for {self.fault.name}")

    def _resolve_single(self) -> Target:
        if self.spec == "one":
            return self._pick_instance() if self.fault.targets_instance else self._pick_host()
        if self.spec == "primary":
            title, name = "primary", self.services_health.primary
        else:
            title, name = "Raft leader", self.raft_leader
        if name is None:
            self._reject(f"there is currently no {title}")
        if name not in {h.name for h in self.cluster.hosts}:
            self._reject(f"the {title} is {quote_value(name)}, which is not in the inventory")
        return self._resolve_host(name, f"the {title}")

    def _resolve_host(self, name: str, title: str = "") -> Target:
        reason = self._ineligible_reason(self.cluster.host(name))
        if reason:
            self._reject(reason)
        if self.fault.targets_instance:
            return self._pick_instance(name)
        return Target((name,), None, f"{name}, {title}" if title else name)

    def _ineligible_reason(self, host: Host) -> str | None:
        """Return why the host cannot be a target, or None if it can."""
        if self.role and not host.has_role(self.role):
            return f"{host.name} is not a {self.role}, which {self.fault.name} requires"
        if self.alive and not self.alive.get(host.name, False):
            return f"{host.name} is already down according to Consul"
        return None

    def _pick_host(self) -> Target:
        """Prefer the busiest worker-only host: its loss is measurable and puts no manager at risk."""
        eligible = [h for h in self.cluster.hosts if self._ineligible_reason(h) is None]
        hosts = self._sort_by_risk(eligible if self.role else [h for h in eligible if h.has_role("worker")] or eligible)
        if not hosts:
            self._reject(f"no {self.role or 'host'} is alive")
        name, roles = hosts[0].name, "+".join(hosts[0].roles)
        return Target((name,), None, f"{name}, {roles}, running {pluralize(self._instances_on(name), 'instance')}")

    def _pick_instance(self, host: str | None = None) -> Target:
        """Pick an instance of the service with the most passing instances, so that the others can cover for it."""
        eligible = (s for s in self.services_health.services if s.name not in self.ineligible)
        services = [s for s in eligible if any(i.passing and host in (None, i.host) for i in s.instances)]
        if not services:
            self._reject(f"no service has a passing instance{f' on {host}' if host else ''}")
        return self._resolve_instance(max(services, key=lambda s: s.passing).name, host)

    def _resolve_instance(self, name: str, host: str | None = None) -> Target:
        services = {s.name: s for s in self.services_health.services}
        if name not in services:
            known = f"services: {', '.join(services) or 'none'}"
            self._reject("service not found", did_you_mean(name, services), choices=known)
        passing = [i.host for i in services[name].instances if i.passing]
        if self.fault.publishes_version:
            return self._pick_publisher(name, len(passing), host)
        eligible = [
            h
            for h in self.cluster.hosts
            if h.name in passing and host in (None, h.name) and self._ineligible_reason(h) is None
        ]
        if not eligible:
            self._reject(
                f"{name} has no passing instance {f'on {host}' if host else 'on an eligible host'}",
                f"it is passing on {', '.join(sorted(set(passing)))}" if passing else "it is not passing on any host",
            )
        with_traffic = [h for h in eligible if h.name in services[name].preferred_hosts]
        chosen = self._sort_by_risk(with_traffic if with_traffic and self.fault.targets_instance else eligible)[0].name
        detail = f"one of {len(passing)} passing instances" if len(passing) > 1 else "its only passing instance"
        slot = min(i.slot for i in services[name].instances if i.passing and i.host == chosen)
        text = f"{naming.instance_name(name, slot)} on {chosen}, {detail}"
        return Target((chosen,), name, text if self.fault.targets_instance else f"{chosen}, where {name} runs", slot)

    def _pick_publisher(self, name: str, passing: int, host: str | None) -> Target:
        """Pick the manager that is least likely to be lost, because the automatic undo runs there."""
        managers = self._sort_by_risk([h for h in self.cluster.hosts if self._ineligible_reason(h) is None])
        if host or not managers:
            self._reject("a version applies to all instances: omit the host" if host else "no manager is alive")
        return Target(
            (managers[0].name,), name, f"{name}, {pluralize(passing, 'instance')}, published by {managers[0].name}"
        )

    def _resolve_group(self, kind: str, role_name: str) -> Target:
        """Pick the hardest subset of managers (with the primary and the Raft leader), or the safest of other roles."""
        role = role_name.removesuffix("s")
        if role not in ROLES:
            self._reject(f"{quote_value(role_name)} is not a role", did_you_mean(role_name, ROLES))
        members = [h for h in self.cluster.hosts if role in h.roles]
        count = {"minority": (len(members) - 1) // 2, "majority": len(members) // 2 + 1, "two": 2, "all": len(members)}[kind]
        if not 1 <= count <= len(members):
            reason = (
                f"there are fewer than two {role}s" if kind == "two" else f"cannot form a {kind} from {len(members)} {role}s"
            )
            self._reject(reason)
        eligible = self._sort_by_risk([h for h in members if self._ineligible_reason(h) is None])
        if len(eligible) < count:
            self._reject(next(filter(None, map(self._ineligible_reason, members))))
        chosen = {h.name for h in (sorted(eligible, key=self._leader_rank) if role == "manager" else eligible)[:count]}
        hosts = tuple(h.name for h in members if h.name in chosen)
        return Target(hosts, None, f"{', '.join(hosts)}: {count} of {len(members)} {role}s")

    def _resolve_label(self, text: str) -> Target:
        """Select all hosts with a label, such as a rack, a site or a machine type."""
        name, _, value = text.partition("=")
        members = [h for h in self.cluster.hosts if value and h.labels.get(name) == value]
        if not members:
            known = sorted({f"{key}={label}" for h in self.cluster.hosts for key, label in h.labels.items()})
            self._reject(
                "no host has that label", did_you_mean(text, known) or f"known labels: {', '.join(known) or 'none'}"
            )
        if reason := next(filter(None, map(self._ineligible_reason, members)), None):
            self._reject(reason)
        hosts = tuple(h.name for h in members)
        return Target(hosts, None, f"{', '.join(hosts)}: all hosts with {text}")

    def _leader_rank(self, host: Host) -> int:
        return 0 if host.name == self.services_health.primary else 1 if host.name == self.raft_leader else 2

    def _sort_by_risk(self, hosts: Sequence[Host]) -> list[Host]:
        """Sort by lowest risk, then by most passing instances, then in inventory order."""
        leaders = (self.services_health.primary, self.raft_leader)

        def risk(host: Host) -> tuple[bool, bool, bool, bool, int]:
            is_leader = host.name in leaders
            stops_stateful = "instances" in self.fault.losses and self._runs_stateful_service(host.name)
            return (
                stops_stateful,
                host.has_role("manager"),
                is_leader,
                host.has_role("loadbalancer"),
                -self._instances_on(host.name),
            )

        return sorted(hosts, key=risk)

    def _runs_stateful_service(self, host: str) -> bool:
        """Return whether the host runs a service that cannot move to another host."""
        return any(i.host == host for s in self.services_health.services if s.name in self.stateful for i in s.instances)

    def _instances_on(self, host: str) -> int:
        return sum(i.passing and i.host == host for s in self.services_health.services for i in s.instances)

    def _suggestion(self) -> str:
        return did_you_mean(self.spec, [*(h.name for h in self.cluster.hosts), *_SINGLE_HOST_KINDS, *_GROUP_KINDS])

    def _reject(self, reason: str | None, suggestion: str = "", choices: str = "") -> NoReturn:
        """Raise InputError. The hint lists `choices`, or by default the eligible hosts."""
        forms = ", ".join(TARGET_FORMS.get(kind, kind) for kind in self.fault.target_kinds)
        if not choices and "host" in self.fault.target_kinds:
            eligible = ", ".join(h.name for h in self.cluster.hosts if self._ineligible_reason(h) is None)
            choices = f"eligible hosts: {eligible}"
        error = f"--target {quote_value(self.spec)}: {reason}" + (f"; {suggestion}" if suggestion else "")
        raise InputError([error], f"valid targets for {self.fault.name}: {forms}" + (f"; {choices}" if choices else ""))
