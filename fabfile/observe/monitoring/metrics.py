"""Fetch metrics from the hosts over SSH."""

from __future__ import annotations

from collections.abc import Iterable

from nexus_agents.protocol import calls
from nexus_agents.protocol.call_messages import LocalSocket

from ...common.errors import HostError
from ...deploy.desired.agents import METRICS_SOCKET
from ...session.ssh.fleet import for_each_host
from ...session.ssh.host_call import CallFailedError, call
from ...session.ssh.remote import Remote


def read_metrics(remotes: Iterable[Remote]) -> tuple[dict[str, str], list[HostError]]:
    """Return the OpenMetrics text by host name, and an error for each host that failed."""
    return for_each_host(remotes, read_host_metrics)


def read_host_metrics(remote: Remote) -> str:
    """Return one host's OpenMetrics text. Raises HostError if the metrics agent does not respond."""
    try:
        return call(remote, calls.FETCH_METRICS, LocalSocket(METRICS_SOCKET))
    except CallFailedError as error:
        hint = "inv deploy installs the metrics agent; inv host.logs all --unit nexus-metrics"
        raise HostError(error.host, f"cannot read metrics: {error.reason}", hint) from error
