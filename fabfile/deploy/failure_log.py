"""Print the log lines that explain why an instance or a release command failed."""

from __future__ import annotations

from ..common.errors import HostError
from ..common.formatting import sanitize_line
from ..console.output import print_message
from ..facts.paths import AGENT_ZIPAPP
from ..ssh.fleet import Fleet

_MAX_LOG_LINES, _MAX_LOG_WIDTH = 30, 300  # the worker selects fewer, but its output is not trusted


def print_failure_log(fleet: Fleet, host: str, instance: str, revision: str) -> None:
    """Print the lines of the revision's log that explain its failure. The worker selects them and masks secrets."""
    if host not in fleet.remotes:
        return
    try:
        result = fleet.remotes[host].run(
            ["/usr/bin/python3", "-I", AGENT_ZIPAPP, "failure-log", instance, revision], repeat=True
        )
    except HostError as error:
        print_message(f"  cannot read its log: {error.first_line}")
        return
    if lines := result.stdout.decode("utf-8", "replace").splitlines()[:_MAX_LOG_LINES]:
        print_message(sanitize_line(f"  log of {instance} on {host}:"))
    for line in lines:
        print_message(f"  | {sanitize_line(line.expandtabs(4)[:_MAX_LOG_WIDTH])}")
