"""The same Compose files under Docker Compose and, once imported, under Nexus Ops.

Compose runs on the spare node. Each behavior test runs once for each platform, with the same assertions.
"""

from __future__ import annotations

import json
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from fabfile.lab.compose import NODES, SPARE, container_name
from fabfile.lab.demo_services import BUILD_SCRIPT, DEMO_IMAGE
from tests.e2e.support.lab import Lab, eventually, service_lines
from tests.support.compose_config import find_differences

ADDRESSES = {node.name: node.cluster for node in NODES}
SAMPLES = Path(__file__).with_name("compose_samples")
OUTSIDER = "m2"  # runs no services


def server(name: str, port: int = 80, **settings: Any) -> dict[str, Any]:
    """Return a Compose service that responds with its name."""
    script = f"echo {name} >/www/index.html; exec /bin/busybox httpd -f -p {port} -h /www"
    return {name: {"image": DEMO_IMAGE, "command": ["/bin/busybox", "sh", "-c", script], "init": True, **settings}}


STACKS: dict[str, dict[str, Any]] = {
    "ports": {"services": server("queue", 6379, expose=[6379]) | server("cache", 6379)},
    "isolation": {
        "networks": {"front": None, "back": {"internal": True}},
        "services": {
            **server("edge", networks=["front"]),
            **server("app", networks=["front", "back"]),
            **server("db", networks=["back"]),
            **server("offline", network_mode="none"),
        },
    },
    "names": {
        "services": {
            **server("mail", hostname="mx", container_name="the_mail", networks={"default": {"aliases": ["smtp.test"]}}),
            **server("client", links=["mail:relay"]),
        },
    },
    "publish": {"services": server("admin", ports=["7001:80", "127.0.0.1:7002:80", "${ADDRESS}:7003:80"])},
}


@dataclass(frozen=True)
class Platform:
    """The running stacks. `containers` has the host and the container of each service."""

    lab: Lab
    containers: dict[str, tuple[str, str]]

    def run(self, service: str, script: str) -> str:
        """Run a script in the service's container, which must be running, and return its output."""
        host, container = self.containers[service]
        return self.lab.run(host, f"docker exec {container} /bin/busybox sh -c {shlex.quote(f'{script}; true')}").strip()

    def fetch(self, service: str, address: str) -> str:
        """Return the name of the service that responds, or an empty string."""
        return self.run(service, f"/bin/busybox timeout 5 /bin/busybox wget -qO- http://{address}/")

    def wait_for(self, client: str, address: str, expected: str) -> None:
        eventually(lambda: self.fetch(client, address) == expected, describe=lambda: f"{client} -> {address}")

    def addresses(self, service: str) -> list[str]:
        lines = self.run(service, "/bin/busybox ip -4 -o address").splitlines()
        return [line.split()[3].partition("/")[0] for line in lines if line.split()[1] != "lo"]

    def reaches_outside(self, service: str) -> bool:
        """Connect to the load balancer's public address, which stands in for the internet."""
        return self.run(service, f"/bin/busybox nc -w 5 {ADDRESSES['lb1']} 80 -e /bin/busybox true && echo yes") == "yes"


@pytest.fixture(scope="module")
def compose_program(docker_compose_file: str) -> Path:
    """The Compose plugin that the lab uses."""
    plugins = json.loads(subprocess.check_output(["docker", "info", "--format", "{{json .ClientInfo.Plugins}}"]))
    return next(Path(plugin["Path"]).resolve() for plugin in plugins if plugin["Name"] == "compose")


def under_compose(lab: Lab, program: Path) -> Platform:
    lab.run(SPARE, "sh -s", stdin=BUILD_SCRIPT)
    lab.run(SPARE, "mkdir -p /opt/stacks")
    subprocess.run(["docker", "cp", str(program), f"{container_name(SPARE)}:/opt/stacks/compose"], check=True)
    subnets = (f"198.18.{n}.0/24" for n in range(100, 120))  # Docker's own pools are outside the range for testing
    containers = {}
    for name, stack in STACKS.items():
        pools = {key: {"ipam": {"config": [{"subnet": next(subnets)}]}} for key in stack.get("networks", ["default"])}
        lab.run(SPARE, f"cat >/opt/stacks/{name}.yml", stdin=yaml.safe_dump(stack))
        lab.run(SPARE, f"cat >/opt/stacks/{name}-pools.yml", stdin=yaml.safe_dump({"networks": pools}))
        compose = f"cd /opt/stacks && ADDRESS={ADDRESSES[SPARE]} ./compose -p {name} -f {name}.yml -f {name}-pools.yml"
        lab.run(SPARE, f"{compose} up --detach")
        containers |= {key: (SPARE, lab.run(SPARE, f"{compose} ps --quiet {key}").strip()) for key in stack["services"]}
    return Platform(lab, containers)


