"""Fetch metrics from the hosts over SSH."""

from __future__ import annotations

from collections.abc import Iterable

from ...common.errors import HostError
from ...common.scripts import load_python_script
from ...deploy.desired.agents import METRICS_SOCKET
from ...session.ssh.fleet import for_each_host
from ...session.ssh.remote import Remote


def read_metrics(remotes: Iterable[Remote]) -> tuple[dict[str, str], list[HostError]]:
    """Return the OpenMetrics text by host name, and an error for each host that failed."""
    return for_each_host(remotes, read_host_metrics)


def read_host_metrics(remote: Remote) -> str:
    """Return one host's OpenMetrics text. Raises HostError if the metrics agent does not respond."""
    program = f"{load_python_script('fetch_metrics')}\nmain({METRICS_SOCKET!r})\n"
    result = remote.run(["python3", "-I", "-"], [program.encode()], timeout=30, repeat=True)
    if result.code != 0:
        reason = result.stderr.strip().rpartition("\n")[2] or f"exit code {result.code}"
        raise HostError(
            remote.host.name,
            f"cannot read metrics: {reason}",
            "inv deploy installs the metrics agent; inv host.logs all --unit nexus-metrics",
        )
    return result.stdout.decode("utf-8", "replace")
