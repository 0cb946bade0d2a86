"""Print the progress of a deploy: as a summary, step by step, or as JSON."""

from __future__ import annotations

import json
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from threading import Lock

from ..common.formatting import join_truncated
from ..session.console.activity import Activity, print_line
from ..session.console.output import print_message
from ..session.console.verbosity import is_verbose
from .plan.model import DeployPlan
from .views import plan_json, show_plan, show_summary

_MAX_NAMED_HOSTS = 6
_MAX_REPLAYED_STEPS = 20  # a first start has about 15; an upload adds one for each progress report
# Maps the verb of a script's `step VERB ...` line to its phase. The verbs are fixed tokens of apply.sh and clean.sh.
_PHASES = {
    "check": "validating configuration",
    "put": "placing files",
    "drop": "placing files",
    "remove": "removing managed files",
}


def create_progress() -> ConsoleProgress:
    """Return the text display that --verbose selects."""
    return ConsoleProgress() if is_verbose() else SummaryProgress()


class ConsoleProgress:
    """Progress on stderr: one line per host and event, prefixed with the elapsed seconds.

    Lines are never redrawn, so the output stays readable in a log or a pipe.
    """

    def __init__(self) -> None:
        self._started_at = time.monotonic()
        self._lock = Lock()
        self._last: dict[str, str] = {}

    def _print_line(self, text: str) -> None:
        print_message(f"{self.seconds:6.1f}s  {text}")

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._started_at

    def plan(self, plan: DeployPlan, diffs: bool) -> None:
        """Show the plan that is about to be applied."""
        show_plan(plan, diffs)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Enclose the work that reports waves. The block must not prompt or print to stdout."""
        yield

    @contextmanager
    def branch(self) -> Iterator[ConsoleProgress]:
        yield self

    def wave(self, title: str, hosts: Collection[str]) -> None:
        self._print_line(f"{title}: {', '.join(hosts)}")

    def step(self, host: str, text: str) -> None:
        """Print a step. Consecutive steps of the same phase, such as placing files, share one line."""
        if phase := self._phase(host, text):
            self._print_line(f"  {host:<10} {phase}")

    def notice(self, host: str, text: str) -> None:
        self.step(host, text)

    def _phase(self, host: str, text: str) -> str:
        """Return the text to print for a step, or "" if it repeats the host's current phase."""
        phase = _PHASES.get(text.split(" ")[0])
        with self._lock:
            repeated = phase is not None and self._last.get(host) == phase
            self._last[host] = phase or text
        return "" if repeated else phase or text

    def done(self, host: str, text: str) -> None:
        self._print_line(f"  {host:<10} done: {text}")

    def failed(self, host: str, text: str) -> None:
        self._print_line(f"  {host:<10} FAILED: {text}")


@dataclass(slots=True)
class _WaveState:
    """The events since a wave began. `steps` can also have subjects that are not among `hosts`, such as the mesh."""

    title: str = "preparing"
    hosts: tuple[str, ...] = ()
    started_at: float = 0.0
    steps: dict[str, list[str]] = field(default_factory=dict)
    current: dict[str, str] = field(default_factory=dict)  # the latest step of each subject that is still busy
    done: list[str] = field(default_factory=list)
    has_failed: bool = False


