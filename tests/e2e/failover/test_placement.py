"""Placement by memory, after a port conflict and by CPU use. There are one large and two small workers."""

from __future__ import annotations

import json
import shlex
import subprocess
import time
from collections.abc import Iterator

import pytest

from fabfile.lab import compose, demo_services
from tests.e2e.support.cluster_state import WORKERS
from tests.e2e.support.lab import Lab, eventually, service_hosts, service_lines, services

SIZES = {"w1": "5g", "w2": "1400m", "m1": "1400m"}
BUSY_SECONDS = 50  # covers the deploy, and the 20 s that the autoscaler needs to scale up
SERVICES = {
    "medium": {"command": ["sleep", "infinity"], "memory": "560M", "replicas": 3},  # a small worker can run one
    "large": {"command": ["sleep", "infinity"], "memory": "2400M"},  # only w1 can run it
    "direct": {
        "command": ["python3", "-m", "http.server", "8093"],
        "port": 8093,
        "network": "host",
        "replicas": 2,
        "check": {"http": "/"},  # another process on the port would pass a TCP check
    },
}


def set_memory(host: str, size: str) -> None:
    argv = ["docker", "update", "--memory", size, "--memory-swap", "-1", compose.container_name(host)]
    subprocess.run(argv, check=True, capture_output=True)


def busy_services() -> str:
    """Return a command and a container that use some CPU for BUSY_SECONDS from now, and then stay idle."""
    end, scaled = int(time.time()) + BUSY_SECONDS, {"replicas": {"min": 1, "max": 2, "cpu": 5}}
    script = (
        f"while [ $(/bin/busybox date +%s) -lt {end} ]; do "
        "i=0; while [ $i -lt 15000 ]; do i=$((i + 1)); done; /bin/busybox usleep 200000; done; exec /bin/busybox sleep 9999"
    )
    argv = ["/bin/busybox", "sh", "-c", script]
    container = {"image": demo_services.DEMO_IMAGE, "args": argv, "stop_timeout": "1s"}
    return service_lines({"busy": {"command": argv, **scaled}, "busybox": {**container, **scaled}})


@pytest.fixture(scope="module")
def cluster(services_lab: Lab) -> Iterator[Lab]:
    """The cluster with all services of this module. The autoscaler's waits overlap with the other tests."""
    lab = services_lab
    file = lab.inventory.with_name("services.yml")
    original = file.read_text()
    try:
        for host, size in SIZES.items():
            set_memory(host, size)
        file.write_text(original + service_lines(SERVICES) + busy_services())
        lab.deploy()
        yield lab
    finally:
        for host in SIZES:
            set_memory(host, "1t")  # Docker cannot remove a limit
        file.write_text(original)
        lab.deploy()
    for host in WORKERS:  # a removed instance may take up to its stop_timeout to exit
        lab.eventually(host, "! systemctl list-units --plain --no-legend 'nexus-svc-busy*' | grep .")


def count_events(lab: Lab, text: str) -> int:
    return lab.inv_ok("events", "--lines", "0").count(text)


def test_autoscaler_scales_up_when_busy(cluster: Lab) -> None:
    for name in ("busy", "busybox"):
        eventually(lambda name=name: len(service_hosts(cluster, name)) == 2)  # type: ignore[misc]
    assert count_events(cluster, "1 to 2 replicas: CPU") == 2


def test_plan_and_doctor_predict_what_the_primary_does(cluster: Lab) -> None:
    lab, file = cluster, cluster.inventory.with_name("services.yml")
    original = file.read_text()
    assert (service_hosts(lab, "medium"), service_hosts(lab, "large")) == (["m1", "w1", "w2"], ["w1"])

    file.write_text(original.replace("2400M", "200G"))
    result = lab.inv("plan")
    assert result.returncode != 0
    assert "204800 MiB" in result.stderr

    file.write_text(original.replace("2400M", "2500M"))
    assert "large is updated stop-first" in lab.deploy()
    for command in (("service.scale", "large", "2", "--yes"), ("host.remove", "w1", "--dry-run")):
        result = lab.inv(*command)
        assert result.returncode != 0
        assert "2500 MiB" in result.stderr
    assert file.read_text() == original.replace("2400M", "2500M")

    predicted = json.loads(lab.inv("doctor", "--json").stdout)["failovers"]
    assert {host: sorted(names) for host, names in predicted.items()} == {"m1": [], "w1": ["large", "medium"], "w2": []}
    lab.run("w1", "systemctl stop consul")
    try:
        eventually(
            lambda: {name: s["shortage"] for name, s in services(lab).items() if "shortage" in s} == predicted["w1"],
            describe=lambda: (services(lab), predicted),
        )
        assert service_hosts(lab, "medium") == ["m1", "w2"]
        assert "needs 2500 MiB" in " ".join(lab.inv("status").stdout.split())
    finally:
        lab.run("w1", "systemctl start consul")
    lab.wait_healthy()


def test_instance_moves_when_its_port_is_taken(cluster: Lab) -> None:
    """Another process takes the port while the service is down. `service.list`, `status` and `events` report it."""
    host = service_hosts(cluster, "direct")[-1]
    # create_server sets SO_REUSEADDR, so lingering connections do not prevent the bind.
    listener = "import socket, time; s = socket.create_server(('', 8093)); time.sleep(600)"
    cluster.run(host, "systemctl stop nexus-worker; systemctl stop nexus-svc-direct")
    cluster.run(host, f"systemd-run --unit=nexus-test-thief python3 -c {shlex.quote(listener)}")
    try:
        cluster.eventually(host, "ss -Hltn 'sport = :8093' | grep .")
        cluster.run(host, "systemctl start nexus-worker")
        eventually(
            lambda: len(set(service_hosts(cluster, "direct")) - {host}) == 2,
            describe=lambda: services(cluster)["direct"],
        )
        [backoff] = services(cluster)["direct"]["placement_failures"]
        assert backoff["host"] == host
        assert "in use" in backoff["reason"]
        assert f"direct temporarily avoids {host}" in cluster.inv("status").stdout
        cluster.wait_healthy()
        assert f"remove direct on {host}: the worker cannot run it" in cluster.inv_ok("events")
    finally:
        cluster.run(host, "systemctl stop nexus-test-thief; systemctl start nexus-worker")


def test_autoscaler_scales_down_when_idle(cluster: Lab) -> None:
    eventually(lambda: count_events(cluster, "2 to 1 replicas: CPU") == 2, 180)
    for name in ("busy", "busybox"):
        eventually(lambda name=name: len(service_hosts(cluster, name)) == 1)  # type: ignore[misc]
