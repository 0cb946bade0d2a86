"""Validate the fake Caddy by running the balancer's admin API client against it and against a real Caddy."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Protocol

import pytest

from nexus_agents.balancer.caddy.admin import CaddyAdmin, CaddyUnreachableError, ConfigRejectedError
from nexus_agents.balancer.caddy.config import build_config, with_id
from tests.sim.fakes.caddy import REJECTED_DOMAIN
from tests.support.caddy.binaries import free_ports, newest_in_cache
from tests.support.messages import make_route

from .agents import loaded
from .cluster import Cluster
from .scheduler import Process
from .services import BALANCER


class Proxy(Protocol):
    """A Caddy instance, real or fake."""

    def runs(self, config_id: str) -> bool: ...
    def load(self, config: bytes) -> bool:
        """Load a configuration and return whether it was accepted."""
        ...

    def configuration(self) -> Any: ...
    def restart(self) -> None: ...
    def stop(self) -> None: ...


class RealCaddy:
    def __init__(self, directory: Path) -> None:
        self._program, self._directory = newest_in_cache(directory), directory
        self._caddy = CaddyAdmin(str(directory / "admin.sock"))
        self._start()

    def _start(self) -> None:
        (self._directory / "Caddyfile").write_text(f"{{\n admin unix/{self._directory}/admin.sock\n}}\n")
        argv = [self._program, "run", "--config", str(self._directory / "Caddyfile"), "--adapter", "caddyfile"]
        with (self._directory / "log").open("ab") as log:
            self._process = subprocess.Popen(argv, env={"HOME": str(self._directory)}, stdout=log, stderr=log)
        deadline = time.monotonic() + 60
        while not self._is_responsive():
            alive = self._process.poll() is None
            assert alive, (self._directory / "log").read_text()[-2000:]
            assert time.monotonic() < deadline
            time.sleep(0.05)

    def _is_responsive(self) -> bool:
        try:
            self._caddy.is_running_config("any")
        except CaddyUnreachableError:
            return False
        return True

    def runs(self, config_id: str) -> bool:
        return self._caddy.is_running_config(config_id)

    def configuration(self) -> Any:
        return self._caddy.get_config()

    def load(self, config: bytes) -> bool:
        try:
            self._caddy.load(config)
        except ConfigRejectedError:
            return False
        return True

    def restart(self) -> None:
        self.stop()
        self._start()

    def stop(self) -> None:
        self._process.kill()
        self._process.wait()


class ModelCaddy:
    def __init__(self, directory: Path) -> None:
        self._cluster = Cluster(1, directory, False, lambda event, detail: None, agents=False, balancer=True)
        self._host = self._cluster.hosts[BALANCER]
        self._client, self._caddy = Process(self._host, "client"), loaded.caddy_admin.CaddyAdmin("")
        self._cluster.scheduler.run(2.0)

    def _call(self, function: Callable[[], Any]) -> Any:
        results = list[Any]()
        self._client.spawn(lambda: results.append(function()))
        self._cluster.scheduler.run(self._cluster.scheduler.now + 1.0)
        return results[0]

    def runs(self, config_id: str) -> bool:
        return bool(self._call(lambda: self._caddy.is_running_config(config_id)))

    def configuration(self) -> Any:
        return self._call(self._caddy.get_config)

    def load(self, config: bytes) -> bool:
        def load() -> bool:
            try:
                self._caddy.load(config)
            except loaded.caddy_admin.ConfigRejectedError:
                return False
            return True

        return bool(self._call(load))

    def restart(self) -> None:
        assert self._host.caddy is not None
        self._host.caddy.kill()
        self._cluster.scheduler.run(self._cluster.scheduler.now + 2.0)

    def stop(self) -> None:
        self._cluster.scheduler.stop_all(self._cluster.machines())


@pytest.fixture(params=[ModelCaddy, RealCaddy], ids=["model", "caddy"])
def caddy(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Proxy]:
    proxy = request.param(tmp_path)
    try:
        yield proxy
    finally:
        proxy.stop()


def test_config_survives_rejected_load_but_not_restart(caddy: Proxy, tmp_path: Path) -> None:
    """An accepted configuration becomes active, a rejected one changes nothing, and a restart clears it."""
    http, https = free_ports(2)
    settings = {
        "http_port": http,
        "https_port": https,
        "access_log": f"{tmp_path}/access.log",
        "internal": True,
        "bind": "127.0.0.1",
        "listen": f"unix/{tmp_path}/admin.sock",
    }

    config = build_config([make_route(domain="web.test")], settings)
    (good, text), (bad, bad_text) = with_id(config), with_id({**config, "apps": {REJECTED_DOMAIN: {}}})
    assert [caddy.runs(good), caddy.load(text), caddy.runs(good)] == [False, True, True]
    assert [caddy.load(bad_text), caddy.runs(bad), caddy.runs(good)] == [False, False, True]
    assert caddy.configuration() == json.loads(text)
    caddy.restart()
    assert caddy.configuration() != json.loads(text)
    assert [caddy.runs(good), caddy.load(text), caddy.runs(good)] == [False, True, True]
