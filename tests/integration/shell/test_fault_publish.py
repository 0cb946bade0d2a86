"""Tests for the bad-release fault in scripts/fault, with a real Consul server."""

from __future__ import annotations

import base64
import gzip
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from fabfile.config.model.routes import ServiceRoute
from fabfile.config.model.service import Service, Services, desired_routes, desired_services
from fabfile.session.artifacts.agents import build_agents
from fabfile.session.facts.paths import AGENT_ZIPAPP
from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.spec import CheckKind, ContainerOptions, HealthCheck
from tests.integration.shell.test_fault_sh import simulate_reboot
from tests.sim.consul_model.backends import RealConsul, consul_binary
from tests.support.hosts.fault_host import FaultyHost, faulty_host, wait_until

pytestmark = pytest.mark.slow
WEB = Service(
    name="web",
    check=HealthCheck(kind=CheckKind.TCP),
    command=("run",),
    port=8080,
    route=ServiceRoute(domain="web.test"),
    release=("migrate",),
)
API = Service(
    name="api", check=HealthCheck(kind=CheckKind.TCP), image="api:1", port=8081, options=ContainerOptions(init=False)
)
OLDER = {"revision": "older"}


class ManagerHost(FaultyHost):
    """A manager with Consul's KV store."""

    consul: RealConsul

    def get(self, key: str) -> Any:
        _, _, entries = self.consul.call("GET", f"/v1/kv/{key}")
        return json.loads(base64.b64decode(entries[0]["Value"])) if entries else None

    def put(self, key: str, value: Any) -> None:
        assert self.consul.call("PUT", f"/v1/kv/{key}", to_data(value))[0] == 200

    def deploy(self, *services: Service) -> None:
        config = Services(services, Path("services.yml"))
        self.put(keys.DESIRED_SERVICES, desired_services(config))
        self.put(keys.ROUTES, desired_routes(config))

    def spec(self, name: str = "web") -> Any:
        return self.get(keys.DESIRED_SERVICES)["services"][name]


@pytest.fixture(scope="module")
def consul(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealConsul]:
    directory = tmp_path_factory.mktemp("consul")
    server = RealConsul(consul_binary(directory), directory, unix_socket=True)
    yield server
    server.stop()


@pytest.fixture
def host(consul: RealConsul, tmp_path: Path) -> Iterator[ManagerHost]:
    with faulty_host("dash", tmp_path) as manager:
        manager.__class__ = ManagerHost
        assert isinstance(manager, ManagerHost)
        manager.consul = consul
        script = manager.script.read_text().replace("/run/consul/http.sock", str(consul.socket))
        manager.script.write_text(script)
        agents = manager.root / AGENT_ZIPAPP.lstrip("/")
        agents.parent.mkdir(parents=True, exist_ok=True)
        agents.write_bytes(gzip.decompress(Path(build_agents(tmp_path / "cache").compressed_path).read_bytes()))
        settings = manager.root / "etc/nexus"
        settings.mkdir()
        (settings / "orchestrator.json").write_text("{}")
        (settings / "secret-orchestrator-token").write_text("\n")
        manager.deploy(WEB, API)
        manager.put(keys.PREVIOUS_VERSIONS.of("web"), OLDER)
        consul.call("DELETE", f"/v1/kv/{keys.PREVIOUS_VERSIONS}api")
        yield manager


@pytest.mark.parametrize("name", ["web", "api"])
def test_bad_release_is_published_and_reverted(host: ManagerHost, name: str) -> None:
    """The bad version has another command and revision and no release command. The previous version is untouched."""
    original, previous = host.get(keys.DESIRED_SERVICES), host.get(keys.PREVIOUS_VERSIONS.of(name))
    host.arm_and_inject("bad-release", name)
    assert host.observe() == "present"
    old, bad = original["services"][name], host.spec(name)
    assert {key for key in old | bad if old.get(key) != bad.get(key)} == (
        {"command", "revision", "release"} if name == "web" else {"options", "revision"}
    )
    assert host.get(keys.PREVIOUS_VERSIONS.of(name)) == previous
    assert host.revert() == ("reverted",)
    assert (host.get(keys.DESIRED_SERVICES), host.get(keys.PREVIOUS_VERSIONS.of(name))) == (original, previous)


def test_revert_preserves_deploy_made_during_fault(host: ManagerHost) -> None:
    """Covers both a new version of the target and a change to another service."""
    newer = Service(name="web", check=HealthCheck(kind=CheckKind.TCP), command=("run", "faster"), port=8080)
    host.arm_and_inject("bad-release", "web")
    good = host.get(keys.PREVIOUS_VERSIONS.of("web"))
    host.deploy(newer)
    deployed = host.get(keys.DESIRED_SERVICES)
    assert host.observe() == "absent"
    assert host.revert() == ("reverted",)
    assert (host.get(keys.DESIRED_SERVICES), host.get(keys.PREVIOUS_VERSIONS.of("web"))) == (deployed, good)

    host.deploy(WEB, API)
    host.arm_and_inject("bad-release", "web")
    value = host.get(keys.DESIRED_SERVICES)
    host.put(keys.DESIRED_SERVICES, {**value, "services": {"web": value["services"]["web"]}})
    assert host.revert() == ("reverted",)
    assert host.get(keys.DESIRED_SERVICES) == to_data(desired_services(Services((WEB,), Path("x"))))


def test_timer_reverts_bad_release_even_after_reboot(host: ManagerHost) -> None:
    """Consul starts after the unit that reverts faults at boot, so that unit arms a new timer instead."""
    original = host.get(keys.DESIRED_SERVICES)
    with host.timers_held():
        host.arm_and_inject("bad-release", "web")
        assert host.get(keys.DESIRED_SERVICES) != original
    assert wait_until(lambda: host.get(keys.DESIRED_SERVICES) == original)
    assert wait_until(lambda: not host.fault_dir.exists())
    host.arm_and_inject("bad-release", "web")
    simulate_reboot(host)
    with host.timers_held():
        assert host.run("revert", host.id, "--boot").lines == ("armed",)
        assert host.spec()["revision"] == host.id
    assert wait_until(lambda: host.get(keys.DESIRED_SERVICES) == original)


def test_invalid_target_or_non_manager_host_is_refused(host: ManagerHost) -> None:
    """The target is checked against Consul, not against the operator's services.yml."""
    host.deploy(Service(name="web", check=HealthCheck(kind=CheckKind.TTL), command=("run",)))
    assert "ttl health check" in host.arm("bad-release", "web").lines[0]
    assert host.arm("bad-release", "gone").lines == ("refused gone is not a service in this cluster",)
    (host.root / AGENT_ZIPAPP.lstrip("/")).write_text("raise SystemExit(2)")  # a usage error
    assert "too old" in host.arm("bad-release", "web").lines[0]
    (host.root / "etc/nexus/orchestrator.json").unlink()
    assert host.arm("bad-release", "web").lines[0].startswith("refused this host is not a manager")
    assert not host.fault_dir.exists()


def test_fault_counts_as_present_while_consul_is_unreachable(host: ManagerHost) -> None:
    """The state is unknown, so the timer must try again."""
    host.arm_and_inject("bad-release", "web")
    host.deploy(WEB, API)
    host.put(keys.PREVIOUS_VERSIONS.of("web"), OLDER)
    assert host.observe() == "absent"
    text = host.script.read_text()
    host.script.write_text(text.replace(str(host.consul.socket), "/nonexistent/http.sock"))
    assert host.observe() == "present"
    host.script.write_text(text)
    assert host.revert() == ("reverted",)
