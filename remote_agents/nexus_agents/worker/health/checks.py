"""Run the health checks of this host's instances.

Each check has its own thread, so a hung instance delays no other. A result belongs to one process: a restarted instance is
not passing until it has been checked again. Checks and results are stored under /run, so that a restarted agent continues
with them, even for a revision that is no longer in its assignments.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from ...common import probes
from ...common.probes import CheckResult, Reach, Target
from ...common.runtime import Event, Thread, now
from ...protocol.codec import try_decode
from ...protocol.reports import Remark
from ...protocol.rollouts import ROUTE_CHECK_TIMEOUT, start_period_of
from ...protocol.spec import CheckKind, HealthCheck, NetworkMode, ServiceSpec
from ..instance_records import InstanceRecords
from ..lifecycle import Unit
from .exec_checks import ProcessCheck, check_container
from .process_check import RETRY_INTERVAL

FIRST_RETRY_DELAY = 0.05  # seconds between the first probes of a new process; it grows with the process's age
RESULT_FILE_INTERVAL = 0.5  # seconds between reads of the result of a command's `exec` check
MAX_ROUTE_RETRY_DELAY = 2.0  # seconds; each error may send an e-mail
NETWORK_FAULT_GRACE = 60.0  # seconds without a reply from any instance, after which one of them may be restarted


@dataclass(frozen=True, slots=True, kw_only=True)
class Check:
    """How one revision of an instance is checked. Without a target or a command, a running process passes."""

    revision: str
    settings: HealthCheck
    target: Target | None = None
    in_container: bool = False
    route: Target | None = None  # see `ServiceSpec.route_check_for`
    route_for: str = ""
    allows_400: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class _SavedCheck:
    check: Check
    pid: int
    passed: bool
    is_proven: bool = False  # it needs no route check anymore


def read_passing(file: Path) -> set[str]:
    """Return the instances that pass their check according to the file of `HealthChecks`, for another process."""
    saved = try_decode(dict[str, _SavedCheck], file.read_bytes()) if file.exists() else None
    return {name for name, check in (saved or {}).items() if check.passed}


def build_check(spec: ServiceSpec, host_address: str) -> Check:
    """Return the check of an instance. `host_address` is the host's mesh address, for instances without their own."""
    settings, port = spec.check, spec.check.port or spec.port
    check = Check(revision=spec.revision, settings=settings, in_container=spec.image is not None)
    if (route := spec.route_check) and spec.route_check_for:
        ports = {mapping.host: mapping.container for mapping in spec.ports} | {spec.port or 0: spec.target_port}
        request = Target(
            address=spec.address or host_address,
            port=(ports.get(route.port) if spec.address else None) or route.port,
            timeout=start_period_of(settings) if spec.route_check_for == spec.revision else ROUTE_CHECK_TIMEOUT,
            path=route.path,
            https=route.port in spec.https_ports,
            host=route.host or None,
            as_visitor=True,
        )
        check = replace(check, route=request, route_for=spec.route_check_for, allows_400=route.allows_400)
    if settings.kind not in (CheckKind.HTTP, CheckKind.TCP) or port is None or spec.network is NetworkMode.NONE:
        return check
    target = Target(
        address=spec.address or host_address,
        port=(settings.port or spec.target_port or port) if spec.address else port,
        timeout=settings.timeout,
        path=settings.path if settings.kind is CheckKind.HTTP else None,
        https=port in spec.https_ports,
        h2c=port in spec.h2c_ports,
        host=spec.check_host,
    )
    return replace(check, target=target)


def next_delay(check: Check, passed: bool, starting_for: float | None) -> float:
    """Return the seconds until the next run. `starting_for` is the process's age, or None once its check has passed."""
    interval = check.settings.interval
    if check.target is not None:
        return interval if starting_for is None else min(interval, max(FIRST_RETRY_DELAY, starting_for / 30))
    if not check.in_container:
        return RESULT_FILE_INTERVAL if starting_for is None else FIRST_RETRY_DELAY
    return interval if passed else RETRY_INTERVAL


def passes_route(status: int, *, allows_400: bool) -> bool:
    """Evaluate a new version's status, which is 0 without a response. A page may move or gain a login."""
    return 0 < status < 500 and (status != 400 or allows_400)


