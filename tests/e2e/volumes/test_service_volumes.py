"""Services with volumes: data survives restarts, new versions and host failures, and no instance starts without it."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest

from fabfile.lab import demo_services
from tests.e2e.support.drills import power_off
from tests.e2e.support.lab import (
    Lab,
    eventually,
    extra_services,
    remove_volumes,
    service_host,
    service_hosts,
    service_lines,
    services,
)

WORKERS = ("m1", "w1", "w2")
VOLUMES_DIR = "/var/lib/nexus-volumes"
LOG = f"{VOLUMES_DIR}/diary/log"


def volume_services(version: int) -> str:
    """Return services.yml entries for a command that logs each start, and a container that serves its volume."""
    definition: dict[str, Any] = {
        "diary": {
            "command": ["sh", "-c", "echo version $VERSION >>/srv/diary/log; exec sleep infinity"],
            "env": {"VERSION": version},
            "volumes": ["diary:/srv/diary"],
        },
        "shelf": {
            "image": demo_services.DEMO_IMAGE,
            "port": 8085,
            "target_port": 8081,
            "check": {"http": "/health", "interval": "1s"},
            "env": {"VERSION": version},
            "volumes": ["shelf:/www"],
        },
    }
    return service_lines(definition)


@pytest.fixture(scope="module")
def base_services(services_lab: Lab) -> Iterator[str]:
    """Deploy the two services with volumes. Yields the text of services.yml without them."""
    with extra_services(services_lab, volume_services(1)) as before:
        yield before
    remove_volumes(services_lab, "diary", "shelf")
    for host in WORKERS:
        services_lab.run(host, f"docker volume rm nexus-shelf; rm -rf {VOLUMES_DIR}; userdel nexus-svc-diary", check=False)


def hosts_with_volume(lab: Lab, volume: str, among: Iterable[str] = WORKERS) -> list[str]:
    """Return the workers that have a directory for the volume."""
    return [host for host in among if "there" in lab.run(host, f"test -e {VOLUMES_DIR}/{volume} && echo there", check=False)]


def test_data_survives_restarts_new_versions_and_an_agent_kill(services_lab: Lab, base_services: str) -> None:
    """Each volume is on one host and closed to other users. The container's volume is seeded from its image."""
    lab, data_host, shelf_host = services_lab, service_host(services_lab, "diary"), service_host(services_lab, "shelf")
    assert (hosts_with_volume(lab, "diary"), hosts_with_volume(lab, "shelf")) == ([data_host], [shelf_host])
    assert lab.run(data_host, f"stat -c '%U %a' {VOLUMES_DIR} {VOLUMES_DIR}/diary").split("\n")[:2] == [
        "root 700",
        "nexus-svc-diary 755",
    ]
    assert lab.run(shelf_host, f"ls {VOLUMES_DIR}/shelf").split() == ["health", "index.html"]
    lab.run(shelf_host, f"echo mine >{VOLUMES_DIR}/shelf/note")

    log, pid = lab.run(data_host, f"cat {LOG}"), "systemctl show -P MainPID nexus-worker"
    assert set(log.splitlines()) == {"version 1"}  # one line for each start so far
    old_pid = lab.run(data_host, pid)
    lab.run(data_host, "systemctl kill -s KILL nexus-worker")
    eventually(lambda: lab.run(data_host, pid) not in (old_pid, "0\n"))
    lab.wait_active(data_host, "nexus-worker")
    assert lab.run(data_host, f"cat {LOG}") == log  # the service was not restarted
    for name in ("diary", "shelf"):
        lab.inv_ok("service.restart", name, "--yes")
    assert lab.run(data_host, f"cat {LOG}") == f"{log}version 1\n"

    (lab.inventory.parent / "services.yml").write_text(base_services + volume_services(2))
    lab.inv_ok("service.deploy", "--yes")
    assert (service_host(lab, "diary"), service_host(lab, "shelf")) == (data_host, shelf_host)
    assert lab.run(data_host, f"cat {LOG}") == f"{log}version 1\nversion 2\n"
    assert lab.run(shelf_host, "docker exec nexus-svc-shelf /bin/busybox cat /www/note") == "mine\n"
    assert (hosts_with_volume(lab, "diary"), hosts_with_volume(lab, "shelf")) == ([data_host], [shelf_host])


