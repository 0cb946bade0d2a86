"""Upgrade of a cluster from a released toolkit to the working tree, with one deploy."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget, RequestSample
from fabfile.lab import demo_services
from fabfile.lab.compose import NODES
from nexus_agents.protocol import keys
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.cluster_state import manager_request
from tests.e2e.support.instances import http_get, instance, network_table
from tests.e2e.support.lab import Lab, plain_services, service_lines
from tests.support.toolkit_releases import RELEASE_COMMITS, checked_out

_WORKERS = ("m1", "w1", "w2")
_HELLO = LoadTarget("127.0.7.6", "hello.lab.test")
_BOXED = LoadTarget("127.0.7.6", "boxed.lab.test")
_DEPLOY_SECONDS = 500
_RATE = 5  # requests per second
_CADDY_INVOCATION = "systemctl show --property InvocationID caddy.service"
# Commits whose clusters must upgrade with one deploy. The last one has the mesh, but no router.
_COMMITS = {**RELEASE_COMMITS, "mesh only": "dfb73325f683a6d1299857cb647267c0dda1b3d8"}
_WRITE_ONCE = "test -e /srv/data/id || cat /proc/sys/kernel/random/uuid >/srv/data/id"
_STORE = {
    "command": ["sh", "-c", f"{_WRITE_ONCE}; exec busybox httpd -f -p 8090 -h /srv/data"],
    "port": 8090,
    "volumes": ["data:/srv/data"],
    "labels": {"host": "w1"},
}


def starts(lab: Lab) -> Counter[str]:
    """Count how often systemd has started an instance of each service."""
    command = "journalctl -q -o cat --output-fields=UNIT _PID=1 JOB_TYPE=start JOB_RESULT=done"
    return Counter(name for host in _WORKERS for name in re.findall(r"^nexus-svc-(\w+)", lab.run(host, command), re.M))


def upgrade(lab: Lab) -> str:
    output = lab.inv_ok("deploy", "--hosts", "all", "--yes", timeout=_DEPLOY_SECONDS)
    print(output)
    return output


def deploy_release(baseline: Baseline, tmp_path: Path, version: str, without: tuple[str, ...] = (), extra: str = "") -> Lab:
    """Deploy hello, boxed and the `extra` lines with a released toolkit, on all hosts except `without`."""
    lab = baseline.new_nodes()
    demo_services.ensure_demo_image()
    lines = lab.inventory.read_text().splitlines(keepends=True)
    lab.inventory.write_text("".join(line for line in lines if line.strip().partition(":")[0] not in without))
    lab.inventory.with_name("services.yml").write_text(plain_services() + extra)
    with checked_out(_COMMITS[version], tmp_path / "toolkit") as toolkit:
        lab.deploy_from(toolkit)
    assert starts(lab) >= Counter(hello=2, boxed=1)
    return lab


def is_one_disconnection(failed: Sequence[RequestSample]) -> bool:
    """Return whether the requests are consecutive, and none got a response."""
    times = [sample.due_s for sample in failed]
    are_consecutive = round((max(times) - min(times)) * _RATE) == len(failed) - 1
    return are_consecutive and all(sample.error.startswith(("SSL", "Connection", "RemoteDisconnected")) for sample in failed)


@contextmanager
def services_undisturbed(lab: Lab, *, restarts_caddy: bool = False, **started: int) -> Iterator[None]:
    """Assert that the block fails no request, and starts exactly the given number of instances of each service.

    With `restarts_caddy`, one consecutive run of requests may fail to connect, because the lab has one load balancer.
    """
    before, caddy = starts(lab), lab.run("lb1", _CADDY_INVOCATION)
    for target in (_HELLO, _BOXED):  # the balancer issues its certificates after the deploy
        fetch = f"curl -fsk --resolve {target.domain}:443:127.0.0.1 https://{target.domain}"
        lab.eventually("lb1", fetch)
    with LoadGenerator(_HELLO, rate=_RATE) as hello, LoadGenerator(_BOXED, rate=_RATE) as boxed:
        yield
        lab.wait_healthy()
    assert (lab.run("lb1", _CADDY_INVOCATION) != caddy) == restarts_caddy
    for failed in (hello.failed(), boxed.failed()):
        assert not failed or (restarts_caddy and is_one_disconnection(failed)), (len(failed), failed[:20])
    assert starts(lab) - before == Counter(started)


def assert_only_the_mesh_is_open(lab: Lab) -> None:
    lab.inv_ok("plan")
    assert not any(e.host_network for service in network_table(lab).services.values() for e in service.endpoints)
    for host in _WORKERS:
        assert keys.INSTANCE_PREFIX not in manager_request(lab, "GET", f"catalog/node/{host}")
        lab.run(host, f"! grep -rs {keys.INSTANCE_PREFIX} /var/lib/consul/services /var/lib/consul/checks")
    members = lab.consul("m1", "members").splitlines()[1:]
    assert all(line.split()[1].startswith("198.19.") for line in members), members
    for node in (node for node in NODES if any(line.startswith(f"{node.name} ") for line in members)):
        assert not re.search("@cluster|old_ports", lab.run(node.name, "nft list table inet nexus"))
        assert f"{node.cluster}:830" not in lab.run(node.name, "ss -ltn")


@pytest.mark.parametrize("version", _COMMITS)
def test_upgrade_from_release_replaces_each_instance_once(baseline: Baseline, tmp_path: Path, version: str) -> None:
    lab = deploy_release(baseline, tmp_path, version)
    with services_undisturbed(lab, restarts_caddy=version == "0.1.0", hello=2, boxed=1):
        upgrade(lab)
    assert_only_the_mesh_is_open(lab)
    rollback = lab.inv("rollback", "--yes")
    assert (rollback.returncode, "joined the mesh" in rollback.stderr) == (1, True), rollback.stderr
    assert lab.inv("service.rollback", "hello", "--yes").returncode == 1
    with services_undisturbed(lab):
        lab.inv_ok("secrets.rotate", "tokens", "--yes", timeout=400)


def test_interrupted_upgrade_is_resumed(baseline: Baseline, tmp_path: Path) -> None:
    lab = deploy_release(baseline, tmp_path, "0.2.0")
    steps = (
        "mesh +testing",
        "s .* restart consul.service",
        "s  workers",
        "routing the service",
        "^services: ",
        "closing the old",
    )
    with services_undisturbed(lab, hello=2, boxed=1):
        for step in steps:
            lab.kill_at(step, "deploy", "--yes")
        upgrade(lab)
    assert_only_the_mesh_is_open(lab)


def test_upgrade_with_one_manager_can_grow_to_three(baseline: Baseline, tmp_path: Path) -> None:
    lab = deploy_release(baseline, tmp_path, "0.2.0", without=("m2", "m3"), extra=service_lines({"store": _STORE}))
    stored = lab.run("w1", "curl -fsS localhost:8090/id")
    with services_undisturbed(lab, hello=2, boxed=1, store=1):
        upgrade(lab)
    assert http_get(lab, instance(lab, "store"), "/id") == stored
    assert_only_the_mesh_is_open(lab)
    added = "".join(f"  m{n}: {{ssh: 127.0.7.{n}, roles: [manager]}}\n" for n in (2, 3))
    lab.inventory.write_text(lab.inventory.read_text().replace("\nhosts:\n", f"\nhosts:\n{added}"))
    with services_undisturbed(lab):
        lab.deploy()
    lab.inv_ok("verify")


def test_old_instance_keeps_serving_and_calling_if_its_new_version_fails(baseline: Baseline, tmp_path: Path) -> None:
    """The old container is on Docker's default bridge, and has only its hosts file to find the new instances."""
    lab = deploy_release(baseline, tmp_path, "0.2.0", without=("m2", "m3"))
    [host] = (host for host in _WORKERS if lab.run(host, "docker ps -q"))
    file = lab.inventory.with_name("services.yml")
    file.write_text(plain_services().replace("port: 8081", "port: 8081\n    entrypoint: [/missing]"))
    result = lab.inv("deploy", "--yes", timeout=_DEPLOY_SECONDS)
    assert (result.returncode, "the old ports stay open" in result.stderr) == (1, True), result.stderr
    assert not any(endpoint.host_network for endpoint in network_table(lab).services["hello"].endpoints)
    for _ in range(10):
        assert "hello from" in lab.run(host, "timeout 10 docker exec nexus-svc-boxed busybox wget -qO- http://hello:8080/")
    lab.run("lb1", f"curl -fsk --resolve {_BOXED.domain}:443:127.0.0.1 https://{_BOXED.domain}")
    file.write_text(plain_services())
    upgrade(lab)
    assert_only_the_mesh_is_open(lab)
