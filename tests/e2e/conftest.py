"""Fixtures for the end-to-end tests. pytest-docker starts the lab from the same Compose file as `inv lab.up`.

A module uses one of `lab`, `services_lab` and `fresh_lab`. Tests run the toolkit as a process (support/forked_inv.py)
and inspect hosts from the inside (support/namespaces.py), not through the toolkit.

NEXUS_LAB_KEEP=1 leaves the nodes running afterwards. NEXUS_TEST_DEBIAN=13 selects the Debian release of all nodes.
"""

from __future__ import annotations

import os
from collections.abc import Generator, Iterator

import pytest

from fabfile.common.errors import NexusError
from fabfile.lab import compose, engine, nodes
from fabfile.lab.keys import write_if_changed
from tests.e2e.support import host_events
from tests.e2e.support.baseline import Baseline, log, program_settings
from tests.e2e.support.lab import KEEP, RELEASES, Lab
from tests.e2e.support.postgres_fixtures import database, postgres_cluster

__all__ = ["database", "postgres_cluster"]

_BASELINE = pytest.StashKey[Baseline]()
_STARTING_POINTS = frozenset({"fresh_lab", "lab", "services_lab"})


def _starting_points(item: pytest.Item) -> frozenset[str]:
    return _STARTING_POINTS.intersection(getattr(item, "fixturenames", ()))


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Reject modules that mix starting points, and order the others so that they can share one cluster."""
    by_module: dict[object, set[str]] = {}
    for item in items:
        by_module.setdefault(item.path, set()).update(_starting_points(item))
    if mixed := [f"{path} uses {' and '.join(sorted(used))}" for path, used in by_module.items() if len(used) > 1]:
        raise pytest.UsageError(*mixed)
    items.sort(key=lambda item: sorted(by_module[item.path]))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Attach the hosts' recent events to a failure, and keep its damage away from later modules."""
    report = yield
    if report.failed and (baseline := item.config.stash.get(_BASELINE, None)):
        baseline.discard()
        if events := host_events.recent_events():
            report.sections.append(("host events of the last 90 s", events))
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if (baseline := config.stash.get(_BASELINE, None)) and baseline.versions:
        terminalreporter.write_line(f"tested with {', '.join(sorted(baseline.versions))}")


@pytest.fixture(scope="session")
def docker_compose_project_name() -> str:
    return compose.PROJECT


@pytest.fixture(scope="session")
def docker_compose_command() -> str:
    return "docker compose"


@pytest.fixture(scope="session")
def docker_compose_file() -> Iterator[str]:
    """Prepare the engine, the Compose plugin and the node image, and write the Compose file."""
    if nodes.find_lab_in_use():  # `inv test` has asked, but pytest can also run directly
        pytest.exit("the tests would erase the lab that you started\nhint: remove it first: ./inv lab.down", returncode=1)
    nodes.in_use_file().unlink(missing_ok=True)  # its nodes are gone
    nodes.STATE_DIRECTORY.mkdir(parents=True, exist_ok=True, mode=0o700)
    try:
        _, image = nodes.prepare_workstation(log, nodes.STATE_DIRECTORY, RELEASES.nodes)
    except NexusError as error:  # once, instead of a traceback for each test
        pytest.exit(f"{error.message}\nhint: {error.hint}", returncode=1)
    write_if_changed(compose.compose_file(nodes.STATE_DIRECTORY), compose.render_compose(image))
    os.environ.update(engine.docker_environment(nodes.STATE_DIRECTORY))
    yield str(compose.compose_file(nodes.STATE_DIRECTORY))
    if not KEEP:
        nodes.down(log)  # pytest-docker has removed the containers; this also stops an engine that the lab started


@pytest.fixture(scope="session")
def docker_setup() -> list[str]:
    return ["down --volumes --remove-orphans --timeout 0", "up --detach"]


@pytest.fixture(scope="session")
def docker_cleanup() -> list[str]:
    return [] if KEEP else ["down --volumes --timeout 0"]


@pytest.fixture(scope="session")
def baseline(docker_services: object, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Baseline:
    """The running nodes, with an inventory outside the checkout."""
    # The smoke tests and the headline test may need only PyPI and Debian packages.
    others = (i for i in request.session.items if not i.get_closest_marker("smoke") and i.path.parent.name != "headline")
    full_tier = any(map(_starting_points, others))
    settings = program_settings(tmp_path_factory.mktemp("programs"), current_caddy=full_tier)
    request.config.stash[_BASELINE] = Baseline(Lab(tmp_path_factory.mktemp("inventory") / "hosts.yml"), settings)
    return request.config.stash[_BASELINE]


@pytest.fixture(scope="module")
def fresh_lab(baseline: Baseline) -> Lab:
    """Seven new hosts that accept SSH connections. Nothing is deployed."""
    return baseline.new_nodes()


@pytest.fixture(scope="module")
def lab(baseline: Baseline) -> Lab:
    """The deployed, healthy cluster without services."""
    return baseline.cluster(services=False)


@pytest.fixture(scope="module")
def services_lab(baseline: Baseline) -> Lab:
    """The deployed, healthy cluster with the services hello (a command) and boxed (a container)."""
    return baseline.cluster(services=True)


@pytest.fixture
def restored_lab(lab: Lab) -> Iterator[Lab]:
    """`lab`, for tests that change it: a deploy restores it afterwards."""
    yield lab
    lab.deploy()


@pytest.fixture(autouse=True)
def _healthy_cluster(request: pytest.FixtureRequest) -> None:
    """Start every test from a cluster that was checked to be healthy."""
    if used := _starting_points(request.node) - {"fresh_lab"}:
        baseline = request.getfixturevalue("baseline")
        if baseline.destroyed:
            baseline.cluster(services="services_lab" in used)
        baseline.check_health()