def test_service_waits_for_the_host_that_has_its_data(services_lab: Lab, base_services: str) -> None:
    """While the host is off, the wait is reported, with one event, and no instance starts elsewhere."""
    lab, data_host = services_lab, service_host(services_lab, "diary")
    before, expected = lab.run(data_host, f"cat {LOG}"), f"diary is waiting for {data_host}, which has its data"
    earlier = lab.inv_ok("events", "--lines", "0").count(expected)
    restore = power_off(lab, data_host)
    try:
        eventually(lambda: expected in lab.inv("service.list").stderr, describe=lambda: lab.inv("service.list").stderr)
        assert services(lab)["diary"]["waiting_reason"] == f"is waiting for {data_host}, which has its data"
        assert f"service {expected}" in lab.status()["problems"]
        time.sleep(10)
        others = [host for host in WORKERS if host != data_host]
        assert hosts_with_volume(lab, "diary", others) == []
        assert [lab.run(h, "systemctl show -P ActiveState nexus-svc-diary").strip() for h in others] == ["inactive"] * 2
        assert lab.inv_ok("events", "--lines", "0").count(expected) == earlier + 1
    finally:
        restore()
    eventually(
        lambda: service_host(lab, "diary") == data_host and lab.status()["healthy"], 90, lambda: lab.status()["problems"]
    )
    assert lab.run(data_host, f"cat {LOG}").startswith(before)
    assert services(lab)["diary"]["waiting_reason"] is None
    assert hosts_with_volume(lab, "diary") == [data_host]


def test_missing_volume_directory_is_not_recreated_empty(services_lab: Lab, base_services: str) -> None:
    """This simulates an unmounted disk. The service waits, and resumes when the directory is back."""
    lab, data_host = services_lab, service_host(services_lab, "diary")
    before = lab.run(data_host, f"cat {LOG}")
    lab.run(data_host, f"mv {VOLUMES_DIR}/diary {VOLUMES_DIR}/.away; systemctl restart nexus-svc-diary", check=False)
    expected = f"{VOLUMES_DIR}/diary is not on this host, which has had data there"
    try:
        eventually(lambda: expected in lab.inv("service.list").stderr, describe=lambda: lab.inv("service.list").stderr)
        assert hosts_with_volume(lab, "diary") == []
    finally:
        lab.run(data_host, f"mv -T {VOLUMES_DIR}/.away {VOLUMES_DIR}/diary")
    eventually(
        lambda: service_host(lab, "diary") == data_host and lab.status()["healthy"], 90, lambda: lab.status()["problems"]
    )
    assert lab.run(data_host, f"cat {LOG}") == before + before.splitlines(keepends=True)[-1]


def test_returning_host_does_not_start_on_stale_data(services_lab: Lab, base_services: str, tmp_path: Path) -> None:
    """The volume was restored on another host in the meantime, so the assignments cached on disk are outdated."""
    lab, data_host, backup_file = services_lab, service_host(services_lab, "diary"), str(tmp_path / "diary.tar.gz")
    lab.inv_ok("volume.backup", "diary", backup_file, "--yes")
    before, target = lab.run(data_host, f"cat {LOG}"), "w2" if data_host != "w2" else "w1"
    restore = power_off(lab, data_host)
    try:
        eventually(lambda: f"diary is waiting for {data_host}" in lab.inv("service.list").stderr)
        lab.inv_ok("volume.restore", "diary", backup_file, "--host", target, "--yes")
    finally:
        restore()
    eventually(
        lambda: service_host(lab, "diary") == target and lab.status()["healthy"], 90, lambda: lab.status()["problems"]
    )
    assert lab.run(data_host, f"cat {LOG}") == before
    lab.inv_ok("volume.move", "diary", target, "--yes")
    lab.run(data_host, f"rm -rf {VOLUMES_DIR}/diary.moved-*")


