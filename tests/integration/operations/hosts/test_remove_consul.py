"""Tests for removing managers from a cluster of real Consul servers on loopback."""

from __future__ import annotations

import http.client
import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import HostError
from fabfile.config.model.cluster import Host
from fabfile.operations.hosts import remove
from fabfile.session.consul_client.kv import KvStore
from fabfile.session.consul_client.published_services import publish_hosts, read_published_hosts
from fabfile.session.facts.identity import derive_node_id
from fabfile.session.ssh.consul_http import HttpResponse
from fabfile.session.ssh.execute import CommandResult
from nexus_agents.protocol import keys
from nexus_agents.protocol.network import ClusterHost, DesiredHosts
from tests.sim.consul_model.backends import consul_binary, disabled_ports
from tests.support.samples.cluster import make_cluster

CLUSTER = make_cluster(m1="manager", m2="manager", m3="manager")


class Server:
    """A fake Remote for a manager. It runs a real Consul on its own loopback address and fakes systemctl."""

    def __init__(self, program: Path, directory: Path, host: Host, number: int) -> None:
        self.host, self.token, self.address = host, None, f"127.{os.getpid() % 200 + 20}.77.{number}"
        self._directory, self.program, self.commands = directory, program, list[str]()
        directory.mkdir()
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, join: list[str]) -> None:
        settings = {
            "node_name": self.host.name,
            "server": True,
            "bootstrap_expect": 3,
            "bind_addr": self.address,
            "client_addr": self.address,
            "data_dir": str(self._directory / "data"),
            "retry_join": join,
            "retry_interval": "1s",
            "ports": {**disabled_ports(), "serf_wan": -1},
            "leave_on_terminate": False,
            "log_level": "warn",
            "node_id": derive_node_id("c", self.host.name),
            "autopilot": {"min_quorum": 3, "server_stabilization_time": "1s"},
            "performance": {"raft_multiplier": 2},
        }
        (self._directory / "consul.json").write_text(json.dumps(settings))
        with (self._directory / "log").open("ab") as log:
            argv = [str(self.program), "agent", "-config-file", str(self._directory / "consul.json")]
            self.process = subprocess.Popen(argv, stdout=log, stderr=log)

    is_disconnected = False

    @property
    def http(self) -> Server:
        return self

    def request(self, method: str, path: str, body: Any = None, headers: Mapping[str, str] | None = None) -> HttpResponse:
        connection = http.client.HTTPConnection(self.address, 8500, timeout=20)
        try:
            connection.request(method, path, body, dict(headers or {}))
            response = connection.getresponse()
            return HttpResponse(response.status, dict(response.getheaders()), response.read())
        finally:
            connection.close()

    def run(self, argv: list[str], **_: object) -> CommandResult:
        self.commands.append(" ".join(argv))
        if argv[-1] == "consul.service" and "--now" in argv:
            self.kill()
        return CommandResult(0, b"", "")

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[dict[str, Any]]:
    """Start three servers and wait until all are voters."""
    program = consul_binary(tmp_path)
    by_name = {h.name: Server(program, tmp_path / h.name, h, n + 1) for n, h in enumerate(CLUSTER.hosts)}
    try:
        for server in by_name.values():
            server.start([other.address for other in by_name.values()])
        eventually(lambda: sorted(voters(by_name["m1"])) == ["m1", "m2", "m3"])
        yield by_name
    finally:
        for server in by_name.values():
            server.kill()


def voters(server: Server) -> dict[str, bool]:
    """Map each voter's name to whether it is the Raft leader."""
    peers = json.loads(server.request("GET", "/v1/operator/raft/configuration").body)["Servers"]
    return {s["Node"]: s["Leader"] for s in peers if s["Voter"]}


def eventually(condition: Callable[[], bool], seconds: float = 60) -> None:
    deadline = time.monotonic() + seconds
    while True:
        with suppress(OSError, ValueError, KeyError, TypeError):
            if condition():
                return
        assert time.monotonic() < deadline
        time.sleep(0.2)


def members(server: Server) -> set[str]:
    return {member["Name"] for member in json.loads(server.request("GET", "/v1/agent/members").body)}


def alive(server: Server) -> dict[str, bool]:
    return {m["Name"]: m["Status"] == 1 for m in json.loads(server.request("GET", "/v1/agent/members").body)}


@pytest.mark.slow
def test_raft_leader_leaves_but_dead_one_of_two_cannot(servers: dict[str, Any]) -> None:
    """Leaving is idempotent. If one of the two remaining servers dies, there is no quorum to remove it."""
    leader = next(name for name, is_leader in voters(servers["m1"]).items() if is_leader)
    others = [server for name, server in servers.items() if name != leader]
    for _ in range(2):
        remove.leave_consul(servers[leader], others, lambda _: None)
    eventually(lambda: set(voters(others[0])) == {server.host.name for server in others} == members(others[0]))
    assert servers[leader].commands[1].startswith("systemctl stop nexus-orchestrator.service")
    others[0].kill()
    # A leader that has not noticed the failure yet could still remove the server and form a quorum alone.
    eventually(lambda: others[1].request("GET", "/v1/status/leader").body == b'""')
    with pytest.raises(HostError):
        remove.remove_dead_member(others[0].host.name, (), others[1:])


