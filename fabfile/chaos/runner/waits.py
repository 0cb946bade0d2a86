"""Wait for steady state and recovery, and defer signals during a drill.

The waits only read the prober's observations and never contact a host. Ctrl-C, SIGTERM and SIGHUP set a flag that the
waits check, because a drill must undo its fault before it exits.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from types import FrameType, TracebackType
from typing import Any

from ...common.errors import RefusedError
from ...common.polling import Attempts
from ...common.refusals import Refusal
from ..faults import targets
from ..verdict.record import nearest_rank
from .load import REQUEST_TIMEOUT, LoadGenerator
from .prober import Prober, steady_state_problems
from .state import DrillRun

STEADY_TIMEOUT = 15.0  # seconds to wait for the steady state before the fault
SETTLE_TIMEOUT = 120.0  # seconds to wait for the steady state after the undo
REJOIN_GRACE_PERIOD = 3.0  # seconds for a resumed or rejoined manager to misbehave before the history is read
SPREAD_TIMEOUT = 30.0  # seconds to wait for replicas to spread again; the primary avoids a host that failed repeatedly
LOAD_WARMUP = 2.0  # seconds of load before the fault
POLL_INTERVAL = 0.1  # seconds between checks of the prober's observations
RequestsCallback = Callable[[int, int, float | None], None]  # requests sent, requests failed, median latency in ms
_SIGNAL_DESCRIPTIONS = {
    signal.SIGINT: "interrupted by the operator",
    signal.SIGTERM: "terminated (SIGTERM)",
    signal.SIGHUP: "the terminal was closed",
}


class DeferredSignals:
    """A context manager that counts signals instead of letting them interrupt. For the main thread only.

    Attributes:
        cause: A description of the first signal, or empty if none was received.
    """

    def __init__(self) -> None:
        self.cause, self.count = "", 0
        self._handlers: dict[signal.Signals, Any] = {}

    def __enter__(self) -> DeferredSignals:
        self._handlers = {number: signal.signal(number, self._on_signal) for number in _SIGNAL_DESCRIPTIONS}
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        for number, handler in self._handlers.items():
            signal.signal(number, handler)

    def _on_signal(self, number: int, _: FrameType | None) -> None:
        self.count += 1
        self.cause = self.cause or _SIGNAL_DESCRIPTIONS[signal.Signals(number)]


def await_steady_state(run: DrillRun, interrupts: DeferredSignals) -> None:
    """Wait for the steady state before the fault. Raises RefusedError on a timeout, a signal or a hold."""
    for _ in Attempts(STEADY_TIMEOUT - elapsed_seconds(run), POLL_INTERVAL):
        last = run.observations[-1] if run.observations else None
        problems = steady_state_problems(last, run.cluster) if last else ("no probe has completed yet",)
        command = run.plan.watch_command
        if last and (failed_lookups := run.failed_lookups(last)):
            problems = (*problems, *failed_lookups)
        elif command and last and len(last.watch_output) < len(run.plan.watched_hosts):
            check = "the connection check" if run.plan.connections else f"`{' '.join(command)}`"
            problems = (*problems, f"{check} failed on {run.plan.client_host or 'a target host'}")
        if interrupts.cause:
            raise RefusedError(Refusal.INTERRUPTED, f"{interrupts.cause}; nothing was injected")
        require_not_held(run)
        if not problems:
            return
    hint = "nothing was injected; run inv status for details"
    raise RefusedError(Refusal.CLUSTER_UNHEALTHY, f"the cluster is not steady: {'; '.join(problems)}", hint)


def require_not_held(run: DrillRun) -> None:
    """Raise RefusedError if drills are on hold. The hold may have been set after this drill was planned."""
    latest = next((o for o in reversed(run.observations) if o.complete), None)
    if latest and latest.services_health.drill_hold:
        raise RefusedError(
            Refusal.DRILLS_ON_HOLD, f"{latest.services_health.drill_hold}; nothing was injected", "inv chaos.unhold"
        )


def check_load(run: DrillRun, load: LoadGenerator | None, on_requests: RequestsCallback) -> None:
    """Raise RefusedError unless requests succeed before the fault. Otherwise failures during it would prove nothing."""
    if load is None:
        return
    run.add_event(elapsed_seconds(run), "phase", "load")
    time.sleep(LOAD_WARMUP)
    _report_requests(run, load, on_requests)
    samples, target = list(load.samples), load.target
    if failed := [s for s in samples if not s.ok]:
        raise RefusedError(
            Refusal.REQUESTS_FAILING,
            f"{len(failed)} of {len(samples)} requests to {target.domain} at {target.address} failed "
            f"before the fault: {failed[-1].error}",
            "nothing was injected; fix the service, or run without requests: --no-load",
        )
    if not samples:
        raise RefusedError(
            Refusal.TIMED_OUT,
            f"{target.address} did not respond within {LOAD_WARMUP:.0f} s",
            "nothing was injected; to run without requests: --no-load",
        )


def watch_routes(run: DrillRun, loads: Sequence[LoadGenerator]) -> None:
    """Add the routes that work before the fault to the run. One broken application must not block every host drill."""
    for _ in Attempts(REQUEST_TIMEOUT, POLL_INTERVAL):
        if all(load.samples for load in loads):
            break
    for load in loads:
        if load.samples and not load.failed():
            run.route_samples[load.target] = load.samples
            continue
        load.stop(timeout=0)
        cause = next((sample.error for sample in load.failed()), "no complete response")
        run.add_event(elapsed_seconds(run), "note", f"{load.target.route} is not measured: {cause} before the fault")


def await_recovery_or_timeout(
    run: DrillRun, load: LoadGenerator | None, prober: Prober, on_requests: RequestsCallback, interrupts: DeferredSignals
) -> None:
    """Wait until the cluster recovers, the hold time or the maximum wait elapses, or the drill must abort."""
    for now in _ticks(run, load, on_requests):
        reason = interrupts.cause or prober.error or run.stop_reason(now, list(load.samples) if load else [])
        if reason:
            run.abort_reason = reason
            run.add_event(now, "abort", reason)
            return
        if run.is_undo_due(now):
            run.allow_for_reconnect(now)
            return


def await_steady_state_again(
    run: DrillRun, load: LoadGenerator | None, prober: Prober, on_requests: RequestsCallback, interrupts: DeferredSignals
) -> None:
    """Wait for two consecutive steady observations after the undo. A signal ends the wait, as nothing is left to undo."""
    run.add_event(elapsed_seconds(run), "phase", "steady again")
    started_s, interrupts_before = elapsed_seconds(run), interrupts.count
    affects_managers = targets.affects_managers(run.plan.fault, run.plan.target, run.cluster)
    min_wait = max(run.plan.fault.no_moves_for, REJOIN_GRACE_PERIOD if affects_managers else 0.0)
    for now in _ticks(run, load, on_requests):
        healed_at_s = run.healed_at_s
        after_undo = [
            o for o in run.observations[-2:] if healed_at_s is not None and o.requested_at - run.started_at > healed_at_s
        ]
        steady = len(after_undo) == 2 and not any(run.recovery_blockers(o) for o in after_undo)
        unspread = run.unspread_services(run.observations[-1])
        if steady and not run.unavailable_services(now) and now - started_s > (SPREAD_TIMEOUT if unspread else min_wait):
            if unspread:
                run.add_event(now, "note", f"still on fewer hosts than before the drill: {', '.join(unspread)}")
            return
        timed_out = now - started_s > SETTLE_TIMEOUT
        if healed_at_s is None or prober.error or interrupts.count > interrupts_before or timed_out:
            break
    unavailable = (f"{name} is unavailable" for name in run.unavailable_services(elapsed_seconds(run)))
    problems = (*run.recovery_blockers(run.observations[-1]), *unavailable)
    if run.healed_at_s is not None and problems:
        run.problems.append(f"not steady {elapsed_seconds(run) - started_s:.0f} s after the undo: {'; '.join(problems)}")


def elapsed_seconds(run: DrillRun) -> float:
    """Return the seconds since the drill started."""
    return time.monotonic() - run.started_at


def _ticks(run: DrillRun, load: LoadGenerator | None, on_requests: RequestsCallback) -> Iterator[float]:
    """Yield the drill's elapsed seconds every POLL_INTERVAL, reporting the request counts each time."""
    while True:
        _report_requests(run, load, on_requests)
        yield elapsed_seconds(run)
        time.sleep(POLL_INTERVAL)


def _report_requests(run: DrillRun, load: LoadGenerator | None, on_requests: RequestsCallback) -> None:
    if load or run.route_samples:
        samples = list(chain(load.samples if load else (), *run.route_samples.values()))
        latencies = sorted(s.ms for s in samples if s.ok)
        on_requests(len(samples), len(samples) - len(latencies), nearest_rank(latencies, 50))