class SummaryProgress(ConsoleProgress):
    """Progress on stderr that leaves one line per wave. Steps are shown while they run, and again after a failure."""

    def __init__(self) -> None:
        super().__init__()
        self._wave = _WaveState()
        self._activity: Activity | None = None
        self._branching, self._branches, self._is_abandoned = Lock(), list[SummaryProgress](), False

    def plan(self, plan: DeployPlan, diffs: bool) -> None:
        show_summary(plan, mention_diffs=diffs)

    @contextmanager
    def running(self) -> Iterator[None]:
        with Activity(self._wave.title) as self._activity:
            try:
                yield
            except BaseException:
                for branch in self._branches:  # their threads outlive an interruption, and then lose their connections
                    branch._show_unfinished_wave()
                    branch._is_abandoned = True
                self._show_unfinished_wave()
                raise
            else:
                self._finish_wave()
            finally:
                self._wave = _WaveState()  # the other flow may follow

    @contextmanager
    def branch(self) -> Iterator[ConsoleProgress]:
        with self._branching:
            self.wave("preparing", ())
            self._branches.append(own := SummaryProgress())
        with own.running():
            yield own

    def wave(self, title: str, hosts: Collection[str]) -> None:
        self._finish_wave()
        with self._lock:
            self._last.clear()
            self._wave = _WaveState(title, tuple(hosts), self.seconds, current=dict.fromkeys(hosts, "in progress"))
            self._update_activity()

    def step(self, host: str, text: str) -> None:
        if phase := self._phase(host, text):
            with self._lock:
                wave = self._wave
                if len(wave.done) == len(wave.hosts):  # steps between waves report no end, so each replaces the last
                    wave.current.clear()
                wave.steps.setdefault(host, []).append(phase)
                wave.current[host] = phase
                self._update_activity()

    def notice(self, host: str, text: str) -> None:
        verb, _, path = text.partition(" ")
        print_message(f"! {host}: saved a copy as {path}" if verb == "save" else f"! {host}: {text}")

    def done(self, host: str, text: str) -> None:  # noqa: ARG002  the plan has already shown it
        with self._lock:
            self._wave.current.pop(host, None)
            self._wave.done.append(host)
            self._update_activity()

    def failed(self, host: str, text: str) -> None:
        if self._is_abandoned:
            return
        with self._lock:
            self._wave.current.pop(host, None)
            self._wave.has_failed = True
            self._update_activity()
            steps = self._wave.steps.get(host, [])[-_MAX_REPLAYED_STEPS:]
        print_message("\n".join(f"  {host}  {line}" for line in (*steps, f"FAILED: {text}")))

    def _update_activity(self) -> None:
        wave = self._wave
        state = "verifying" if len(wave.done) == len(wave.hosts) else f"{len(wave.done)} of {len(wave.hosts)} done"
        if self._activity:
            self._activity.update(wave.current, f"{wave.title}, {state}" if wave.hosts else wave.title)

    def _finish_wave(self) -> None:
        wave = self._wave
        if wave.has_failed:
            self._show_unfinished_wave()
        elif wave.hosts and not self._is_abandoned:
            hosts = join_truncated(wave.hosts, _MAX_NAMED_HOSTS)
            print_line(f"{wave.title}: {hosts} ({self.seconds - wave.started_at:.1f} s)", success=True)

    def _show_unfinished_wave(self) -> None:
        with self._lock:
            wave = _WaveState() if self._is_abandoned else self._wave
            if wave.hosts:
                names = f" ({', '.join(wave.done)})" if wave.done else ""
                print_message(f"✗ {wave.title}: {len(wave.done)} of {len(wave.hosts)} done{names}")
            for name, step in wave.current.items():
                print_message(f"  {name}  last step: {step}")


class JsonProgress(ConsoleProgress):
    """Progress on stdout: one JSON object per line.

    Each object has `event` (plan, wave, step, done, failed or end) and the elapsed `seconds`.
    """

    def _emit(self, event: str, **fields: object) -> None:
        line = json.dumps({"event": event, "seconds": round(self.seconds, 1), **fields})
        with self._lock:
            print(line, flush=True)

    def plan(self, plan: DeployPlan, diffs: bool) -> None:  # noqa: ARG002  JSON progress has no diffs
        self._emit("plan", **plan_json(plan, diffs=False))

    def wave(self, title: str, hosts: Collection[str]) -> None:
        self._emit("wave", text=title, hosts=list(hosts))

    def step(self, host: str, text: str) -> None:
        if phase := self._phase(host, text):
            self._emit("step", host=host, text=phase)

    def done(self, host: str, text: str) -> None:
        self._emit("done", host=host, text=text)

    def failed(self, host: str, text: str) -> None:
        self._emit("failed", host=host, text=text)

    def end(self, code: int) -> None:
        """Emit the final event. If the deploy raises an error instead, the final event has `error` in place of `code`."""
        self._emit("end", code=code)
