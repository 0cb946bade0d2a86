"""The data types that define a fault: targets, arguments, detection, recovery, guarantees and gameday order.

The definitions are in `processes`, `databases`, `hosts`, `network`, `resources` and `operator_actions`. The fault script
injects and undoes them on the host, and `chaos.runner` waits and measures.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from ...config.model.cluster import Role
from ..limits import DrillGuarantee

# The forms of `--target`: a host name, `one`, ..., `minority[:ROLE]`, `majority[:ROLE]`, `two[:ROLE]`,
# `all:ROLE`, `label:NAME=VALUE`, `service:NAME[@HOST]`.
type TargetKind = Literal["host", "one", "primary", "raft-leader", "minority", "majority", "two", "all", "label", "service"]
ANY_TARGET: tuple[TargetKind, ...] = (
    "host",
    "one",
    "primary",
    "raft-leader",
    "minority",
    "majority",
    "two",
    "label",
    "service",
)
SINGLE_HOST: tuple[TargetKind, ...] = ("host", "one", "primary", "raft-leader", "service")
# The syntax of each target kind, where it differs from the kind's name.
TARGET_FORMS: Mapping[str, str] = {
    "host": "a host name",
    "minority": "minority[:ROLE]",
    "majority": "majority[:ROLE]",
    "two": "two[:ROLE]",
    "all": "all:ROLE",
    "label": "label:NAME=VALUE",
    "service": "service:NAME[@HOST]",
}
# A host requirement. The fault script checks it before it changes anything.
type Capability = Literal["nft", "netem", "docker", "fallocate", "python3", "clock", "reboot"]
# How a drill detects that the fault took effect:
#   instance_not_passing: the target instance is not reported as passing.
#   member_failed: Consul reports every target host as failed.
#   primary_changed: a newer epoch has a primary.
#   unit_restarted: the unit's main PID changed, or systemd counted another restart.
#   service_waits: the cluster reports why the target service is waiting, as shown in `service.list` and the events.
#   version_reverted: the primary has reverted the target service's new version and removed its instances.
#   none: no detection is required.
type Detection = Literal[
    "instance_not_passing",
    "member_failed",
    "primary_changed",
    "unit_restarted",
    "service_waits",
    "version_reverted",
    "none",
]
# When the cluster counts as recovered. The time is measured from the injection, and detection must come first.
#   steady: the full steady state holds again while the fault is still active.
#   steady_elsewhere: the same without the target hosts. Every service has all its instances, and there is a primary.
#   steady_after: the fault stays for `hold` seconds. The time is measured from the undo until the full steady state.
#   writable: a new leader of the database has acknowledged one of the drill's rows.
type Recovery = Literal["steady", "steady_elsewhere", "steady_after", "writable"]
# What is unavailable during the fault, on its target hosts or for its target service.
type Loss = Literal["instances", "quorum", "balancer", "primary"]
# The hosts that a target host is partitioned from: none, those outside the target, or all others.
type PeerScope = Literal["none", "outside", "others"]
# How the fault is injected:
#   script: the fault script injects it on the host, and a timer there undoes it.
#   wipe: everything that Nexus Ops manages on the host is permanently deleted.
#   commands: the operator commands are the fault.
type Injection = Literal["script", "wipe", "commands"]
# When a special case applies:
#   on_primary: the primary runs on a target host.
#   breaks_quorum: the remaining managers are not a majority.
#   (argument, value): the drill was run with this argument value.
type Condition = Literal["on_primary", "breaks_quorum"] | tuple[str, str]

_INTEGER_PATTERN = re.compile(r"-?(0|[1-9][0-9]{0,8})")


@dataclass(frozen=True, slots=True)
class FaultArgument:
    """A parameter of a fault.

    A valid value is one of `choices`, a non-zero integer from `low` to `high` (in `unit`), or a string that matches
    `pattern`. `pattern_description` describes the pattern in help texts and errors.
    """

    name: str
    default: str
    description: str
    choices: tuple[str, ...] = ()
    low: int | None = None
    high: int | None = None
    unit: str = ""
    pattern: str = ""
    pattern_description: str = ""

    @property
    def expected(self) -> str:
        """A description of the valid values, such as `one of both, in` or `an integer from 1 to 100 (%)`."""
        unit = f" ({self.unit})" if self.unit else ""
        number = [] if self.low is None else [f"a non-zero integer from {self.low} to {self.high}{unit}"]
        if self.low is not None and self.low > 0:
            number = [f"an integer from {self.low} to {self.high}{unit}"]
        choices = [f"one of {', '.join(self.choices)}"] if len(self.choices) > 1 else list(self.choices)
        return " or ".join([*choices, *number, *([self.pattern_description] if self.pattern_description else [])])

    @property
    def value_name(self) -> str:
        """The placeholder for the value in a command's help. A few short choices are spelled out."""
        if self.low is not None:
            return "N"
        if self.pattern:
            return "ADDRESS"
        choices = "|".join(self.choices)
        return choices if len(choices) <= 16 else self.name.upper()

    def accepts(self, value: str) -> bool:
        if value in self.choices or (self.pattern and re.fullmatch(self.pattern, value)):
            return True
        if self.low is None or self.high is None or not _INTEGER_PATTERN.fullmatch(value):
            return False
        return int(value) != 0 and self.low <= int(value) <= self.high