class _Runner:
    """The check of one process, whose `pid` is 0 if the instance is not running. `last` is an earlier check of it.

    Attributes:
        result: None until it is known.
        route_failure: Why the route check has not passed yet. None if it has, or is not required.
        is_unprotected: See `RouteCheck`.
    """

    def __init__(
        self, name: str, check: Check, pid: int, last: _Runner | _SavedCheck | None, on_change: Callable[[], None]
    ) -> None:
        self.check, self.pid = check, pid
        self.result: CheckResult | None = CheckResult(last.passed) if last else None
        if isinstance(last, _Runner):  # without `timed_out`, the primary would take a busy instance for a failed one
            self.result = last.result
        self.seconds: float | None = None  # the duration of the last probe, if it passed
        self.route_statuses: Mapping[str, int] = {}
        self.route_failure: CheckResult | None = None
        self.is_unprotected = False
        if check.route and check.route_for == check.revision and not (last and last.is_proven):
            self.route_failure = CheckResult(False, f"HTTP GET {check.route.url}: no response")
        self._name, self._on_change, self._stopped = name, on_change, Event()
        self._result_file = ProcessCheck(name, check.revision, check.settings)
        self._is_periodic = bool(pid and (check.target or check.settings.kind is CheckKind.EXEC))
        if not self._is_periodic:
            self.result = CheckResult(bool(pid))

    @property
    def passed(self) -> bool:
        return self.result is not None and self.result.passed

    @property
    def is_leader(self) -> bool:
        return self.result is not None and self.result.is_leader

    @property
    def is_proven(self) -> bool:
        return self.passed and self.route_failure is None

    @property
    def may_serve(self) -> bool:
        return self.is_proven or (self.passed and self.is_unprotected)

    @property
    def failure(self) -> CheckResult | None:
        return self.route_failure if self.passed else self.result

    def start(self) -> None:
        if self._is_periodic:
            Thread(target=self._run, name=f"check {self._name}", daemon=True).start()
        if self.pid and self.check.route:  # in its own thread, because a response may take the whole start period
            request = self._await_route if self.check.route_for == self.check.revision else self._report_route
            Thread(target=request, args=(self.check.route,), name=f"route {self._name}", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()

    def _report_route(self, route: Target) -> None:
        self.route_statuses = {self.check.route_for: probes.probe(route).status}
        self._on_change()

    def _await_route(self, route: Target) -> None:
        delay = FIRST_RETRY_DELAY
        while self.route_failure and not self._stopped.wait(delay):
            if self.passed:
                result = probes.probe(route)
                self.route_failure = None if passes_route(result.status, allows_400=self.check.allows_400) else result
                delay = min(4 * delay, MAX_ROUTE_RETRY_DELAY)
                self._on_change()

    def _run(self) -> None:
        started, has_passed = now(), self.passed
        while not self._stopped.is_set():
            before, began = (self.passed, self.is_leader), now()
            self.result = self._check_once() or self.result
            self.seconds = now() - began if self.passed and self.check.target else None
            has_passed |= self.passed
            if (self.passed, self.is_leader) != before:
                self._on_change()
            self._stopped.wait(next_delay(self.check, self.passed, None if has_passed else now() - started))

    def _check_once(self) -> CheckResult | None:
        if self.check.target:
            return probes.probe(self.check.target)
        if self.check.in_container:
            return check_container(self._name, self.check.settings)
        return self._result_file.last_result()


class HealthChecks:
    """The checks of all instances, by instance name. Any thread may read the results.

    Args:
        file: Where the checks are stored. It must outlive the agent but not a reboot.
        host_address: See `build_check`.
        on_change: Called from another thread when a check starts or stops passing, or a member's role changes.
    """

    def __init__(self, file: Path, host_address: str, on_change: Callable[[], None]) -> None:
        self._host_address, self._on_change = host_address, on_change
        self._runners: Mapping[str, _Runner] = {}  # replaced, never modified, because other threads read it
        self._saved = InstanceRecords(file, dict[str, _SavedCheck], "check results")
        self._no_reply_since: float | None = None

    def sync(self, specs: Mapping[str, ServiceSpec], units: Mapping[str, Unit]) -> None:
        """Check the process that each unit runs now, and store the results."""
        before, runners = self._runners, {}
        for name, unit in units.items():
            check, pid = self._check_of(name, specs.get(name), unit), unit.pid if unit.is_running else 0
            last = before.get(name) or self._saved.get(name)
            if isinstance(last, _Runner) and (last.check, last.pid) == (check, pid):
                runners[name] = last
            else:
                is_same_process = last is not None and (last.check.revision, last.pid) == (check.revision, pid)
                runners[name] = _Runner(name, check, pid, last if is_same_process else None, self._on_change)
            if (spec := specs.get(name)) and unit.matches(spec):
                runners[name].is_unprotected = bool(spec.route_check and spec.route_check.is_unprotected)
        self._runners = runners
        for name, runner in before.items():
            if runners.get(name) is not runner:
                runner.stop()
        for name, runner in runners.items():
            if before.get(name) is not runner:
                runner.start()
        self._save()

    def _check_of(self, name: str, spec: ServiceSpec | None, unit: Unit) -> Check:
        if spec is not None and unit.matches(spec):
            return build_check(spec, self._host_address)
        if (saved := self._saved.get(name)) and saved.check.revision == unit.revision:
            return saved.check
        # Its stored check is missing or damaged.
        return Check(revision=unit.revision or "", settings=HealthCheck(kind=CheckKind.TTL))

    def is_passing(self, name: str, revision: str | None) -> bool:
        """Return whether the instance runs this revision and may get traffic."""
        runner = self._runners.get(name)
        return runner is not None and runner.check.revision == revision and runner.may_serve

    def is_leader(self, name: str) -> bool:
        """Return whether the check of a database's member reports that it accepts writes."""
        runner = self._runners.get(name)
        return runner is not None and runner.is_leader

    def awaits_route(self, name: str) -> bool:
        """Return `InstanceReport.awaits_route`."""
        runner = self._runners.get(name)
        return runner is not None and runner.passed and runner.route_failure is not None

    def output(self, name: str) -> str:
        """Return why the instance's check fails, or an empty string."""
        runner = self._runners.get(name)
        return failure.output if runner and (failure := runner.failure) else ""

    def remark(self, name: str) -> Remark | None:
        """Return what the passing check of a database reports."""
        runner = self._runners.get(name)
        return Remark.parse(runner.result.remark) if runner and runner.result else None

    def failed_status(self, name: str) -> int:
        """Return the HTTP status with which the instance's check fails, or 0."""
        runner = self._runners.get(name)
        return failure.status if runner and (failure := runner.failure) else 0

    def route_statuses(self, name: str) -> Mapping[str, int]:
        """Return `InstanceReport.route_statuses`."""
        runner = self._runners.get(name)
        return runner.route_statuses if runner else {}

    def has_timed_out(self, name: str) -> bool:
        """Return whether the instance's check fails by a timeout, as opposed to an error."""
        runner = self._runners.get(name)
        return bool(runner and runner.result and runner.result.timed_out)

    def duration(self, name: str) -> float | None:
        """Return the seconds that the instance's last HTTP or TCP check took, or None unless it passed."""
        runner = self._runners.get(name)
        return runner.seconds if runner else None

    def pending(self) -> set[str]:
        """Return the running instances that have no result yet."""
        return {name for name, runner in self._runners.items() if runner.result is None}

    def behind_network_fault(self, at: float) -> set[str]:
        """Return the instances whose failing check is no reason to kill them. `at` is the monotonic time.

        Their probes could not be sent, or none of several instances on the bridge replies. If that lasts, one instance is
        omitted. If a restart repairs that one, the others are restarted too.
        """
        results = {n: (r.check.target, r.result.reach) for n, r in self._runners.items() if r.check.target and r.result}
        not_sent = {name for name, (_, reach) in results.items() if reach is Reach.NOT_SENT}
        bridged = {
            name: reach
            for name, (target, reach) in results.items()
            if target.address not in (self._host_address, "127.0.0.1")
        }
        if len(bridged) < 2 or Reach.INSTANCE in bridged.values():
            self._no_reply_since = None
            return not_sent
        if self._no_reply_since is None:
            self._no_reply_since = at
        return not_sent | (bridged.keys() - ({min(bridged)} if at - self._no_reply_since >= NETWORK_FAULT_GRACE else set()))

    def _save(self) -> None:
        saved = {
            name: _SavedCheck(check=r.check, pid=r.pid, passed=r.passed, is_proven=r.is_proven)
            for name, r in self._runners.items()
        }
        self._saved.save(saved)
