"""Three hosts with all roles, 1 GB and one core each, whose services use all the CPU or memory."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import yaml

from fabfile.lab import demo_services
from fabfile.lab.compose import container_name
from nexus_agents.protocol.capacity import allocatable_mb
from tests.e2e.support.cluster_state import manager_request, primary
from tests.e2e.support.lab import MANAGERS, Lab, service_lines

ROLES = ["manager", "worker", "loadbalancer"]
DOCKER_DRIVERS = {"m1": "cgroupfs", "m2": "systemd", "m3": "cgroupfs"}
LOAD_SECONDS = 15  # longer than the lease, and than it takes to declare a host dead
# Runs the script that a test provides. It never exits, so that the service does not back off.
_RUNNER = "while :; do [ ! -e /srv/load/$NEXUS_SERVICE ] || /bin/busybox sh /srv/load/$NEXUS_SERVICE; sleep 1; done"
_HOG = {"replicas": "all", "volumes": ["/srv/load:/srv/load:ro"]}
_SERVICES = {
    "command": {**_HOG, "source": "dist/{arch}", "build": "install -D run dist/{arch}/run", "command": "./run"},
    "container": {
        **_HOG,
        "image": demo_services.DEMO_IMAGE,
        "network": "none",
        "args": ["/bin/busybox", "sh", "-c", _RUNNER],
    },
    # It holds most of the slice's memory, so it would be the first victim if all services had the same OOM score.
    "database": {
        "replicas": "all",
        "memory": "320M",
        "command": ["python3", "-c", "import time; data = b'x' * (280 << 20); time.sleep(1e6)"],
    },
}
_BURN_CPU = "for _ in $(seq 32); do while [ -e $0 ]; do :; done & done; wait"
_EAT_MEMORY = "tail /dev/zero"
_FILL_PAGE_CACHE = "truncate -s 2G /big; while [ -e $0 ]; do dd if=/big of=/dev/null bs=1M 2>/dev/null; done; rm /big"
_PROTECTED_UNITS = "consul caddy docker nexus-mesh nexus-orchestrator nexus-worker nexus-balancer nexus-svc-database*"


def resize(host: str, megabytes: int, *options: str) -> None:
    limits = [f"--memory={megabytes}m", f"--memory-swap={megabytes}m", *options]
    subprocess.run(["docker", "update", *limits, container_name(host)], check=True, capture_output=True)


@pytest.fixture(scope="module")
def small(fresh_lab: Lab) -> Lab:
    lab = fresh_lab
    for index, (host, driver) in enumerate(DOCKER_DRIVERS.items()):
        core = index % int(lab.run(host, "nproc"))
        resize(host, 1024, f"--cpuset-cpus={core}")
        settings = json.dumps({"exec-opts": [f"native.cgroupdriver={driver}"]})
        lab.run(host, "mkdir -p /etc/docker /srv/load; cat >/etc/docker/daemon.json; systemctl stop docker", stdin=settings)
    demo_services.ensure_demo_image(MANAGERS)
    inventory = yaml.safe_load(lab.inventory.read_text())
    inventory["hosts"] = {host: {**inventory["hosts"][host], "roles": ROLES} for host in MANAGERS}
    lab.inventory.write_text(yaml.safe_dump(inventory))
    lab.inventory.with_name("services.yml").write_text(f"services:\n{service_lines(_SERVICES)}")
    lab.inventory.with_name("run").write_text(f"#!/bin/busybox sh\n{_RUNNER}\n")
    lab.inv_ok("deploy", "--hosts", "all", "--yes", timeout=400)
    lab.wait_healthy()
    return lab


def read_slice(lab: Lab, host: str, v2: str, v1: str) -> str:
    """Read a file of the slice's memory controller, given its name in each cgroup version."""
    return lab.run(host, f"cd /sys/fs/cgroup; cat nexus.slice/{v2} || cat memory/nexus.slice/{v1}")


def limit_hits(lab: Lab, host: str) -> int:
    """Return how often the slice has reached its memory limit."""
    words = read_slice(lab, host, "memory.events.local", "memory.failcnt").split()
    return int(words[words.index("max") + 1] if "max" in words else words[0])


def cluster_history(lab: Lab) -> dict[str, object]:
    """Return values that change with every election, host failure and restart of a protected unit."""
    failures = "journalctl -u consul -o cat | grep EventMemberFailed || :"
    return {
        "primary": primary(lab),
        "raft term": json.loads(manager_request(lab, "GET", "agent/self"))["Stats"]["raft"]["term"],
        "failures": [lab.run(host, failures) for host in MANAGERS],
        "pids": [lab.run(host, f"systemctl show -p Id,MainPID {_PROTECTED_UNITS}") for host in MANAGERS],
    }


@contextmanager
def load(lab: Lab, script: str, *services: str) -> Iterator[None]:
    """Run the script in the services on every host, and assert that the cluster is not disturbed."""
    before = cluster_history(lab)
    try:
        for host in MANAGERS:
            lab.run(host, f"cd /srv/load && umask 022 && tee {' '.join(services)}", stdin=script)
        time.sleep(LOAD_SECONDS)
        yield
    finally:
        for host in MANAGERS:
            lab.run(host, "rm -f /srv/load/*")
    assert cluster_history(lab) == before


@pytest.mark.parametrize("host", MANAGERS)
def test_commands_and_containers_share_the_allocatable_memory(small: Lab, host: str) -> None:
    assert small.run(host, "docker info --format '{{.CgroupDriver}}'").strip() == DOCKER_DRIVERS[host]
    assert int(read_slice(small, host, "memory.max", "memory.limit_in_bytes")) == allocatable_mb(1024, ROLES) << 20
    for pid in ("systemctl show -P MainPID 'nexus-svc-command*'", "docker inspect -f '{{.State.Pid}}' $(docker ps -q)"):
        assert "/nexus.slice/" in small.run(host, f"grep -m 1 -E ':memory:|^0::' /proc/$({pid})/cgroup")


def test_services_that_use_all_the_cpu_cause_no_election(small: Lab) -> None:
    with load(small, _BURN_CPU, "command", "container"):
        for host in MANAGERS:
            small.eventually(host, "[ $(pgrep -c -f 'sh /srv/load/c') -gt 64 ]")


@pytest.mark.parametrize(
    ("services", "script"),
    [(["container"], _FILL_PAGE_CACHE), (["container", "command"], _EAT_MEMORY)],
    ids=["page-cache", "anonymous"],
)
def test_service_that_uses_all_the_memory_causes_no_election(small: Lab, services: list[str], script: str) -> None:
    before = {host: limit_hits(small, host) for host in MANAGERS}
    with load(small, script, *services):
        assert all(limit_hits(small, host) > before[host] for host in MANAGERS)


def test_deploy_applies_a_new_size_without_a_restart(small: Lab) -> None:
    before = cluster_history(small)
    resize("m3", 2048)
    small.deploy()
    assert int(read_slice(small, "m3", "memory.max", "memory.limit_in_bytes")) == allocatable_mb(2048, ROLES) << 20
    assert cluster_history(small) == before
    assert small.inv("plan").returncode == 0
