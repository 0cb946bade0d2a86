"""Apply the plan of one host, and confirm its new firewall rules.

A plan is applied with one SSH command, whose stdin is a tar stream of the payload.

New firewall rules arm a timer on the host that reverts them. The timer is only extended or disarmed over a new SSH login,
because an established connection survives any rules and proves nothing.
"""

from __future__ import annotations

import tarfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event, Thread

from ...common.errors import ApplyError, HostError, NexusError
from ...common.polling import Attempts
from ...common.scripts import load_shell_script
from ...config.model.cluster import Cluster
from ...session.ssh.errors import command_error
from ...session.ssh.execute import CommandLimits
from ...session.ssh.queries import UNIT_START_TIMEOUT
from ...session.ssh.remote import Remote
from ..plan.diff import HostPlan, UnitAction, render_actions

# The longest step without output is the restart of a unit.
APPLY_LIMIT = CommandLimits(idle_timeout=UNIT_START_TIMEOUT, total_timeout=7200)
DISARM_TIMEOUT = 30.0  # seconds; less than the 45 after which apply.sh's timer restores the old rules
EXTEND_INTERVAL = 10.0  # seconds from the start of one login to the next; on a slow host, one login takes 20
_FIREWALL_UNIT = "nexus-firewall.service"
_CHUNK_SIZE = 1 << 17
_FINISH_TIMEOUT = 90  # seconds to wait for the host to finish a change after the connection is lost

# Extracts the payload into a new directory and runs apply.sh there. A truncated payload leaves nothing behind.
_RECEIVE_SCRIPT = """set -eu; umask 077; s=/var/lib/nexus; mkdir -p $s; chmod 0700 $s
find $s -maxdepth 1 -name 'in.*' -mmin +10 -exec rm -rf {} +
d=$(mktemp -d $s/in.XXXXXX)
trap 'rm -rf "$d"' EXIT
trap 'exit 129' HUP INT TERM PIPE
tar -xmf - -C "$d" || {
  rm -rf "$d"
  echo 'failed the payload is incomplete (connection lost or disk full); nothing was changed'
  exit 3
}
trap - EXIT
exec sh "$d/apply.sh" "$d" ''
"""
# A running undo removes the stamp first and still needs its files. `armed` is removed before the timer is stopped, because
# `armed` without a timer indicates a reboot.
_DISARM_SCRIPT = (
    's=/var/lib/nexus; test -e "$s/stamps/nexus-firewall.service" && rm -f "$s/firewall.armed" && '
    "{ systemctl stop nexus-firewall-undo.timer 2>/dev/null; "
    'rm -f "$s/firewall.before" "$s/firewall.ruleset" "$s/firewall-undo.sh"; }'
)
# Restarting the timer resets its 45 seconds. try-restart does not start a timer that has been stopped.
_EXTEND_SCRIPT = "test -e /var/lib/nexus/firewall.undone || systemctl try-restart nexus-firewall-undo.timer"


def apply_plan(remote: Remote, plan: HostPlan, actor: str, on_step: Callable[[str], None]) -> None:
    """Apply a plan on its host.

    Args:
        actor: The operator and command, recorded in the host's history.
        on_step: Called with each step as the host performs it.

    Raises:
        ApplyError: The host did not finish. The error includes the host's log.
    """
    output: list[str] = []

    def on_line(line: str) -> None:
        output.append(line)
        verb, _, rest = line.partition(" ")
        if verb == "step":
            on_step(rest)

    result = remote.run(["sh", "-c", _RECEIVE_SCRIPT], stream_payload(plan, actor), on_line=on_line, limit=APPLY_LIMIT)
    failed = [line[7:] for line in output if line.startswith("failed ")]
    if result.code == 0 and output and output[-1] == f"done {plan.desired.id}":
        return
    log = "\n".join(line[4:] for line in output if line.startswith("log "))
    if failed:
        raise ApplyError(remote.host.name, failed[-1], _failure_hint(remote, output), log or result.stderr.strip())
    if result.code == -1:
        message = f"the connection was lost during the change; {_describe_state_after_disconnect(remote, plan)}"
        raise ApplyError(remote.host.name, message, "deploy again to finish the change", log)
    error = command_error(remote.host, result)
    raise ApplyError(remote.host.name, error.reason, error.hint, log)


def _describe_state_after_disconnect(remote: Remote, plan: HostPlan) -> str:
    """Reconnect, wait for apply.sh to exit, and describe the outcome. Changes nothing on the host."""
    try:
        output = remote.run_script(
            load_shell_script("generation"), "", str(_FINISH_TIMEOUT), timeout=_FINISH_TIMEOUT + 30, repeat=True
        ).stdout
    except HostError as error:
        return f"the host's state is unknown ({error.message})"
    state = dict(line.split(" ", 1) for line in output.decode("utf-8", "replace").splitlines() if " " in line)
    if "running" in state:
        return f"the host is still applying it after {_FINISH_TIMEOUT} s and will continue"
    if "pending" in state:
        return "the host did not finish it and has a mix of old and new files"
    if state.get("current") == plan.desired.id:
        return "the host finished it and has the new generation"
    return "nothing was changed: the host still has the previous generation"


