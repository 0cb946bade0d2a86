"""Select and order the drills of a gameday."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from ...common.errors import InputError
from ...common.formatting import quote_value
from ...config.yaml.schema import did_you_mean
from .catalog import ALL_FAULTS, GAMEDAY_FAULTS


@dataclass(frozen=True, slots=True)
class ScheduledDrill:
    """One drill of a gameday: a fault name, a target (empty for the default) and argument values."""

    fault: str
    target: str = ""
    values: Mapping[str, str] = field(default_factory=dict)

    @property
    def title(self) -> str:
        """The name shown in progress output, such as `partition on one mode udp`."""
        target = [f"on {self.target}"] if self.target else []
        return " ".join([self.fault, *target, *(f"{name} {value}" for name, value in self.values.items())])


# Ordered from one process to one host to many hosts, so that an early failure helps to explain later ones.
DEFAULT_SCHEDULE = tuple(
    ScheduledDrill(fault.name, run.target, run.values)
    for fault in sorted(GAMEDAY_FAULTS.values(), key=lambda f: f.gameday_position)
    for run in fault.gameday_runs
)


def repeat_per_host(schedule: Sequence[ScheduledDrill], hosts: Sequence[str]) -> tuple[ScheduledDrill, ...]:
    """Repeat each drill that accepts a host as its target on each of `hosts`. Raises InputError if no drill does."""
    eligible = [drill for drill in schedule if "host" in GAMEDAY_FAULTS[drill.fault].target_kinds]
    if not eligible:
        raise InputError(["--each: none of these drills accepts a host as its target"], "inv chaos.list")
    distinct = {(d.fault, tuple(d.values.items())): d for d in eligible}.values()  # merge drills that differ only in target
    return tuple(ScheduledDrill(drill.fault, host, drill.values) for drill in distinct for host in hosts)


def select_drills(only: Sequence[str], skip: Sequence[str], repeat: int) -> tuple[ScheduledDrill, ...]:
    """Return the selected drills in order, repeated for `repeat` rounds.

    Raises:
        InputError: A name is unknown or not allowed in a gameday, no drill is selected, or `repeat` is out of range.
    """
    if manual := [name for name in only if name in ALL_FAULTS.keys() - GAMEDAY_FAULTS.keys()]:
        raise InputError(
            [f"{name} cannot run in a gameday: it needs operator commands to recover" for name in manual],
            f"run it separately: inv chaos.{manual[0]}",
        )
    unknown = [name for name in (*only, *skip) if name not in ALL_FAULTS]
    if unknown:
        suggestions = {name: did_you_mean(name, GAMEDAY_FAULTS) for name in unknown}
        errors = [
            f"unknown fault {quote_value(name)}" + (f"; {suggestions[name]}" if suggestions[name] else "")
            for name in unknown
        ]
        raise InputError(errors, "inv chaos.list")
    selected = [drill for drill in DEFAULT_SCHEDULE if (not only or drill.fault in only) and drill.fault not in skip]
    if not selected:
        raise InputError(["--only and --skip exclude every drill"], "inv chaos.list")
    if not 1 <= repeat <= 100:
        raise InputError([f"--repeat: {repeat} is out of range (1-100)"])
    return tuple(selected * repeat)
