"""Tests for the rolling-operation state and member versions, against a real Consul server."""

from __future__ import annotations

import http.client
import os
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import HostError
from fabfile.health.queries import fetch_consul_versions
from fabfile.operations.hosts.maintenance import rolling
from fabfile.operations.hosts.maintenance.model import HostBaseline, RollingState
from fabfile.session.ssh.consul_http import HttpResponse
from fabfile.session.ssh.execute import CommandResult
from nexus_agents.protocol import keys
from tests.sim.consul_model.backends import RealConsul, consul_artifact, consul_binary
from tests.support.samples.cluster import make_cluster
from tests.support.sessions import session_of

CLUSTER = make_cluster(m1="manager")


class Manager:
    """A fake Remote backed by a local Consul process."""

    host, cluster, token = CLUSTER.hosts[0], CLUSTER, None

    def __init__(self, consul: RealConsul, program: Path) -> None:
        self._consul, self._program = consul, program

    is_disconnected = False

    @property
    def http(self) -> Manager:
        return self

    def request(self, method: str, path: str, body: Any = None, headers: Mapping[str, str] | None = None) -> HttpResponse:
        connection = http.client.HTTPConnection("127.0.0.1", self._consul.port, timeout=20)
        connection.request(method, path, body, dict(headers or {}))
        response = connection.getresponse()
        return HttpResponse(response.status, dict(response.getheaders()), response.read())

    def run(self, argv: list[str], *_: object, **__: object) -> CommandResult:
        args = [str(self._program) if arg == "/usr/local/bin/consul" else arg for arg in argv]
        env = {**os.environ, "CONSUL_HTTP_ADDR": f"127.0.0.1:{self._consul.port}"}
        result = subprocess.run(args, env=env, capture_output=True, check=False)
        return CommandResult(result.returncode, result.stdout, result.stderr.decode())


@pytest.fixture(scope="module")
def manager(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    directory = tmp_path_factory.mktemp("consul")
    program = consul_binary(directory)
    consul = RealConsul(program, directory)
    yield Manager(consul, program)
    consul.stop()


def test_rolling_state_is_saved_and_loaded_per_command(manager: Any) -> None:
    """A state without pending hosts is deleted."""
    hosts = {"w1": HostBaseline("a:1", ("cron.service",), True), "w2": HostBaseline("b:1", (), False, True, {"web": "r1"})}
    state = RollingState(1_700_000_000, "ann@laptop", hosts, ("m1",))
    assert rolling.load_rolling_state(session_of([manager]), "host.reboot") is None
    rolling.save_rolling_state(session_of([manager]), "host.reboot", state)
    assert rolling.load_rolling_state(session_of([manager]), "host.reboot") == state
    assert rolling.load_rolling_state(session_of([manager]), "host.update") is None
    rolling.save_rolling_state(session_of([manager]), "host.reboot", state.with_done("w1").with_done("w2"))
    assert rolling.load_rolling_state(session_of([manager]), "host.reboot") is None


def test_corrupt_rolling_state_is_reported_with_hint(manager: Any) -> None:
    key = f"{keys.ROLLING_OPERATIONS}host.reboot"
    manager.request("PUT", f"/v1/kv/{key}", b'{"hosts": 5}')
    with pytest.raises(HostError) as caught:
        rolling.load_rolling_state(session_of([manager]), "host.reboot")
    assert caught.value.hint == f"inv consul -- kv delete {key}"


def test_consul_versions_are_read_from_members(manager: Any) -> None:
    assert fetch_consul_versions(session_of([manager])) == {"m1": consul_artifact().version_text}
