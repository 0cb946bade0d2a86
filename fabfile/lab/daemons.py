"""Find and stop the lab's detached processes, dockerd and QEMU, by their PID files. Requires /proc."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

from ..common.polling import Attempts


def running_pid(program: str, pid_file: Path) -> int | None:
    """Return the PID in the file if `program` is running with it, or None."""
    try:
        pid = int(pid_file.read_text())
        argv = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")  # empty for a zombie
    except OSError, ValueError:
        return None
    # The PID may have been reused, so the process must also name this PID file.
    return pid if os.path.basename(argv[0]) == program.encode() and os.fsencode(pid_file) in argv else None


def stop(pid: int, stop_signal: signal.Signals, timeout: float) -> bool:
    """Send the signal, and return whether the process exited within `timeout` seconds."""
    with suppress(ProcessLookupError):
        os.kill(pid, stop_signal)
    return any(_has_exited(pid) for _ in Attempts(timeout, 0.05))


def _has_exited(pid: int) -> bool:
    """A process holds its ports and locks until its last thread exits. `running_pid` returns None before that."""
    try:
        fields = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return True
    return "State:\tZ" in fields and "Threads:\t1\n" in fields
