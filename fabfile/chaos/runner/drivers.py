"""Inject and undo faults on hosts, including faults left by an interrupted drill.

`AutoRevertDriver` runs the fault script over SSH, or uses the lab's power switch. `ManualRecoveryDriver` handles faults
that only an operator's commands repair. `revert_leftover_faults` is the last resort: it undoes every fault that the hosts
report.

The script is sent on stdin. For `arm`, which stores a copy on the host, `RECEIVE_SCRIPT` first writes it to a file. The
script exits with 3 after it prints `refused` or `failed`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from ...common.errors import HostError
from ...common.scripts import load_shell_script
from ...operations.hosts.clean import clean_host
from ...session.context import Session
from ...session.facts.model import LeftoverFault, parse_leftover_faults
from ...session.facts.paths import MANAGED_UNITS
from ...session.ssh.fleet import for_each_host
from ...session.ssh.remote import Remote

SCRIPT_STATUSES = ("armed", "injected", "reverted", "present", "absent", "refused", "failed")

# A script that was truncated in transit does nothing, because its last line is missing.
RECEIVE_SCRIPT = """set -eu; umask 077
f=$(mktemp)
trap 'rm -f "$f"' EXIT
trap 'exit 129' HUP INT TERM PIPE
cat >"$f"
sh "$f" "$@"
"""


@dataclass(frozen=True, slots=True)
class ScriptResult:
    """The result line of the fault script.

    Attributes:
        status: One of `SCRIPT_STATUSES`, or `nothing` if the script was interrupted.
        reason: The cause for `refused` and `failed`.
    """

    status: str
    reason: str = ""

    @property
    def is_error(self) -> bool:
        return self.status in ("refused", "failed", "nothing")


def arm_argv(fault_id: str, fault: str, ttl: int, arguments: Sequence[str]) -> list[str]:
    """Return the command that arms a fault.

    Args:
        fault_id: 1 to 32 characters from a-z and 0-9.
        ttl: Seconds until the host undoes the fault.
        arguments: The result of `catalog.script_arguments`.
    """
    return ["sh", "-c", RECEIVE_SCRIPT, "nexus-fault", "", "arm", fault_id, fault, str(ttl), *arguments]


def script_argv(verb: str, *fault_id: str) -> list[str]:
    """Return the command for `inject`, `observe` or `revert`, which take a fault ID, or for `list`, which does not."""
    return ["sh", "-s", "--", "", verb, *fault_id]


def parse_script_result(output: bytes) -> ScriptResult:
    """Parse the last line of the output that starts with a status."""
    for line in reversed(output.decode(errors="replace").splitlines()):
        status, _, reason = line.partition(" ")
        if status in SCRIPT_STATUSES:
            return ScriptResult(status, reason)
    return ScriptResult("nothing", "the fault script printed no result")


def parse_leftovers(output: bytes) -> tuple[LeftoverFault, ...]:
    """Parse the output of the `list` verb."""
    return parse_leftover_faults(output.decode(errors="replace").splitlines())


class PowerSwitch(Protocol):
    """A switch for a host's power. After `arm`, the power is restored even if this process dies."""

    def arm(self, host: str, seconds: int) -> None: ...
    def power_off(self, host: str) -> None: ...
    def power_on(self, host: str) -> None: ...

    def pending_restores(self) -> Mapping[str, float]:
        """Map each host that is powered off or armed to the seconds until its power is restored."""
        ...


class FaultDriver(Protocol):
    """An injector of one fault. `inject` returns a note for the timeline, and `revert` is idempotent."""

    def arm(self, remote: Remote, arguments: Sequence[str]) -> None: ...
    def inject(self, remote: Remote) -> str: ...
    def revert(self, remote: Remote) -> None: ...


class FaultUnsupportedError(HostError):
    """The host reported that it does not support the fault. Nothing was changed."""


