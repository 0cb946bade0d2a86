"""Track the recent restarts of each instance, and detect crash loops in which the check passes between crashes.

An instance that crashes before it is ready is handled by `instance_steps`, which pauses it. An instance that serves
between its crashes keeps running and is only reported.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from ..shared.atomic_files import write_atomically
from ..shared.notify import log
from .instance_steps import Evaluation, Unit
from .restart_causes import Cause, Kind, read_causes

WINDOW = 900.0  # seconds for which a restart is reported; kv_schema.REPORT documents it
LOOP_CRASHES = 3  # crashes within WINDOW that make a crash loop
# Drills and operators kill an instance a few times within minutes, so other causes must be more frequent to count.
LOOP_RESTARTS = 5
LOOP_GAP = 30.0  # most seconds from one of those restarts to the next
MIN_RECOVERY = 15.0  # seconds without a restart before a crash loop can end
MAX_CAUSES = 3  # distinct causes in a report


@dataclass(frozen=True, slots=True)
class Restart:
    """`at` is in seconds of the monotonic clock. `was_ready`: the process that ended had been reported as running."""

    at: float
    cause: Cause
    was_ready: bool


def is_crash_loop(restarts: Sequence[Restart], now: float) -> bool:
    """Whether these restarts, oldest first and all within WINDOW, are a crash loop that has not ended.

    A loop ends when the instance stays up twice as long as it did between its last restarts. A manual restart resets the
    count, as it does in systemd.
    """
    reset_at = max((r.at for r in restarts if r.cause.kind is Kind.MANUAL), default=float("-inf"))
    counted = [r for r in restarts if r.was_ready and r.at > reset_at]
    crashes = [r.at for r in counted if r.cause.is_crash][-LOOP_CRASHES:]
    latest = [r.at for r in counted[-LOOP_RESTARTS:]]
    if len(crashes) == LOOP_CRASHES and not _has_recovered(crashes, now):
        return True
    # Drills use SIGKILL, so repeated clean exits are a loop at any rate.
    exits = all(r.cause.kind is Kind.CLEAN_EXIT for r in counted[-LOOP_RESTARTS:])
    frequent = len(latest) == LOOP_RESTARTS and (exits or _longest_gap(latest) <= LOOP_GAP)
    return frequent and not _has_recovered(latest, now)


def _has_recovered(times: Sequence[float], now: float) -> bool:
    return now - times[-1] >= max(MIN_RECOVERY, 2 * _longest_gap(times))


def _longest_gap(times: Sequence[float]) -> float:
    return max(times[i] - times[i - 1] for i in range(1, len(times)))


@dataclass(slots=True)
class _Tracked:
    revision: str | None
    counter: int  # systemd's NRestarts at the last update
    pid: int = 0  # 0 while a new process is expected
    ready: bool = False
    killed: bool = False  # by the worker, because its check failed
    restarts: list[Restart] = field(default_factory=list)


class RestartTracker:
    """The recent restarts of the current revision of each instance. Not thread-safe."""

    def __init__(self, file: Path) -> None:
        """`file` must outlive the agent but not a reboot, because it holds times of the monotonic clock."""
        self._file = file
        self._tracked = _load(file)
        self._saved = _serialize(self._tracked)

    def update(self, specs: Mapping[str, Mapping[str, Any]], units: Mapping[str, Unit], now: float) -> None:
        """Record the restarts since the last call. Jobs are ignored."""
        before, self._tracked = self._tracked, {}
        for name, unit in units.items():
            if name in specs and "run" not in specs[name]:
                known = name in before and before[name].revision == unit.revision
                self._tracked[name] = before[name] if known else _Tracked(unit.revision, unit.restarts)
        restarted = {n: specs[n]["image"] is not None for n, t in self._tracked.items() if units[n].restarts > t.counter}
        causes = read_causes(restarted) if restarted else {}
        for name, tracked in self._tracked.items():
            _record(tracked, units[name], causes.get(name, {}), now)

    def observe(self, name: str, evaluation: Evaluation) -> None:
        """Record the worker's own decision about an instance, which explains its next restart."""
        if tracked := self._tracked.get(name):
            verb = evaluation.step.verb if evaluation.step else None
            tracked.ready |= evaluation.state == "running"
            tracked.killed |= verb == "kill"
            if verb in ("start", "pause"):
                tracked.pid, tracked.ready, tracked.killed = 0, False, False

    def save(self) -> None:
        """Write the history if it has changed. After a failure, the next change writes it again."""
        text = _serialize(self._tracked)
        if text != self._saved:
            self._saved = text
            try:
                write_atomically(self._file, text, 0o600)
            except OSError as error:
                log(f"cannot save the restart history: {error}")

    def report(self, name: str, memory_mb: int | None, now: float) -> dict[str, Any] | None:
        """Return `recent_restarts` of kv_schema.REPORT, or None if there are none."""
        restarts = self._tracked[name].restarts if name in self._tracked else []
        if not restarts:
            return None
        causes = dict.fromkeys(restart.cause for restart in reversed(restarts))
        return {
            "count": len(restarts),
            "crashes": sum(restart.was_ready and restart.cause.is_crash for restart in restarts),
            "unplanned": sum(restart.was_ready and restart.cause.kind is not Kind.MANUAL for restart in restarts),
            "causes": "; ".join(cause.describe(memory_mb) for cause in list(causes)[:MAX_CAUSES]),
            "loop": is_crash_loop(restarts, now),
        }


def _record(tracked: _Tracked, unit: Unit, causes: Mapping[int, Cause], now: float) -> None:
    found = [causes.get(number + 1, Cause(Kind.UNKNOWN)) for number in range(tracked.counter, unit.restarts)]
    if found and tracked.killed:
        found[0] = Cause(Kind.FAILED_CHECK)
    if not found and unit.active == "active" and tracked.pid not in (0, unit.pid):
        found = [Cause(Kind.MANUAL)]  # systemd counts only automatic restarts
    for cause in found:
        tracked.restarts.append(Restart(now, cause, tracked.ready))
        tracked.pid, tracked.ready, tracked.killed = 0, False, False
    if unit.active == "active":
        tracked.pid = unit.pid
    tracked.counter = unit.restarts
    tracked.restarts = [restart for restart in tracked.restarts if now - restart.at < WINDOW]


def _serialize(tracked: Mapping[str, _Tracked]) -> str:
    return json.dumps({name: asdict(one) for name, one in tracked.items() if one.restarts}, default=lambda kind: kind.name)


def _load(file: Path) -> dict[str, _Tracked]:
    try:
        saved = json.loads(file.read_text(encoding="utf-8"))
        return {name: _Tracked(**{**one, "restarts": list(map(_restart, one["restarts"]))}) for name, one in saved.items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        log(f"ignoring the restart history in {file}: {error!r}")
        return {}


def _restart(saved: Mapping[str, Any]) -> Restart:
    return Restart(saved["at"], Cause(Kind[saved["cause"]["kind"]], saved["cause"]["number"]), saved["was_ready"])
