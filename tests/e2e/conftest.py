"""The lab for tests: pytest-docker starts new nodes from the same Compose file as `inv lab.up`, and removes them.

Tests look at hosts from inside (namespaces.py), not through the toolkit. They run the toolkit as a process: a fork
(forked_inv.py) or a new interpreter. NEXUS_LAB_KEEP=1 keeps the lab afterwards, and starts from a running one.
NEXUS_TEST_DEBIAN=13 has all nodes run that Debian.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Generator, Iterator

import pytest

from fabfile.lab import compose, engine, nodes
from fabfile.lab import compose_plugin as plugin
from fabfile.lab import node_image as image
from fabfile.lab import service_image as images
from fabfile.lab.keys import key_file, known_hosts_file, write
from tests.e2e.support import host_events
from tests.e2e.support.lab import KEEP, RELEASES, ROOT, Lab, plain_services, wipe


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Tests of the first deploy run first, on new hosts. The others use the lab as those tests leave it; those with services
    come last, for others wipe hosts that services would run on; the Debian 13 among them at the very end, for its image
    is built meanwhile."""

    def order(item: pytest.Item) -> tuple[bool, bool, bool]:
        fixtures = getattr(item, "fixturenames", ())
        return "watched" not in fixtures, "services_lab" in fixtures, "mixed_lab" in fixtures

    items.sort(key=order)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """The report of a failed test also says what the hosts went through."""
    report = yield
    if report.failed and (events := host_events.recent()):
        report.sections.append(("the hosts' last 90 s", events))
    return report


def _say(text: str) -> None:
    print(f"lab: {text}", file=sys.stderr, flush=True)


@pytest.fixture(scope="session")
def docker_compose_project_name() -> str:
    return compose.PROJECT


@pytest.fixture(scope="session")
def docker_compose_command() -> str:
    return "docker compose"


@pytest.fixture(scope="session")
def docker_compose_file() -> Iterator[str]:
    """Writes the lab's Compose file, after making sure of the engine, the Compose plugin and the node image."""
    nodes.STATE.mkdir(parents=True, exist_ok=True, mode=0o700)
    docker = engine.ensure(nodes.STATE, _say)
    plugin.ensure(docker, nodes.STATE, _say)
    write(compose.compose_file(nodes.STATE), compose.render(image.ensure(docker, nodes.STATE, _say, RELEASES.nodes)))
    os.environ.update(engine.environment(nodes.STATE))
    yield str(compose.compose_file(nodes.STATE))
    if not KEEP:
        nodes.down(_say)  # pytest-docker has removed the containers; this stops the engine, if we started it


@pytest.fixture(scope="session")
def docker_setup() -> list[str]:
    return ["up --detach"] if KEEP else ["down --volumes --remove-orphans --timeout 2", "up --detach"]


@pytest.fixture(scope="session")
def docker_cleanup() -> list[str]:
    return [] if KEEP else ["down --volumes --timeout 2"]


@pytest.fixture(scope="session")
def fresh_lab(docker_services: object, tmp_path_factory: pytest.TempPathFactory) -> Lab:
    """Seven hosts that run and answer by SSH, and an inventory. Nothing is deployed."""
    assert docker_services
    nodes.up(_say)
    home = tmp_path_factory.mktemp("inventory")
    shutil.copy(known_hosts_file(nodes.STATE), home / "known_hosts")
    shipped = (ROOT / "hosts.yml").read_text()
    (home / "hosts.yml").write_text(
        shipped.replace(".nexus/lab-nodes/id_ed25519", str(key_file(nodes.STATE))).replace(
            ".nexus/lab-nodes/known_hosts", "known_hosts"
        )
    )
    for program, variable in (("consul", "NEXUS_TEST_CONSUL"), ("caddy", "NEXUS_TEST_CADDY")):
        if binary := os.environ.get(variable):  # tests run against the binary that it names
            with (home / "hosts.yml").open("a") as more:
                more.write(f"\n{program}: {{binary: {binary}}}\n")
    return Lab(home / "hosts.yml")


@pytest.fixture(scope="session")
def lab(fresh_lab: Lab) -> Lab:
    """The lab with the deployed cluster, without services."""
    if KEEP and not fresh_lab.state.exists():
        wipe(fresh_lab)
    before = fresh_lab.deployed
    output = fresh_lab.deploy()
    assert before or "deployed: 6 of 6 hosts changed, verified" in output
    return fresh_lab


@pytest.fixture
def restored_lab(lab: Lab) -> Iterator[Lab]:
    """The deployed lab, for tests that change it: a deploy restores it afterwards."""
    yield lab
    lab.deploy()


@pytest.fixture(scope="session")
def services_lab(lab: Lab) -> Iterator[Lab]:
    """The lab with hello and boxed, all passing. They run from the first test that needs them to the end."""
    images.ensure()
    (lab.inventory.parent / "services.yml").write_text(plain_services())
    output = lab.deploy()
    assert "as wanted" in output
    yield lab
    if KEEP:
        (lab.inventory.parent / "services.yml").write_text("services: {}\n")
        lab.deploy()
