"""Poll the states of the units that may have changed."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from . import systemd
from .lifecycle import Unit

# Seconds between queries of all units. systemd needs several milliseconds for each, so the time grows with their number.
MIN_REFRESH, REFRESH_PER_UNIT, MAX_REFRESH = 5.0, 0.25, 15.0


class UnitSnapshot(NamedTuple):
    """The result of `systemd.list_units`, and the time at which the CPU times were read."""

    units: dict[str, Unit]
    cpu_times: dict[str, int]
    at: float


class UnitPoller:
    """A cache of unit states. A state is reused only while the unit's main process exists, so each read detects an exit."""

    def __init__(self) -> None:
        self._last: UnitSnapshot | None = None
        self._invalid: set[str] = set()

    def invalidate(self, names: Iterable[str]) -> None:
        """Query these instances at the next read, because the agent has changed their units."""
        self._invalid.update(names)

    def read(self, now: float) -> UnitSnapshot:
        """Return the unit states. Raises SystemdError."""
        last = self._last
        if last is None or now - last.at >= min(MAX_REFRESH, max(MIN_REFRESH, REFRESH_PER_UNIT * len(last.units))):
            last = UnitSnapshot(*systemd.list_units(), now)
        elif names := self._invalid | {
            n for n, u in last.units.items() if not (u.is_running and systemd.has_process(u.pid))
        }:
            unchanged = {name: unit for name, unit in last.units.items() if name not in names}
            last = last._replace(units=unchanged | systemd.list_units(sorted(names))[0])
        self._last, self._invalid = last, set()
        return last
