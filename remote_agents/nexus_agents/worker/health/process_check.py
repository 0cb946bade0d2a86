"""Run a check command inside the unit of a command service.

Inside the unit, the check has the instance's user, mounts, /tmp, environment and limits, and the agent needs no extra
capability and no call to systemd. The unit starts a background shell that runs the check in a loop and stops with the
unit. The shell writes the latest result to a file in the unit's runtime directory.
"""

from __future__ import annotations

import os
import stat

from ...protocol.naming import instance_id
from ...protocol.spec import CheckKind, ServiceSpec

RUNTIME_ROOT = "/run"
RETRY_INTERVAL = 1  # seconds between runs while the check fails
MAX_OUTPUT = 1000  # bytes retained from the end of the output

# The last word of the result file is the exit code. SIGKILL reaches every process that the command started, and `timeout`
# itself. Without `exec` in a subshell, the shell's own `Killed` message would be mistaken for the command's output.
_SCRIPT = (
    (
        "out=$1 limit=$2 interval=$3; shift 3; umask 022; while :; do "
        'said=$({ (exec /usr/bin/timeout -s KILL "$limit" "$@" 2>&1); printf " %s" "$?"; } | /usr/bin/tail -c "$MAX"); '
        'printf "%s" "$said" >"$out"; case $said in *" 0") pause=$interval;; *) pause=$RETRY;; esac; '
        '/usr/bin/sleep "$pause"; '
        "done </dev/null >/dev/null 2>&1 &"
    )
    .replace("$MAX", str(MAX_OUTPUT))
    .replace("$RETRY", str(RETRY_INTERVAL))
)


def check_argv(spec: ServiceSpec) -> list[str]:
    """Return the ExecStartPost= command that starts the check loop in the background, or [] if the unit needs none."""
    check = spec.check
    if check.kind is not CheckKind.EXEC or spec.image is not None:
        return []
    times = [f"{check.timeout:g}", f"{check.interval:g}"]
    return ["/bin/sh", "-c", _SCRIPT, "check", result_path(spec.instance, spec.revision), *times, *check.command]


def result_path(instance: str, revision: str) -> str:
    """Return the path of the result file. It includes the revision, so an old revision's result is never used."""
    return f"{RUNTIME_ROOT}/{instance_id(instance)}/check-{revision}"


def read_result(path: str) -> tuple[int, str] | None:
    """Return the result file's modification time in ns and its text, or None if no run has finished yet.

    The text is the output followed by the exit code. It is briefly empty while the file is being rewritten. The service
    controls the directory, so this function never follows a symlink and never blocks.
    """
    try:
        fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        info = os.fstat(fd)
        if not stat.S_ISREG(info.st_mode):
            return None
        return info.st_mtime_ns, os.read(fd, 2 * MAX_OUTPUT).decode(errors="replace")
    except OSError:
        return None
    finally:
        os.close(fd)