def test_unmanaged_consul_is_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """It predates the first deploy, and was restored when an earlier run cleaned the host."""
    commands, removed = list[str](), list[str]()

    class CleanedHost:
        host = CLUSTER.host("m3")

        def run(self, argv: list[str], **_: object) -> CommandResult:
            commands.append(argv[0])
            return CommandResult(1, b"", "")

    monkeypatch.setattr(remove, "_finish_leaving", lambda name, *_: removed.append(name))
    remove.leave_consul(CleanedHost(), [], lambda _: None)  # type: ignore[arg-type]
    assert (commands, removed) == (["grep"], ["m3"])


@pytest.mark.slow
def test_dead_server_is_removed_with_its_keys(servers: dict[str, Any]) -> None:
    for host in ("m3", "m30"):
        backups = keys.BACKUP_REPORTS.of(host, "data"), keys.DRILL_REPORTS.of(host, "data")
        for key in (*backups, keys.REPORTS.of(host), keys.INSTANCE_HEALTH.of(host), keys.CONFIRMATIONS.of(host, "router")):
            assert servers["m1"].request("PUT", f"/v1/kv/{key}", b"{}").body == b"true"
    servers["m3"].kill()
    others = [servers["m1"], servers["m2"]]
    eventually(lambda: set(voters(servers["m1"])) == {"m1", "m2", "m3"})
    remove.remove_dead_member("m3", (servers["m3"].address,), others)
    remove.delete_host_keys("m3", others)
    eventually(lambda: set(voters(servers["m1"])) == {"m1", "m2"} == members(servers["m1"]))
    remaining = [keys.BACKUP_REPORTS.of("m30", "data"), keys.DRILL_REPORTS.of("m30", "data")]
    remaining += [keys.CONFIRMATIONS.of("m30", "router"), keys.INSTANCE_HEALTH.of("m30"), keys.REPORTS.of("m30")]
    eventually(lambda: json.loads(servers["m1"].request("GET", f"/v1/kv/{keys.ROOT}?keys").body) == remaining)


@pytest.mark.slow
def test_volume_that_is_left_behind_cannot_start_empty_under_the_same_name(servers: dict[str, Any]) -> None:
    for volume, host in (("left", "w1"), ("moved", "w2")):
        KvStore([servers["m1"]]).put(keys.VOLUMES.of(volume), {"host": host})
        KvStore([servers["m1"]]).put(keys.VOLUME_MARKERS.of("w1", volume), True)
    remove.delete_host_keys("w1", [servers["m1"]])
    markers = servers["m1"].request("GET", f"/v1/kv/{keys.REPORTS}?keys").body
    assert json.loads(markers or "[]") == [keys.VOLUME_MARKERS.of("w1", "left")]


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario", [pytest.param("dead", marks=pytest.mark.slow), "broken", pytest.param("graceful", marks=pytest.mark.slow)]
)
def test_new_server_takes_over_name_of_replaced_server(scenario: str, servers: dict[str, Any], tmp_path: Path) -> None:
    """The new server has no data and the same node ID. It must become a voter, and be listed at its own address.

    dead: the old machine died and is reinstalled. broken: it is reachable, but its Consul has stopped.
    graceful: it leaves the cluster, and the new server has a different address.
    """
    old, others = servers["m3"], [servers["m1"], servers["m2"]]
    hosts = {name: ClusterHost(address=f"198.18.{name[1]}.1", roles=("manager", "worker")) for name in servers}
    publish_hosts(KvStore(others), DesiredHosts(range="198.18.0.0/16", hosts=hosts))
    if scenario == "dead":
        old.kill()
        eventually(lambda: not alive(servers["m1"])["m3"])
        remove.remove_dead_member("m3", (old.address,), others, is_replaced=True)
    else:
        if scenario == "broken":
            old.kill()
        remove.leave_consul(old, others, lambda _: None, is_replaced=True)
    published = read_published_hosts(KvStore(others))
    assert published is not None
    assert set(published.hosts) == {"m1", "m2"}, "the new machine would inherit the old one's assignments"
    servers["m3"] = new = Server(old.program, tmp_path / "new", old.host, 9 if scenario == "graceful" else 3)
    new.start([server.address for server in others])
    eventually(lambda: sorted(voters(servers["m1"])) == ["m1", "m2", "m3"])
    nodes = json.loads(servers["m1"].request("GET", "/v1/catalog/nodes").body)
    assert {node["Address"] for node in nodes if node["Node"] == "m3"} == {new.address}
