"""The main loop of nexus-metrics, which collects and serves a host's metrics.

The agent runs on every host. It collects the metrics when they are scraped, and stores one day of history in Consul. It
runs as its own unprivileged user, so the other agents export the statistics that only they can read.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from ..common.consul import SOCKET, Consul, ConsulError, Status
from ..common.notify import log, notify, ping_watchdog
from ..common.runtime import Thread, sleep
from ..common.stats import read_stats
from ..common.version import version
from ..protocol.monitoring import AgentStats, BalancerStats, OrchestratorStats, WorkerStats
from .agent_stats import agent_samples
from .backups import read_backup_samples
from .host import host_samples
from .openmetrics import EOF_MARKER, Sample, convert_caddy_metrics, convert_consul_metrics, render
from .recorder import HistoryRecorder
from .server import LocalServer, ScrapeServer
from .standbys import read_standby_samples

POLL_INTERVAL = 10.0  # seconds
LISTEN_RETRY_DELAY = 30.0  # seconds between attempts to bind the scrape address
_STATS: Mapping[str, type[AgentStats]] = {
    "worker": WorkerStats,
    "orchestrator": OrchestratorStats,
    "balancer": BalancerStats,
}


class MetricsCollector:
    """The source of all of a host's metrics.

    Args:
        settings: "host", "version", "agents" (the other agents on the host) and "stats_dir" (the
            directory of their exported statistics). "backups" is true on the managers of a cluster with backups.
    """

    def __init__(self, settings: Mapping[str, Any], consul: Consul) -> None:
        self._settings, self._consul = settings, consul

    def render(self) -> str:
        """Return all metrics as OpenMetrics text. A source that fails is omitted, as the others then matter most."""
        stats = self._read_agent_stats()
        balancer = stats.get("balancer")
        parts: tuple[Callable[[], str], ...] = (
            lambda: render([*self._info_samples(), *host_samples(), *agent_samples(stats)]),
            self._render_backups,
            self._render_standbys,
            lambda: convert_consul_metrics(self._consul.clone().get("/v1/agent/metrics")[1] or {}),
            lambda: convert_caddy_metrics(balancer.caddy if isinstance(balancer, BalancerStats) else ""),
        )
        return "".join(map(_render_or_empty, parts)) + EOF_MARKER

    def _render_backups(self) -> str:
        if not self._settings.get("backups"):
            return ""
        return render(read_backup_samples(self._consul.clone()))

    def _render_standbys(self) -> str:
        is_manager = "orchestrator" in self._settings["agents"]
        return render(read_standby_samples(self._consul.clone())) if is_manager else ""

    def _info_samples(self) -> Iterator[Sample]:
        yield Sample("nexus_host", 1, {"host": self._settings["host"], "version": self._settings["version"]})

    def _read_agent_stats(self) -> dict[str, AgentStats | None]:
        directory = Path(self._settings["stats_dir"])
        return {agent: read_stats(directory / agent, _STATS.get(agent, AgentStats)) for agent in self._settings["agents"]}


def _render_or_empty(part: Callable[[], str]) -> str:
    try:
        return part()
    except (ConsulError, OSError, KeyError, TypeError, ValueError, AttributeError):
        return ""


class ScrapeListener(Thread):
    """A thread that runs the TLS endpoint for a remote Prometheus.

    Attributes:
        error: Why the endpoint is not listening, or "".
    """

    def __init__(self, address: str, settings: Mapping[str, Any], read: Callable[[], str]) -> None:
        super().__init__(name="scraping", daemon=True)
        self._address, self._settings, self._read = address, settings, read
        self.error = ""

    def run(self) -> None:
        while True:
            try:
                server = ScrapeServer(self._address, self._settings, self._read)
            except OSError as error:  # the address may not be assigned yet, or the port may be in use
                self.error = f"cannot listen on {self._address}:{self._settings['port']}: {error.strerror or error}"
                log(self.error)
                sleep(LISTEN_RETRY_DELAY)
                continue
            self.error = ""
            server.serve_forever()


def main(settings: Mapping[str, Any], token: str) -> int:
    """Run the agent forever.

    Args:
        settings: The settings of `MetricsCollector`, plus "socket" (a path) and, if remote scraping is enabled,
            "scrape" (the settings of `ScrapeServer`).
    """
    consul = Consul(token, settings.get("consul", SOCKET))
    metrics = MetricsCollector({"version": version(), **settings}, consul)
    recorder = HistoryRecorder(consul, settings["host"], host_samples)
    Thread(target=LocalServer(settings["socket"], metrics.render).serve_forever, name="local", daemon=True).start()
    scrape = settings.get("scrape")
    listener = ScrapeListener(scrape["address"], scrape, metrics.render) if scrape else None
    if listener:
        listener.start()
    notify("READY=1")
    log(f"serving the metrics of {settings['host']} on {settings['socket']}")
    while True:
        recorder.tick()  # first, so that a deploy that waits for the tokens sees the latest result
        error = listener.error if listener else ""
        ping_watchdog(Status(error, errno.EADDRNOTAVAIL) if error else consul.connection_status.status())
        sleep(POLL_INTERVAL)
