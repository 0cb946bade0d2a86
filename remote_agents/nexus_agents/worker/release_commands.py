"""Start the release commands that are assigned to this host, and report their results.

A release command runs once before a new version of a service starts. The primary assigns it with a run ID and waits for
the result. Each run starts only once, even if its assignment is read again, unless the host went down during the run.
A run is done only when its writes to standby volumes would survive a failover.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from ..common.consul import Consul
from ..common.notify import log
from ..common.runtime import Event, Thread
from ..common.watch import KeyWatch
from ..protocol import keys
from ..protocol.assignments import AssignedRelease, ReleaseAssignment, ReleaseState
from ..protocol.codec import try_from_data
from ..protocol.reports import ReleaseReport
from ..protocol.spec import ServiceSpec
from ..protocol.view import KvView
from . import release_units, systemd
from .barrier_client import find_unsafe_reason, has_barrier
from .images.present import find_present
from .images.pulls import Pull, pull_target
from .lifecycle import Wait
from .release_units import ReleaseRun, one_off_name


@dataclass(frozen=True, slots=True, kw_only=True)
class _UnreadableRelease:
    """An assigned run whose spec cannot be decoded. It cannot start, but must not be stopped if it already has."""

    run_id: str = ""


class ReleaseRunner:
    """The runner of the release commands that are assigned to this host.

    Call `start` once, then `reconcile` from the worker's loop. Only `on_assignments` may run in another thread.

    Args:
        changed: Set when the assignments change.
        start_blocker: Returns what a spec is waiting for, or None if it can start.
    """

    def __init__(
        self,
        consul: Consul,
        host: str,
        changed: Event,
        start_blocker: Callable[[ServiceSpec], Wait | None],
    ) -> None:
        self._consul, self._host, self._changed = consul, host, changed
        self._start_blocker = start_blocker
        self._assignments: Mapping[str, AssignedRelease | _UnreadableRelease] | None = None  # None until Consul responds
        self._finished: dict[str, str] = {}  # service -> last unassigned run ID, which a stale read must not restart
        self._confirmed: dict[str, ReleaseReport] = {}  # service -> the report of its last run that has succeeded
        self.epoch = 0
        self.report: Mapping[str, ReleaseReport] = {}

    def start(self) -> None:
        """Watch the assignments on the Consul leader. A lagging server could return a run that has moved to another host."""
        KeyWatch(self._consul, keys.RELEASE_ASSIGNMENTS.of(self._host), self.on_assignments, stale=False).start()

    def on_assignments(self, values: KvView) -> None:
        """Accept the result of the watch. A missing key means that no release command is assigned."""
        key = keys.RELEASE_ASSIGNMENTS.of(self._host)
        assignment = values.get(key) if key in values else ReleaseAssignment(epoch=0, releases={})
        if assignment is None:
            return
        releases: dict[str, AssignedRelease | _UnreadableRelease] = dict(assignment.releases)
        for entry in assignment.rejected:
            releases[entry.key] = try_from_data(_UnreadableRelease, entry.data) or _UnreadableRelease()
        if releases != self._assignments:
            self.epoch, self._assignments = assignment.epoch, releases
            self._changed.set()

    def reconcile(self, pulls: Mapping[str, Pull]) -> dict[str, Pull]:
        """Start assigned runs, remove unassigned ones, and update `report`.

        Returns:
            The entries of `pulls` that do not belong to a release command.

        Raises:
            SystemdError: systemd is not responding.
        """
        runs, report, pulling = release_units.list_runs(), {}, set[str]()
        for service, release in (self._assignments or {}).items():
            run = runs.get(service)
            if run and run.id == release.run_id and run.state is ReleaseState.DONE and isinstance(release, AssignedRelease):
                report[service] = self._confirm(release.spec, run)
            elif run is not None and run.id == release.run_id:
                reason = (release_units.start_failure_reason(service) or run.reason) if run.not_started else run.reason
                report[service] = ReleaseReport(run_id=run.id, state=run.state, reason=reason)
            elif isinstance(release, _UnreadableRelease):
                reason = "has a spec that the worker cannot read"
                report[service] = ReleaseReport(run_id=release.run_id, state=ReleaseState.WAITING, reason=reason)
            elif self._finished.get(service) != release.run_id:
                state, reason = self._start_run(release, pulls.get(one_off_name(service)))
                report[service] = ReleaseReport(run_id=release.run_id, state=state, reason=reason)
                if state in (ReleaseState.PULLING, ReleaseState.PULL_FAILED, ReleaseState.WAITING):
                    pulling.add(one_off_name(service))
        for service in runs.keys() - self._assignments.keys() if self._assignments is not None else ():
            log(f"the release command of {service} ended: {runs[service].state}")
            self._finished[service] = runs[service].id
            release_units.remove_release(service)
        release_pulls = {name for name in pulls if name.endswith(one_off_name(""))}
        if self._assignments is not None:
            systemd.remove_pulls(sorted(release_pulls - pulling))
        self.report = report
        return {name: pull for name, pull in pulls.items() if name not in release_pulls}

    def _confirm(self, spec: ServiceSpec, run: ReleaseRun) -> ReleaseReport:
        """Return the report of a run that has succeeded. It counts as running while a thread waits for the barrier."""
        if (known := self._confirmed.get(spec.name)) and known.run_id == run.id:
            return known

        def wait() -> None:
            reason = find_unsafe_reason(spec.app, run.started_at)
            if self._confirmed[spec.name].run_id == run.id:
                state = ReleaseState.FAILED if reason else ReleaseState.DONE
                self._confirmed[spec.name] = ReleaseReport(run_id=run.id, state=state, reason=reason)
                self._changed.set()

        must_wait = has_barrier(spec.app)
        report = ReleaseReport(run_id=run.id, state=ReleaseState.RUNNING if must_wait else ReleaseState.DONE)
        self._confirmed[spec.name] = report
        if must_wait:
            Thread(target=wait, daemon=True).start()
        return report

    def _start_run(self, release: AssignedRelease, pull: Pull | None) -> tuple[ReleaseState, str]:
        """Start the run if its image and inputs are ready. Return its state and, if it cannot start, the reason."""
        spec = _with_release_image(release.spec.unassigned())
        image, name = spec.image, spec.name
        if pull is None or pull.awaits_delivery:  # a local image can arrive before the pull's next attempt
            pull = find_present([replace(spec, name=one_off_name(name))]).get(one_off_name(name), pull)
        if image is not None and (pull is None or pull.image != pull_target(spec)):
            systemd.start_pulls([replace(spec, name=one_off_name(name))])
            return ReleaseState.PULLING, ""
        if pull is not None and pull.state == "pulling":
            return ReleaseState.PULLING, ""
        if pull is not None and pull.state == "failed":
            return ReleaseState.PULL_FAILED, f"cannot pull {image}: {pull.reason}"
        if blocker := self._start_blocker(spec):
            return ReleaseState.WAITING, blocker.note
        log(f"starting the release command of {name} for revision {spec.revision}")
        try:
            release_units.start_release(spec, release.run_id, self._host)
        except OSError as error:  # a full disk, for example; the next reconciliation retries
            return ReleaseState.WAITING, str(error)
        return ReleaseState.RUNNING, ""


def _with_release_image(spec: ServiceSpec) -> ServiceSpec:
    """Switch the spec to its `release_image`, if any, and drop the settings that are specific to the service's image."""
    if spec.release_image is None:
        return spec
    options = replace(spec.options, entrypoint=(), group_add=(), read_only=False, stop_signal=None, cap_drop=())
    return replace(spec, image=spec.release_image, image_ids={}, user=None, assets=None, working_dir=None, options=options)
