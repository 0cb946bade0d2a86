"""A real Consul server and the model behind one interface."""

from __future__ import annotations

import functools
import http.client
import json
import os
import platform
import shutil
import signal
import subprocess
import time
from pathlib import Path
from typing import Any, Protocol

import pytest

from fabfile.common.errors import ArtifactUnavailableError
from fabfile.config.model.cluster import Arch, BinarySource
from fabfile.session.artifacts import binaries
from fabfile.session.artifacts.model import Artifact
from tests.sim.cluster import Cluster
from tests.sim.scheduler import Process
from tests.support.local_servers import free_ports, unpack_binary, wait
from tests.support.platforms import skip_unless_linux

_CACHE = binaries.cache_dir(os.environ)  # before a test changes HOME
ARCHES: dict[str, Arch] = {"x86_64": "amd64", "aarch64": "arm64"}


class ConsulBackend(Protocol):
    """The HTTP API of a Consul server that is the leader."""

    def call(self, method: str, path: str, body: Any = None, limit: float = 30.0) -> tuple[int, int, Any]:
        """Return (HTTP status, X-Consul-Index, decoded body). Status 0 means no response within `limit` seconds."""
        ...

    def now(self) -> float: ...
    def sleep(self, seconds: float) -> None: ...
    def limit(self, seconds: float) -> float:
        """Return the timeout for a step of up to `seconds`: exact in the model, generous on a real machine."""
        ...

    def restart(self) -> None:
        """Kill the server, restart it from its on-disk state and wait until it is the leader again."""
        ...

    def snapshot(self) -> None: ...
    def restore(self) -> None: ...
    def lose_quorum(self) -> None:
        """Leave the server permanently without a leader."""
        ...


@functools.cache
def _resolve_consul() -> Artifact | ArtifactUnavailableError:
    """Failures are cached too, so that each process waits for an unreachable source only once."""
    arch, file = ARCHES.get(platform.machine(), "armv7"), os.environ.get("NEXUS_TEST_CONSUL")
    source = BinarySource(file=Path(file)) if file else BinarySource()
    fallback = not os.environ.get("NEXUS_TEST_RELEASED")
    try:
        return binaries.resolve_binaries("consul", source, [arch], _CACHE, None, lambda _: None, fallback=fallback)[arch]
    except ArtifactUnavailableError as error:
        if not fallback:
            raise
        return error


def consul_artifact() -> Artifact:
    """Return the Consul that a deploy to the lab would install. Skip the test if no source is reachable."""
    skip_unless_linux()
    artifact = _resolve_consul()
    return artifact if isinstance(artifact, Artifact) else pytest.skip(artifact.message)


def consul_binary(directory: Path) -> Path:
    """Return the path of `consul_artifact`'s executable in `directory`."""
    return unpack_binary(consul_artifact(), directory)


def disabled_ports() -> dict[str, int]:
    """Return the `ports` that parallel servers would share. Consul rejects a key that its version does not know."""
    return {"dns": -1, "grpc": -1} | ({"grpc_tls": -1} if consul_artifact().version >= (1, 14) else {})


