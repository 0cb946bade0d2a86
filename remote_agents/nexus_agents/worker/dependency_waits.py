"""Delay an instance's start while a dependency is starting on the same host. This module does no I/O.

The primary starts new versions in dependency order. A service and its database still start together in two cases: after a
boot, and after their volumes have moved. A replica that replaces a lost replica, or that has crashed, never waits.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from ..protocol.reports import InstanceState, WaitReason
from ..protocol.rollouts import HEALTHY_DEADLINE
from ..protocol.spec import ServiceSpec
from .lifecycle import Evaluation, Unit, Wait

_FAILING_STATES = (InstanceState.CRASH_LOOP, InstanceState.PULL_FAILED)


class DependencyWaits:
    """A tracker of the instances that wait for a dependency. Times are monotonic seconds.

    Args:
        stored: The instances that were assigned before the agent started. If such an instance has no unit, it is starting
            after a boot.
        routing_time: The seconds from an instance's first passing check until its service's address routes to it.
    """

    def __init__(self, stored: Collection[str], routing_time: float) -> None:
        self._booting, self._routing_time = set(stored), routing_time
        self._starting: set[str] = set()  # services
        self._passed_at: dict[str, float] = {}  # by instance
        self._waiting_since: dict[str, float] = {}  # by instance
        self._first_starts: set[str] = set()  # the instances that may wait

    def update(
        self, specs: Mapping[str, ServiceSpec], units: Mapping[str, Unit], evaluations: Mapping[str, Evaluation], now: float
    ) -> None:
        """Record the assigned instances, their units, and the results of the previous reconciliation."""
        unstarted = {name for name, spec in specs.items() if name not in units and not spec.is_job_run}
        self._booting &= unstarted
        self._first_starts = {name for name in unstarted if name in self._booting or specs[name].pinned_volumes}
        self._waiting_since = {name: since for name, since in self._waiting_since.items() if name in self._first_starts}
        passed = (name for name in specs.keys() - unstarted if name in evaluations and evaluations[name].history.passed)
        self._passed_at = {name: self._passed_at.get(name, now) for name in passed}
        ready = {specs[name].name for name, at in self._passed_at.items() if now - at >= self._routing_time}
        hopeful = (spec for name, spec in specs.items() if name not in evaluations or _may_pass(evaluations[name]))
        self._starting = {spec.name for spec in hopeful if not spec.is_job_run} - ready

    def start_blocker(self, spec: ServiceSpec, now: float) -> Wait | None:
        """Return why an instance that could otherwise start must wait, or None.

        The wait is limited to the instance's `start_period`, or to HEALTHY_DEADLINE if it has none.
        """
        awaited = [name for name in spec.depends_on if name in self._starting]
        if not awaited or spec.instance not in self._first_starts:
            return None
        if now - self._waiting_since.setdefault(spec.instance, now) >= (spec.check.start_period or HEALTHY_DEADLINE):
            return None
        return Wait(WaitReason.DEPENDENCY_STARTING, f"waiting for {', '.join(awaited)} to start on this host")


def _may_pass(evaluation: Evaluation) -> bool:
    return evaluation.state not in _FAILING_STATES