def run_fault_script(remote: Remote, argv: Sequence[str], repeat: bool = False) -> ScriptResult:
    """Run the fault script on the host and return its result.

    Args:
        repeat: Whether the script may be run again if the connection is lost while it runs.

    Raises:
        FaultUnsupportedError: The script refused the fault.
        HostError: The script failed.
    """
    process = remote.run(argv, [load_shell_script("fault").encode()], timeout=120, repeat=repeat)
    result = parse_script_result(process.stdout)
    if result.status == "refused":
        hint = "nothing was injected; inv chaos.list shows what each drill requires"
        raise FaultUnsupportedError(remote.host.name, result.reason, hint)
    if result.is_error or process.code != 0:
        reason = result.reason or process.stderr.strip()
        raise HostError(remote.host.name, reason, "run inv chaos.heal to undo leftover faults")
    return result


class AutoRevertDriver:
    """A driver for faults that a timer undoes automatically. `fault_id` names the fault's directory on each host."""

    def __init__(self, fault_id: str, name: str, ttl: int, power: PowerSwitch | None = None) -> None:
        self._id, self._name, self._ttl, self._power = fault_id, name, ttl, power

    def arm(self, remote: Remote, arguments: Sequence[str]) -> None:
        """Start the timer that undoes the fault, regardless of what happens to this process."""
        if self._power:
            self._power.arm(remote.host.name, self._ttl)
            return
        argv = arm_argv(self._id, self._name, self._ttl, arguments)
        if run_fault_script(remote, argv).status != "armed":
            raise HostError(remote.host.name, "arming the undo failed; nothing was injected")

    def inject(self, remote: Remote) -> str:
        """Inject the fault. There is no note for the timeline."""
        if self._power:
            self._power.power_off(remote.host.name)
        else:
            run_fault_script(remote, script_argv("inject", self._id))
        return ""

    def revert(self, remote: Remote) -> None:
        """Undo the fault. Idempotent."""
        if self._power:
            self._power.power_on(remote.host.name)
            remote.reset()
        else:
            run_fault_script(remote, script_argv("revert", self._id), repeat=True)


class ManualRecoveryDriver:
    """A driver for faults that only an operator's commands repair.

    With `wiped_cluster_id`, injection deletes everything that Nexus Ops manages for that cluster, as if the host had been
    reinstalled. Service volumes are preserved. With None, injection does nothing.
    """

    def __init__(self, wiped_cluster_id: str | None) -> None:
        self._wiped_cluster_id = wiped_cluster_id

    def arm(self, remote: Remote, arguments: Sequence[str]) -> None:
        """Do nothing: there is no automatic undo."""

    def inject(self, remote: Remote) -> str:
        """Wipe the host without a graceful leave, and return what could not be removed."""
        if self._wiped_cluster_id is None:
            return ""
        # The exit code is ignored, because systemctl fails if one of the units does not exist.
        remote.run(["systemctl", "kill", "--signal=KILL", *MANAGED_UNITS])
        return "; ".join(clean_host(remote, self._wiped_cluster_id, whole=True).leftovers)

    def revert(self, remote: Remote) -> None:
        """Reset the connection, whose state may be stale."""
        remote.reset()


def revert_leftover_faults(
    session: Session, power: PowerSwitch | None, report: Callable[[str], None]
) -> tuple[list[tuple[str, str]], list[HostError]]:
    """Undo the leftover faults on all hosts.

    Returns:
        (host, fault) for each fault that was undone, and the errors, including one per unreachable host.
    """
    undone: list[tuple[str, str]] = []
    errors: list[HostError] = []
    if power:
        for host in power.pending_restores():
            try:
                power.power_on(host)
                session[host].reset()
                undone.append((host, "stop-host"))
                report(f"{host}: power restored")
            except (HostError, KeyError) as error:
                errors.append(error if isinstance(error, HostError) else HostError(host, "is not in the inventory"))
    leftovers, list_errors = for_each_host(session, _list_leftovers)
    for host, faults in leftovers.items():
        for fault in faults:
            try:
                run_fault_script(session[host], script_argv("revert", fault.id), repeat=True)
                undone.append((host, fault.fault))
                report(f"{host}: {fault.fault} was undone ({fault.undo_status_text})")
            except HostError as error:
                errors.append(error)
    return undone, [*errors, *list_errors]


def _list_leftovers(remote: Remote) -> tuple[LeftoverFault, ...]:
    process = remote.run(script_argv("list"), [load_shell_script("fault").encode()], timeout=60, repeat=True)
    if process.code != 0:
        raise HostError(remote.host.name, f"fault.sh list: {process.stderr.strip()}")
    return parse_leftovers(process.stdout)