class RealConsul:
    """A single Consul server. Extra keyword arguments are added to its configuration.

    By default it runs in development mode, which holds the Raft log in memory and elects a leader in milliseconds.
    Pass `durable=True` for a server that will be restarted.
    """

    def __init__(
        self, binary: Path, directory: Path, durable: bool = False, unix_socket: bool = False, **extra_config: Any
    ) -> None:
        self.socket = directory / "http.sock"
        if unix_socket:  # in addition to the TCP port
            extra_config["addresses"] = {"http": f"127.0.0.1 unix://{self.socket}"}
        self._program, self._directory, self._snapshot, self._extra_config = binary, directory, b"", extra_config
        self._durable = durable
        self._ports = dict(zip(("http", "server", "serf_lan", "serf_wan"), free_ports(4), strict=True))
        self._expect, self._process = 1, None
        self._start()

    def _start(self) -> None:
        settings = {
            "node_name": "m1",
            "server": True,
            "bind_addr": "127.0.0.1",
            "disable_update_check": True,
            "data_dir": str(self._directory / "data"),
            "ports": {**self._ports, **disabled_ports()},
            "session_ttl_min": "1s",
            "performance": {"raft_multiplier": 1},
            "log_level": "warn",
            **({"bootstrap_expect": self._expect} if self._durable else {"connect": {"enabled": False}}),
            **self._extra_config,
        }
        (self._directory / "consul.json").write_text(json.dumps(settings))
        argv = [str(self._program), "agent", "-config-file", str(self._directory / "consul.json")]
        if not self._durable:
            argv.append("-dev")
        with (self._directory / "log").open("ab") as log:
            self._process = subprocess.Popen(argv, stdout=log, stderr=log)  # type: ignore[assignment]
        try:
            wait(self._is_ready)
        except AssertionError as error:
            self.stop()
            raise AssertionError((self._directory / "log").read_text()[-2000:]) from error

    def _is_ready(self) -> bool:
        if self._expect > 1:
            return self.call("GET", "/v1/status/leader")[0] == 200
        # Consul holds other requests while there is no leader, and retries them only after a random delay.
        if not self.call("GET", "/v1/status/leader")[2] or self.call("PUT", "/v1/kv/ready", 1)[0] != 200:
            return False
        return bool(self.call("GET", "/v1/health/state/passing")[2])  # sessions require the node's health check

    def call(self, method: str, path: str, body: Any = None, limit: float = 30.0) -> tuple[int, int, Any]:
        code, index, raw = self._raw(method, path, json.dumps(body).encode() if body is not None else b"", limit)
        try:
            return code, index, json.loads(raw)
        except ValueError:
            return code, index, None

    def _raw(self, method: str, path: str, body: bytes, limit: float) -> tuple[int, int, bytes]:
        connection = http.client.HTTPConnection("127.0.0.1", self._ports["http"], timeout=limit)
        try:
            connection.request(method, path, body)
            response = connection.getresponse()
            return response.status, int(response.getheader("X-Consul-Index") or 0), response.read()
        except OSError, http.client.HTTPException:
            return 0, 0, b""
        finally:
            connection.close()

    @property
    def port(self) -> int:
        """The port of the HTTP API."""
        return self._ports["http"]

    def now(self) -> float:
        return time.monotonic()

    def limit(self, seconds: float) -> float:
        return seconds + 30.0

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def stop(self) -> None:
        if self._process is not None:
            self._process.send_signal(signal.SIGKILL)
            self._process.wait()

    def restart(self) -> None:
        assert self._durable, "a server in development mode loses its state"
        self.stop()
        self._start()

    def snapshot(self) -> None:
        self._snapshot = self._raw("GET", "/v1/snapshot", b"", 30.0)[2]

    def restore(self) -> None:
        assert self._raw("PUT", "/v1/snapshot", self._snapshot, 30.0)[0] == 200

    def lose_quorum(self) -> None:
        """Replace the server with a new one that waits for two more peers."""
        self.stop()
        shutil.rmtree(self._directory / "data", ignore_errors=True)
        self._expect, self._durable = 3, True
        self._start()


class ModelConsul:
    """The three simulated servers, queried through the leader."""

    def __init__(self, directory: Path) -> None:
        self._cluster = Cluster(1, directory, workers=False, observe=lambda event, detail: None, agents=False)
        self._client = Process(self._cluster.hosts["m1"], "client")
        self.sleep(1.0)

    def call(self, method: str, path: str, body: Any = None, limit: float = 30.0) -> tuple[int, int, Any]:
        scheduler, responses = self._cluster.scheduler, list[Any]()

        def send() -> None:
            machine, text = self._client.machine, json.dumps(body) if body is not None else ""
            machine.consul.request(task, method, path, text)  # type: ignore[attr-defined]
            responses.append(scheduler.wait(limit))

        task = self._client.spawn(send)
        while not responses:
            scheduler.run(scheduler.now + 0.01)
        if not isinstance(responses[0], tuple):
            return 0, 0, None
        code, index, raw = responses[0]
        try:
            return code, index, json.loads(raw)
        except ValueError:
            return code, index, None

    def now(self) -> float:
        return self._cluster.scheduler.now

    def limit(self, seconds: float) -> float:
        return seconds

    def sleep(self, seconds: float) -> None:
        self._cluster.scheduler.run(self._cluster.scheduler.now + seconds)

    def stop(self) -> None:
        self._cluster.scheduler.stop_all(self._cluster.machines())

    def restart(self) -> None:
        """Restart m1, and force elections until it is the leader again."""
        host = self._cluster.hosts["m1"]
        host.consul.kill()
        host.consul.start()
        self.sleep(2.0)
        raft = self._cluster.raft
        while not raft.has_working_leader() or raft.leader is not raft.servers["m1"]:
            if raft.has_working_leader() and raft.leader:
                raft.step_down(raft.leader)
            self.sleep(0.5)

    def snapshot(self) -> None:
        self._cluster.snapshot = self._cluster.raft.committed_state.copy()

    def restore(self) -> None:
        self._cluster.submit("restore", self._cluster.snapshot)
        self.sleep(0.1)

    def lose_quorum(self) -> None:
        for name in ("m2", "m3"):
            self._cluster.hosts[name].power_off()
        self._cluster.hosts["m1"].consul.kill()
        self._cluster.hosts["m1"].consul.start()
        self.sleep(3.0)
