"""Upgrade of a cluster from a released toolkit to the working tree, with one deploy."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget
from fabfile.lab import demo_services
from fabfile.lab.compose import NODES
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.lab import Lab, plain_services
from tests.support.toolkit_releases import RELEASE_COMMITS, checked_out

_WORKERS = ("m1", "w1", "w2")
_HELLO = LoadTarget("127.0.7.6", "hello.lab.test")
_BOXED = LoadTarget("127.0.7.6", "boxed.lab.test")


def running_instances(lab: Lab) -> set[tuple[str, str]]:
    """Return the host and the systemd invocation ID of each instance. Every start gets a new ID."""
    show = (
        "for name in hello boxed; do systemctl is-active --quiet nexus-svc-$name &&"
        " systemctl show --value --property InvocationID nexus-svc-$name; done; true"
    )
    return {(host, invocation) for host in _WORKERS for invocation in lab.run(host, show).split()}


def deploy_release(baseline: Baseline, tmp_path: Path, version: str, without: tuple[str, ...] = ()) -> Lab:
    """Deploy hello and boxed with a released toolkit, on all hosts except `without`."""
    lab = baseline.new_nodes()
    demo_services.ensure_demo_image()
    lines = lab.inventory.read_text().splitlines(keepends=True)
    lab.inventory.write_text("".join(line for line in lines if line.strip().partition(":")[0] not in without))
    lab.inventory.with_name("services.yml").write_text(plain_services())
    with checked_out(RELEASE_COMMITS[version], tmp_path / "toolkit") as toolkit:
        lab.deploy_from(toolkit)
    assert len(running_instances(lab)) == 3  # two of hello and one of boxed
    return lab


@contextmanager
def services_undisturbed(lab: Lab) -> Iterator[None]:
    """Assert that the block restarts no instance and fails no request."""
    before = running_instances(lab)
    for target in (_HELLO, _BOXED):  # the balancer issues its certificates after the deploy
        fetch = f"curl -fsk --resolve {target.domain}:443:127.0.0.1 https://{target.domain}"
        lab.eventually("lb1", fetch)
    with LoadGenerator(_HELLO, rate=5) as hello, LoadGenerator(_BOXED, rate=5) as boxed:
        yield
        lab.wait_healthy()
    assert not (failed := [*hello.failed(), *boxed.failed()]), (len(failed), failed[:5])
    assert running_instances(lab) == before


def assert_only_the_mesh_is_open(lab: Lab) -> None:
    lab.inv_ok("plan")
    members = lab.consul("m1", "members").splitlines()[1:]
    assert all(line.split()[1].startswith("198.19.") for line in members), members
    for node in (node for node in NODES if any(line.startswith(f"{node.name} ") for line in members)):
        assert "@cluster" not in lab.run(node.name, "nft list table inet nexus")
        assert f"{node.cluster}:830" not in lab.run(node.name, "ss -ltn")


@pytest.mark.parametrize("version", RELEASE_COMMITS)
def test_upgrade_from_release_restarts_no_service(baseline: Baseline, tmp_path: Path, version: str) -> None:
    lab = deploy_release(baseline, tmp_path, version)
    with services_undisturbed(lab):
        lab.deploy()
    assert_only_the_mesh_is_open(lab)
    rollback = lab.inv("rollback", "--yes")
    assert (rollback.returncode, "joined the mesh" in rollback.stderr) == (1, True), rollback.stderr
    with services_undisturbed(lab):
        lab.inv_ok("secrets.rotate", "tokens", "--yes", timeout=400)


def test_interrupted_upgrade_is_resumed(baseline: Baseline, tmp_path: Path) -> None:
    lab = deploy_release(baseline, tmp_path, "0.2.0")
    with services_undisturbed(lab):
        for step in ("mesh +testing", "restart consul.service", "s  workers", "closing the old ports"):
            lab.kill_at(step, "deploy", "--yes")
        lab.deploy()
    assert_only_the_mesh_is_open(lab)


def test_upgrade_with_one_manager_can_grow_to_three(baseline: Baseline, tmp_path: Path) -> None:
    lab = deploy_release(baseline, tmp_path, "0.2.0", without=("m2", "m3"))
    with services_undisturbed(lab):
        lab.deploy()
    assert_only_the_mesh_is_open(lab)
    added = "".join(f"  m{n}: {{ssh: 127.0.7.{n}, roles: [manager]}}\n" for n in (2, 3))
    lab.inventory.write_text(lab.inventory.read_text().replace("\nhosts:\n", f"\nhosts:\n{added}"))
    with services_undisturbed(lab):
        lab.deploy()
    lab.inv_ok("verify")
