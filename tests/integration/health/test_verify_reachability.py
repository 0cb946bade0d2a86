"""Port probes of `inv verify`, run by check_ports.py over a loopback SSH server."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from fabfile.common.errors import HostError
from fabfile.health import verify
from fabfile.health.model import ClusterHealth, ConsulStatus, evaluate_health
from fabfile.health.network import NetworkHealth
from fabfile.health.reachability import Endpoint, probe_endpoints
from fabfile.health.services import ServicesHealth
from fabfile.session.facts.addresses import HostAddress
from fabfile.session.facts.model import UnmanagedFirewall
from fabfile.session.ssh.execute import CommandResult
from fabfile.session.workspace.state import StateDirectory
from nexus_agents.protocol import network
from remote_agents.scripts.python import check_ports
from tests.support.hosts.loopback_sshd import Sshd, make_remote, sshd
from tests.support.kv_views import kv_view
from tests.support.local_servers import free_ports
from tests.support.samples.cluster import active, bare_facts, make_cluster
from tests.support.sessions import StubSession


@pytest.fixture
def server() -> Iterator[Sshd]:
    with sshd() as ssh_server:
        yield ssh_server


@pytest.fixture
def open_port() -> Iterator[int]:
    with socket.create_server(("127.0.0.1", 0), backlog=1000) as listener:
        yield listener.getsockname()[1]


def test_probe_checks_many_ports_in_one_command(server: Sshd, tmp_path: Path, open_port: int) -> None:
    remote, closed = make_remote(server, tmp_path), free_ports(1)[0]
    ports = [Endpoint("w1", "127.0.0.1", number, "a test") for number in (open_port, closed, *[open_port] * 300)]
    assert probe_endpoints(remote, ports) == ("", "Connection refused", *[""] * 300)
    assert len(server.commands) == 1
    remote.close()


def test_briefly_closed_port_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    """The instance may be in the middle of a replacement."""
    with socket.socket() as late:
        late.bind(("127.0.0.1", 0))
        monkeypatch.setattr(check_ports.time, "sleep", lambda _: late.listen())
        assert check_ports.main([late.getsockname()], 2) == [""]


@pytest.mark.linux
@pytest.mark.slow
def test_busy_host_is_not_reported_as_unreachable(server, tmp_path):
    """The listener drops connection attempts for over five seconds, because its queue is full."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as busy, socket.create_connection(busy.getsockname()):
        remote = make_remote(server, tmp_path)
        remote.run(["true"])
        recovery = threading.Timer(5.5, busy.listen, [16])
        recovery.start()
        errors = probe_endpoints(remote, [Endpoint("w1", *busy.getsockname(), "a test")])
        recovery.join()
    remote.close()
    assert errors == ("",)


@pytest.mark.parametrize(("code", "out"), [(127, b""), (0, b"Welcome!\n[]"), (0, b'["", ""]')])
def test_missing_python_or_malformed_output_raises_host_error(code: int, out: bytes) -> None:
    result = CommandResult(code, out, "python3: not found")
    remote: Any = SimpleNamespace(
        cluster=SimpleNamespace(deploy_key=None), host=SimpleNamespace(name="lb1"), run=lambda *_, **__: result
    )
    with pytest.raises(HostError) as caught:
        probe_endpoints(remote, [Endpoint("w1", "127.0.0.1", 1, "a test")])
    assert caught.value.host == "lb1"


def routes_store(*_: object, **__: object) -> SimpleNamespace:
    """Return a KV store with a route to `web`."""
    value = json.dumps({"routes": [{"service": "web", "domain": "web.test"}]}).encode()
    return SimpleNamespace(view=lambda key: kv_view({key: value}))


def cluster_health(directory: Path, port: int = 1) -> ClusterHealth:
    """Return a cluster in which m1 is manager and load balancer on loopback, and w1 has iptables and `web` on `port`."""
    cluster = replace(make_cluster(m1="manager loadbalancer", w1="worker"), state=directory / "state")
    StateDirectory(cluster.state).save_addresses({"m1": HostAddress("127.0.0.1", "127.0.0.1")})
    units = {"consul.service": active()}
    strict = bare_facts(units=units, unmanaged_firewalls=(UnmanagedFirewall("iptables", True),))
    web = network.Endpoint(host="w1", instance="web", revision="r1", address="127.0.0.1", port=port)
    status = ConsulStatus(services_health=ServicesHealth(network=NetworkHealth(passing={"web": (web,)})))
    return evaluate_health(cluster, {"m1": bare_facts(units=units), "w1": strict}, {}, status)


def test_instance_unreachable_from_balancer_names_firewall(
    server: Sshd, tmp_path: Path, open_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verify, "KvStore", routes_store)
    health, remote = cluster_health(tmp_path, open_port), make_remote(server, tmp_path)
    remotes = StubSession(health.cluster, {"m1": remote, "w1": make_remote(server, tmp_path)})
    monkeypatch.setattr(verify, "endpoints_to_probe", lambda *args: {"m1": tuple(args[2])})
    assert verify.probe_ports(remotes, health) == ([], "1 ports probed from 1 hosts")
    port = free_ports(1)[0]
    [problem], _ = verify.probe_ports(remotes, cluster_health(tmp_path, port))
    assert problem.text.startswith(f"w1 is unreachable from m1 on {port} (service web): connection refused; iptables blocks")
    remote.close()


def test_managers_are_probed_even_if_instances_cannot_be_listed(tmp_path: Path) -> None:
    """A firewall may be the reason why there is no leader."""
    health = cluster_health(tmp_path)
    calls: list[object] = []

    def run(*_: object, **__: object) -> CommandResult:
        calls.append(1)
        return CommandResult(0, b'["", ""]', "")

    remotes = StubSession(
        health.cluster,
        {"w1": SimpleNamespace(cluster=SimpleNamespace(deploy_key=None), host=health.cluster.host("w1"), run=run)},
    )
    without_m1 = replace(health, hosts=(replace(health.hosts[0], reachable=False), health.hosts[1]))
    [problem], _ = verify.probe_ports(remotes, without_m1)
    assert problem.text == "cannot list the passing instances: cluster: no manager is reachable"
    assert calls == [1]
