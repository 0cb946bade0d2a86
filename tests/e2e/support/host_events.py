"""Collect recent journal events from the hosts after a test fails."""

from __future__ import annotations

import subprocess

from fabfile.lab import compose
from tests.e2e.support.namespaces import exec_argv

# Matches Consul membership changes, Raft elections, and unexpected process exits.
_EVENTS = (
    "Suspect |Refuting|Marking .* as failed|EventMember(Join|Leave|Failed|Reap)|cluster leadership|panic"
    "|Main process exited|Watchdog timeout"
)
_COMMAND = f"journalctl -q -o short-precise --since -90s | grep -E '{_EVENTS}' | tail -n 12 | cut -c 8-220"


def recent_events() -> str:
    """Return the last matching lines of each host's journal. Unreachable hosts are skipped."""
    return "".join(_host_events(node.name) for node in compose.NODES)


def _host_events(host: str) -> str:
    try:
        argv = [*exec_argv(host), "sh", "-c", _COMMAND]
        return subprocess.run(argv, text=True, capture_output=True, timeout=10, check=False).stdout
    except OSError, subprocess.SubprocessError:
        return ""
