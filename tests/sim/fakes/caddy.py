"""A fake of Caddy's admin API and of the DNS records from which Caddy gets its upstreams.

It can accept a configuration, reject one, hang, or restart without its configuration. test_caddy_model.py checks that a
real Caddy behaves the same way.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any

from nexus_agents.balancer.upstreams import Instance, Upstreams
from tests.sim.consul_model.request import LOCAL_LATENCY
from tests.sim.scheduler import Process, Task
from tests.support.caddy.config_reader import resolve_request

if TYPE_CHECKING:
    from tests.sim.hosts import Host


RESTART_SEC = 1.0  # seconds, as in templates/systemd
START_TIME = (0.1, 0.4)  # seconds from process start to the first response
RELOAD_TIME = (0.02, 0.1)  # seconds
REJECTED_DOMAIN = "odd.test"  # the fake rejects any configuration that contains this domain


class FakeCaddy:
    """The Caddy process of a load balancer.

    Attributes:
        upstreams: Addresses by domain in the running configuration, or None while it runs only its initial Caddyfile.
        files: Addresses by upstream group. They outlive Caddy and the agent, but not a reboot.
        groups: As in `UpstreamRecords`.
    """

    def __init__(self, host: Host) -> None:
        self.host, self.scheduler = host, host.scheduler
        self.upstreams: Mapping[str, frozenset[str]] | None = None
        self.files: dict[str, frozenset[str]] = {}
        self.groups: Mapping[str, Upstreams] = {}
        self._groups: dict[str, str] = {}  # by domain
        self.has_served = False  # whether it ever had a configuration
        self.up_since = self.rejected_at = self.rejects_until = float("-inf")  # scheduler time
        self._config_id, self._config = "", b""
        self._open: list[tuple[Task, int]] = []  # requests awaiting a response
        self.process: Process | None = None
        self.start()

    @property
    def is_responsive(self) -> bool:
        return self.process is not None and not self.process.dead and self.process.paused_until <= self.scheduler.now

    def start(self) -> None:
        """Start Caddy, unless it is already running or its host is off."""
        if not self.host.powered_on or (self.process is not None and not self.process.dead):
            return
        self.process = Process(self.host, "caddy")
        self.process.pause(self.scheduler.rng.uniform(*START_TIME))
        self.up_since, self.upstreams, self._config_id = self.process.paused_until, None, ""

    def kill(self) -> None:
        """Kill Caddy. systemd restarts it."""
        if self.process is None or self.process.dead:
            return
        self.process.kill("killed")
        waiting, self._open = self._open, []
        for task, wait_id in waiting:
            self.scheduler.wake(task, wait_id, None)
        self.scheduler.after(RESTART_SEC, self.start)

    def request(self, task: Task, method: str, path: str, body: bytes) -> None:
        """Send a request. The task's next wait returns (HTTP status, body), or None if the connection fails.

        A request to a hung Caddy is executed when Caddy resumes, even if the client has timed out by then.
        """
        wait_id = task.wait_id + 1
        if self.process is None or self.process.dead or self.scheduler.now < self.up_since:
            self.scheduler.wake(task, wait_id, None, LOCAL_LATENCY[0])
            return
        self._open = [(t, n) for t, n in self._open if t is not task]
        self._open.append((task, wait_id))
        latency = self.scheduler.rng.uniform(*(LOCAL_LATENCY if method == "GET" else RELOAD_TIME))
        self.scheduler.at(self.scheduler.now + latency, self.process, lambda _: self._respond(task, wait_id, path, body))

    def _respond(self, task: Task, wait_id: int, path: str, body: bytes) -> None:
        if path == "/load":
            code, text = self._load(body.decode())
        elif path == "/config/":
            code, text = 200, self._config if self._config_id else b"{}"
        else:
            code, text = (200 if path == f"/id/{self._config_id}" else 404), b""
        self.scheduler.wake(task, wait_id, (code, text))

    def _load(self, text: str) -> tuple[int, bytes]:
        if REJECTED_DOMAIN in text or self.scheduler.now < self.rejects_until:
            self.rejected_at = self.scheduler.now
            return 400, b'{"error": "invalid configuration"}'
        config = json.loads(text)
        self._config, self._groups = text.encode(), _groups(config)
        self._config_id, self.has_served = config["admin"]["@id"], True
        self._follow_files()
        return 200, b""

    def write(self, groups: Mapping[str, Upstreams]) -> None:
        """Replace `UpstreamRecords.write`. It fails while Caddy rejects everything, as on a full disk."""
        self.groups = groups
        files = {group: frozenset(f"{a}:{port}" for a, port in u.instances) for group, u in groups.items() if u.instances}
        if files != self.files and self.scheduler.now < self.rejects_until:
            self.rejected_at = self.scheduler.now
            raise OSError("No space left on device")
        self.files = files
        self._follow_files()

    def withdraw(self, failing: Collection[Instance]) -> None:
        """Replace `UpstreamRecords.withdraw`."""
        raise NotImplementedError("the load balancer's checks are not simulated")

    def _follow_files(self) -> None:
        upstreams = {domain: self.files.get(group, frozenset()) for domain, group in self._groups.items()}
        if self._config_id and upstreams != self.upstreams:
            before, self.upstreams = self.upstreams, upstreams
            self.host.cluster.reloaded(self, before)


def _groups(config: Mapping[str, Any]) -> dict[str, str]:
    routes = config["apps"]["http"]["servers"].get("https", {"routes": []})["routes"]
    domains = [r["match"][0]["host"][0] for r in routes if "host" in r.get("match", [{}])[0]]
    return {domain: resolve_request(dict(config), domain) for domain in domains}