def under_nexus(lab: Lab, directory: Path) -> Platform:
    services, networks = {}, {}
    for name, stack in STACKS.items():
        (file := directory / f"{name}.yml").write_text(yaml.safe_dump(stack))
        imported = yaml.safe_load(lab.inv("service.import", str(file), env={"ADDRESS": ADDRESSES["w1"]}).stdout)
        services |= imported["services"]
        networks |= imported.get("networks", {})
    # The only edit: placement, so that the tests cover connections on one host and between hosts.
    hosts = {name: "w2" if name in ("app", "client") else "w1" for name in services}
    lines = service_lines({name: {**service, "labels": {"host": hosts[name]}} for name, service in services.items()})
    file = lab.inventory.with_name("services.yml")
    file.write_text(f"{file.read_text()}{lines}networks: {json.dumps(networks)}\n")
    lab.inv_ok("service.deploy", "--yes")
    return Platform(lab, {name: (host, f"nexus-svc-{name}") for name, host in hosts.items()})


@pytest.fixture(scope="module", params=["compose", "nexus"])
def platform(
    request: pytest.FixtureRequest, services_lab: Lab, compose_program: Path, tmp_path_factory: pytest.TempPathFactory
) -> Platform:
    if request.param == "compose":
        return under_compose(services_lab, compose_program)
    return under_nexus(services_lab, tmp_path_factory.mktemp("stacks"))


def test_two_services_keep_the_same_port(platform: Platform) -> None:
    for client in ("queue", "cache"):
        for name in ("queue", "cache"):
            platform.wait_for(client, f"{name}:6379", name)
    assert platform.run("queue", 'echo "${PORT-unset}"') == "unset"


def test_only_services_on_a_common_network_connect(platform: Platform) -> None:
    for client, name in (("edge", "app"), ("app", "edge"), ("app", "db"), ("db", "app")):
        platform.wait_for(client, name, name)
    separated = (("edge", "db"), ("db", "edge"), ("queue", "app"))
    attempts = [("db", "edge"), *((client, platform.addresses(name)[0]) for client, name in separated)]
    with ThreadPoolExecutor() as pool:  # each one may wait for its timeout
        assert list(pool.map(lambda attempt: platform.fetch(*attempt), attempts)) == [""] * len(attempts)


def test_internal_network_and_none_have_no_way_out(platform: Platform) -> None:
    assert [name for name in ("edge", "app", "db", "offline") if platform.reaches_outside(name)] == ["edge", "app"]
    platform.wait_for("offline", "127.0.0.1", "offline")
    assert platform.addresses("offline") == []


def test_every_name_of_a_service_resolves(platform: Platform) -> None:
    for name in ("mail", "mx", "the_mail", "smtp.test", "relay"):
        platform.wait_for("client", name, "mail")
    assert platform.run("mail", "/bin/busybox hostname") == "mx"


def test_published_port_is_open_only_on_its_address(platform: Platform) -> None:
    host = platform.containers["admin"][0]

    def open_ports(client: str, address: str) -> list[int]:
        command = f"timeout 5 busybox wget -qO- http://{address}"
        return [port for port in (7001, 7002, 7003) if "admin" in platform.lab.run(client, f"{command}:{port}", check=False)]

    eventually(lambda: 7001 in open_ports(OUTSIDER, ADDRESSES[host]))
    assert open_ports(OUTSIDER, ADDRESSES[host]) == [7001, 7003]
    assert open_ports(host, "127.0.0.1") == [7001, 7002]


@pytest.mark.parametrize("name", STACKS)
def test_stack_is_read_like_compose_reads_it(name: str, compose_program: Path, tmp_path: Path) -> None:
    (file := tmp_path / "compose.yml").write_text(yaml.safe_dump(STACKS[name]))
    assert find_differences(compose_program, file, {"ADDRESS": ADDRESSES["w1"]}) == {}


@pytest.mark.parametrize("variables", [{}, {"TAG": "2", "EMPTY": "", "COMPOSE_PROFILES": "debug", "BIND": "192.0.2.1"}])
def test_syntax_sample_is_read_like_compose_reads_it(variables: dict[str, str], compose_program: Path) -> None:
    assert find_differences(compose_program, SAMPLES / "compose.yml", variables) == {}