def test_missing_host_path_is_reported_and_not_created(services_lab: Lab, base_services: str) -> None:
    file = services_lab.inventory.parent / "services.yml"
    original = file.read_text()
    lost = {"command": ["sleep", "infinity"], "volumes": ["/srv/nowhere:/srv/x"]}
    file.write_text(original + f"  lost: {json.dumps(lost)}\n")
    try:
        deploy = services_lab.start_inv("service.deploy", "--name", "lost", "--yes")
        try:
            eventually(lambda: "/srv/nowhere is not on this host" in services_lab.inv("service.list").stderr)
        finally:
            deploy.send_signal(signal.SIGINT)  # it would wait for the service
            deploy.wait(30)
        assert all(services_lab.run(host, "test ! -e /srv/nowhere; echo $?") == "0\n" for host in WORKERS)
    finally:
        file.write_text(original)
        services_lab.deploy_accepting_risks()


def test_shared_volume_allows_several_instances(services_lab: Lab, base_services: str) -> None:
    """The operator mounts the volume on each worker. A host path with `:ro` is read-only."""
    lab, file = services_lab, services_lab.inventory.parent / "services.yml"
    original, pool = file.read_text(), f"{VOLUMES_DIR}/pool"
    write = "cat /srv/lent/name >>/srv/pool/log; echo x 2>>/srv/pool/log >>/srv/lent/name; exec sleep infinity"
    definition = {
        "command": ["sh", "-c", write],
        "replicas": 2,
        "volumes": [{"source": "pool", "target": "/srv/pool", "shared": True}, "/srv/lab-lent:/srv/lent:ro"],
    }
    mount = f"umask 0; mkdir -p {pool} /srv/lab-lent && mount -t tmpfs pool {pool} && hostname >/srv/lab-lent/name"
    for host in WORKERS:
        lab.run(host, mount)
    try:
        file.write_text(original + f"  pool: {json.dumps(definition)}\n")
        lab.inv_ok("service.deploy", "--yes")
        eventually(lambda: len(service_hosts(lab, "pool")) == 2)
        for host in service_hosts(lab, "pool"):
            name, error = lab.run(host, f"cat {pool}/log").splitlines()
            assert name == host
            assert "Read-only file system" in error
    finally:
        file.write_text(original)
        lab.deploy_accepting_risks()
        for host in WORKERS:
            lab.eventually(host, f"umount {pool} && rmdir {pool} && rm -r /srv/lab-lent")


def test_container_user_can_write_to_new_volumes(services_lab: Lab, base_services: str) -> None:
    """One volume is at a path that the image lacks, and one at a directory of the image that root owns."""
    lab = services_lab
    definition = {
        "image": demo_services.DEMO_IMAGE,
        "user": "1000",
        "args": ["/bin/busybox", "sh", "-c", "echo x >/data/file && echo x >/www/file; exec /bin/busybox sleep 9999"],
        "volumes": ["blank:/data", "seeded:/www"],
    }
    try:
        with extra_services(lab, service_lines({"writer": definition})):
            files = f"{VOLUMES_DIR}/blank/file {VOLUMES_DIR}/seeded/file {VOLUMES_DIR}/seeded/health"
            lab.eventually(service_host(lab, "writer"), f'[ "$(stat -c %u {files} | xargs)" = "1000 1000 1000" ]')
    finally:
        remove_volumes(lab, "blank", "seeded")
        for host in WORKERS:
            lab.run(host, "docker volume rm nexus-blank nexus-seeded", check=False)


def test_volume_survives_the_removal_of_its_service(services_lab: Lab, base_services: str) -> None:
    """When the service is added again, it resumes on the same host with its data."""
    file = services_lab.inventory.parent / "services.yml"
    data_host, original = service_host(services_lab, "diary"), file.read_text()
    before = services_lab.run(data_host, f"cat {LOG}")
    file.write_text(base_services)
    services_lab.deploy_accepting_risks()
    services_lab.eventually(data_host, "! systemctl is-active nexus-svc-diary")
    assert services_lab.run(data_host, f"cat {LOG}") == before
    file.write_text(original)
    services_lab.inv_ok("service.deploy", "--yes")
    assert service_host(services_lab, "diary") == data_host
    assert services_lab.run(data_host, f"cat {LOG}").startswith(before)