@dataclass(frozen=True, slots=True)
class SpecialCase:
    """A condition under which a fault has a different guarantee, detection and recovery.

    Attributes:
        name: The suffix of the guarantee's key, which is `FAULT-NAME`.
        title: The condition as shown by `inv chaos.list`.
    """

    name: str
    condition: Condition
    title: str
    guarantee: DrillGuarantee
    detection: Detection
    recovery: Recovery


@dataclass(frozen=True, slots=True)
class GamedayRun:
    """One run of a fault in a gameday, with its argument values. An empty `target` selects the fault's default."""

    target: str = ""
    values: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """The definition of a fault.

    Attributes:
        summary: What the fault does, in at most 48 characters for `inv --list`.
        description: What the fault does, in one line for `inv chaos.list`.
        measures: What the drill measures, in one line.
        target_kinds: The accepted forms of `--target`.
        default_target: The target when `--target` is omitted.
        capabilities: What the host must support.
        role: The role that target hosts must have, or None for any.
        role_by_value: Overrides `role`, keyed by the value of the first argument.
        targets_instance: The fault affects one instance of a service, not a whole host.
        targets_leader: The target is the leader of a replicated database.
        containers_only: Only services that run in a container can be targets.
        stops_containers: The fault stops all containers on the host, including unmanaged ones.
        stateful_only: Only services that store data in a volume can be targets.
        publishes_version: The target host is a manager, which publishes a new version of a service.
        unit: The affected systemd unit. `{instance}` and `{ARGUMENT}` are substituted.
        peers: The hosts that a target host is partitioned from.
        power_off_when: The (argument, value) that powers the host off, which is possible only in the lab.
        no_power_switch_hint: The alternative to suggest outside the lab.
        losses: What is unavailable during the fault.
        recovers_in_place: By design, what is lost restarts on the same host: immediately, or after `hold`.
        awaits_restart: The service's `restart_after` is the minimum recovery time, and is added to the guaranteed one.
        checks_dns: Recovery also requires that a lookup on the target succeeds with the instances' resolver.
        checks_connections: The target's services must accept connections at their service addresses throughout.
        no_moves_for: No instance may move, and the drill observes that for at least this many seconds. 0 allows moves.
        commands_before: Like `commands`, but run before the fault.
        commands: Operator commands to run in order while the fault is active. They repair a fault that no script
            undoes. `{hosts}` is the target, and `{file}` a new file. With a `-` prefix, exit code 1 is not a failure.
        ttl: Seconds until the host undoes the fault automatically, or 0 if it never does.
        hold: Seconds that the fault stays active when `recovery` is `steady_after`.
        guarantee: With `detection` and `recovery`, the expectation for an ordinary target. Limits come from the design,
            unless a comment marks them as an estimate.
        special_cases: Expectations for other targets. The last one that applies is used.
        gameday_position: The sort key in a gameday. Gaps leave space for new faults.
        gameday_runs: The drills of this fault in a gameday.
    """

    name: str
    summary: str
    description: str
    measures: str
    target_kinds: tuple[TargetKind, ...]
    default_target: str
    arguments: tuple[FaultArgument, ...] = ()
    capabilities: tuple[Capability, ...] = ()
    role: Role | None = None
    role_by_value: Mapping[str, Role] = field(default_factory=dict)
    targets_instance: bool = False
    targets_leader: bool = False
    containers_only: bool = False
    stops_containers: bool = False
    stateful_only: bool = False
    publishes_version: bool = False
    unit: str | None = None
    peers: PeerScope = "none"
    power_off_when: tuple[str, str] | None = None
    no_power_switch_hint: str = ""
    losses: frozenset[Loss] = frozenset()
    recovers_in_place: bool = False
    awaits_restart: bool = False
    checks_dns: bool = False
    checks_connections: bool = False
    no_moves_for: int = 0
    injected_by: Injection = "script"
    commands_before: tuple[tuple[str, ...], ...] = ()
    commands: tuple[tuple[str, ...], ...] = ()
    ttl: int
    hold: int = 15
    detection: Detection
    recovery: Recovery
    guarantee: DrillGuarantee
    special_cases: tuple[SpecialCase, ...] = ()
    gameday_position: int
    gameday_runs: tuple[GamedayRun, ...] = (GamedayRun(),)

    @property
    def loses_host(self) -> bool:
        """Whether the target hosts are lost in all their roles."""
        return self.losses >= {"instances", "quorum", "balancer"}

    def guarantee_key(self, case: SpecialCase | None = None) -> str:
        """Return the key in the guarantee table, which is also the key under `guarantees:` in hosts.yml."""
        return f"{self.name}-{case.name}" if case else self.name


def steady_after_undo(recover_s: float, failed_requests: int | None = None) -> DrillGuarantee:
    """Return the guarantee for a fault that is held for a while and causes no lasting damage."""
    text = f"services keep running; the cluster is steady within {recover_s:g} s of the undo"
    return DrillGuarantee(text, recover_s, failed_requests=failed_requests)
