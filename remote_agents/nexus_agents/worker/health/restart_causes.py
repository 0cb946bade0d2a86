"""Find the cause of a restart in the journal and in Docker's events."""

from __future__ import annotations

import http.client
import json
import subprocess
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any
from urllib.parse import urlencode

from ...common.docker_api import DOCKER_SOCKET
from ...common.runtime import wall_time
from ...common.unix_http import UnixConnection
from ...protocol.naming import instance_id, unit_name
from ..resource_usage import DOCKER_TIMEOUT

JOURNAL_TIMEOUT = 3.0  # seconds
LOOKBACK = 30  # seconds of the journal and of Docker's events that are searched
_SIGNAL_EXIT = 128  # `docker run` exits with 128 + N when signal N ends the container
_LAST_SIGNAL = 64
# From signal(7); the numbers are the same on amd64 and arm64.
_STOP_SIGNALS = {1: "SIGHUP", 2: "SIGINT", 9: "SIGKILL", 15: "SIGTERM"}
_SIGNAL_NAMES = {**_STOP_SIGNALS, 4: "SIGILL", 6: "SIGABRT", 7: "SIGBUS", 8: "SIGFPE", 11: "SIGSEGV", 31: "SIGSYS"}


class CauseKind(Enum):
    """The ways in which a process can end. Each value is the text that is displayed."""

    EXIT_CODE = "exit code"
    SIGNAL = "signal"
    OUT_OF_MEMORY = "out of memory"
    CLEAN_EXIT = "exit code 0 or a stop signal"  # systemd logs both as a success, without details
    FAILED_CHECK = "killed after its health check failed"
    MANUAL = "manual restart"
    DRILL = "fault injected by a drill"
    UNKNOWN = "unknown cause"


@dataclass(frozen=True, slots=True)
class Cause:
    """Why a process ended. `number` is the exit code or the signal."""

    kind: CauseKind
    number: int = 0

    @property
    def is_crash(self) -> bool:
        """Whether the program failed, as opposed to being stopped by another process."""
        if self.kind is CauseKind.SIGNAL:
            return self.number not in _STOP_SIGNALS
        return self.kind in (CauseKind.EXIT_CODE, CauseKind.OUT_OF_MEMORY)

    def describe(self, memory_mb: int | None) -> str:
        """Format the cause for an instance with this memory limit."""
        if self.kind is CauseKind.EXIT_CODE:
            return f"exit code {self.number}"
        if self.kind is CauseKind.SIGNAL:
            name = _SIGNAL_NAMES.get(self.number, str(self.number))
            # With cgroup v1, systemd cannot distinguish the OOM killer from any other SIGKILL.
            maybe_oom = memory_mb and name == "SIGKILL"
            return f"signal {name}" + (f", possibly out of memory at the limit of {memory_mb}M" if maybe_oom else "")
        if self.kind is CauseKind.OUT_OF_MEMORY and memory_mb:
            return f"out of memory at the limit of {memory_mb}M"
        return str(self.kind.value)


def parse_causes(entries: Iterable[Mapping[str, Any]], container: bool, oom_times: Collection[float]) -> dict[int, Cause]:
    """Map each value of a unit's restart counter to the cause of that restart.

    `entries` are systemd's journal entries about the unit, oldest first. `oom_times` are the Unix times of Docker's
    `oom` events for its container.
    """
    causes, cause, run_started = {}, Cause(CauseKind.UNKNOWN), 0.0
    for entry in entries:
        if entry.get("COMMAND") == "ExecStart" and str(entry.get("EXIT_STATUS")).isdecimal():
            cause = _exit_cause(entry.get("EXIT_CODE") == "exited", int(entry["EXIT_STATUS"]), container)
        elif entry.get("UNIT_RESULT") == "oom-kill":
            cause = Cause(CauseKind.OUT_OF_MEMORY)
        elif entry.get("MESSAGE_ID") == "7ad2d189f7e94e70a38c781354912448":  # SD_MESSAGE_UNIT_SUCCESS
            cause = Cause(CauseKind.CLEAN_EXIT)
        elif str(entry.get("N_RESTARTS")).isdecimal():
            at = int(entry["__REALTIME_TIMESTAMP"]) / 1e6
            if any(run_started < oom <= at for oom in oom_times):
                cause = Cause(CauseKind.OUT_OF_MEMORY)
            causes[int(entry["N_RESTARTS"])] = cause
            cause, run_started = Cause(CauseKind.UNKNOWN), at
    return causes


def _exit_cause(exited: bool, status: int, container: bool) -> Cause:
    if not exited:
        return Cause(CauseKind.SIGNAL, status)
    if container and _SIGNAL_EXIT < status <= _SIGNAL_EXIT + _LAST_SIGNAL:
        return Cause(CauseKind.SIGNAL, status - _SIGNAL_EXIT)
    return Cause(CauseKind.EXIT_CODE, status) if status else Cause(CauseKind.CLEAN_EXIT)


def read_causes(services: Mapping[str, bool]) -> dict[str, dict[int, Cause]]:
    """Return `parse_causes` for each service. `services` maps a name to whether it runs in a container.

    One query covers all services, so that many crashing services cannot stall the worker.
    """
    entries = _read_journal(services)
    oom_kills = _docker_oom_kills() if any(services.values()) else []
    return {
        name: parse_causes(
            (entry for entry in entries if entry.get("UNIT") == unit_name(name)),
            container,
            [at for killed, at in oom_kills if killed == instance_id(name)],
        )
        for name, container in services.items()
    }


def _read_journal(services: Iterable[str]) -> list[dict[str, Any]]:
    # A service can log any field, but it cannot forge _PID.
    matches = ["_PID=1", *(f"UNIT={unit_name(name)}" for name in services)]
    argv = ["journalctl", "--quiet", "--no-pager", "--output=json", f"--since=-{LOOKBACK}s", *matches]
    try:
        result = subprocess.run(argv, capture_output=True, check=False, timeout=JOURNAL_TIMEOUT)
        return [json.loads(line) for line in result.stdout.splitlines()]
    except (subprocess.TimeoutExpired, OSError, ValueError):
        return []


def _docker_oom_kills() -> list[tuple[str, float]]:
    """Return (container name, Unix time) pairs. The containers are already removed, so only the events remain."""
    until = wall_time()
    filters = json.dumps({"type": ["container"], "event": ["oom"]})
    query = urlencode({"since": int(until) - LOOKBACK, "until": f"{until:.9f}", "filters": filters})
    connection = UnixConnection(DOCKER_SOCKET, DOCKER_TIMEOUT)
    try:
        connection.request("GET", f"/events?{query}")
        events = [json.loads(line) for line in connection.getresponse().read().splitlines()]
        return [(event["Actor"]["Attributes"]["name"], event["timeNano"] / 1e9) for event in events]
    except (OSError, http.client.HTTPException, ValueError, KeyError, TypeError):
        return []
    finally:
        connection.close()