def _failure_hint(remote: Remote, output: list[str]) -> str:
    if any(line.startswith("step put") or line.startswith("step drop") for line in output):
        return f"fix the cause and deploy again, or roll back: inv host.rollback --hosts {remote.host.name}"
    return "fix the cause and deploy again"


def stream_payload(plan: HostPlan, actor: str) -> Iterator[bytes]:
    """Yield the payload as chunks of a tar stream. The action list comes last, and its final line marks completeness."""
    for file in plan.missing_blobs():
        if file.content is not None:
            yield from _tar_member(f"blobs/{file.sha256}", file.content)
        elif file.compressed_path:
            yield from _tar_member_from_file(f"blobs/{file.sha256}.gz", file.compressed_path)
    yield from _tar_member("firewall-undo.sh", load_shell_script("firewall-undo").encode())
    yield from _tar_member("apply.sh", load_shell_script("apply").encode())
    yield from _tar_member("manifest", plan.desired.serialize().encode())
    yield from _tar_member("actions", render_actions(plan, actor).encode())
    yield bytes(2 * tarfile.BLOCKSIZE)


def _tar_header(name: str, size: int) -> bytes:
    info = tarfile.TarInfo(name)
    info.size, info.mode = size, 0o600
    return info.tobuf()


def _tar_padding(size: int) -> bytes:
    return bytes(-size % tarfile.BLOCKSIZE)


def _tar_member(name: str, content: bytes) -> Iterator[bytes]:
    yield _tar_header(name, len(content)) + content + _tar_padding(len(content))


def _tar_member_from_file(name: str, path: Path) -> Iterator[bytes]:
    size = path.stat().st_size
    yield _tar_header(name, size)
    with path.open("rb") as reader:
        while chunk := reader.read(_CHUNK_SIZE):
            yield chunk
    yield _tar_padding(size)


def upload_size(plan: HostPlan) -> int:
    """Return the total size of the files to upload, in bytes."""
    return sum(
        len(f.content) if f.content is not None else f.compressed_path.stat().st_size if f.compressed_path else 0
        for f in plan.missing_blobs()
    )


@contextmanager
def extend_firewall_undo(cluster: Cluster, remote: Remote) -> Iterator[Callable[[str], None]]:
    """Keep extending the timer while the block applies a plan, for as long as new logins succeed.

    Yields a function to call with each step of apply.sh. Logins begin EXTEND_INTERVAL seconds after the step that arms
    the timer, so a fast host sees none. If this process dies, the extensions stop and the timer fires.
    """
    finished = Event()

    def keep_extending() -> None:
        next_login = time.monotonic() + EXTEND_INTERVAL
        while not finished.wait(max(0.0, next_login - time.monotonic())):
            next_login = time.monotonic() + EXTEND_INTERVAL
            login = Remote(cluster, remote.host)
            try:
                with suppress(NexusError):  # the timer keeps running, and `disarm_firewall_undo` reports a lockout
                    login.run(["sh", "-c", _EXTEND_SCRIPT])
            finally:
                login.close()

    thread = Thread(target=keep_extending, daemon=True)

    def on_step(step: str) -> None:
        if step.startswith("arm "):
            thread.start()

    try:
        yield on_step
    finally:
        finished.set()
    if thread.is_alive():
        thread.join()  # a restart that is still in flight could cancel the stop in `disarm_firewall_undo`


def disarm_firewall_undo(cluster: Cluster, remote: Remote, plan: HostPlan) -> None:
    """Confirm the new rules by disarming the undo timer over a new connection. Does nothing unless the plan loads rules.

    Raises:
        ApplyError: No new connection succeeded in time. The host restores the old rules automatically.
    """
    if not any(u.name == _FIREWALL_UNIT and u.action is not UnitAction.STOP for u in plan.units):
        return
    for _ in Attempts(DISARM_TIMEOUT, 1):
        new_connection = Remote(cluster, remote.host)
        try:
            # The script is idempotent, so it can be repeated if the connection is lost.
            result = new_connection.run(["sh", "-c", _DISARM_SCRIPT], repeat=True)
            if result.connection_lost:
                raise HostError(remote.host.name, result.stderr)
            break
        except HostError as error:
            failure = error
        finally:
            new_connection.close()
    else:
        raise ApplyError(
            remote.host.name,
            "the new firewall rules block new SSH connections; the host reverts them within 45 s",
            "check admin_from and the SSH port in hosts.yml, then deploy again",
            str(failure),
        ) from failure
    if result.code:
        raise ApplyError(
            remote.host.name,
            "the new firewall rules were reverted before they were confirmed: no new SSH login succeeded for 45 s",
            "check admin_from and the SSH port in hosts.yml, then deploy again",
        )
