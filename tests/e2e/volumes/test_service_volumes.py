"""Services with volumes: data survives restarts, new versions and host failures, and no instance starts without it."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from tests.e2e.support.drills import power_off
from tests.e2e.support.lab import Lab, eventually, service_host, service_hosts, services
from tests.e2e.support.volumes import other_worker

WORKERS = ("m1", "w1", "w2")
VOLUMES_DIR = "/var/lib/nexus-volumes"
LOG = f"{VOLUMES_DIR}/diary/log"


def hosts_with_volume(lab: Lab, volume: str, among: Iterable[str] = WORKERS) -> list[str]:
    """Return the workers that have a directory for the volume."""
    return [host for host in among if "there" in lab.run(host, f"test -e {VOLUMES_DIR}/{volume} && echo there", check=False)]


def await_diary_on(lab: Lab, host: str) -> None:
    eventually(lambda: service_host(lab, "diary") == host and lab.status()["healthy"], 90, lambda: lab.status()["problems"])


def test_data_survives_restarts_new_versions_and_an_agent_kill(cluster: Lab) -> None:
    """Each volume is on one host and closed to other users. The container's volume is seeded from its image."""
    lab, data_host, shelf_host = cluster, service_host(cluster, "diary"), service_host(cluster, "shelf")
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

    file = lab.inventory.with_name("services.yml")
    file.write_text(file.read_text().replace('"VERSION": 1', '"VERSION": 2'))
    lab.inv_ok("service.deploy", "--yes")
    assert (service_host(lab, "diary"), service_host(lab, "shelf")) == (data_host, shelf_host)
    assert lab.run(data_host, f"cat {LOG}") == f"{log}version 1\nversion 2\n"
    assert lab.run(shelf_host, "docker exec nexus-svc-shelf /bin/busybox cat /www/note") == "mine\n"
    assert (hosts_with_volume(lab, "diary"), hosts_with_volume(lab, "shelf")) == ([data_host], [shelf_host])


def test_missing_volume_directory_is_not_recreated_empty(cluster: Lab) -> None:
    """This simulates an unmounted disk. The service waits, and resumes when the directory is back."""
    lab, data_host = cluster, service_host(cluster, "diary")
    before = lab.run(data_host, f"cat {LOG}")
    lab.run(data_host, f"mv {VOLUMES_DIR}/diary {VOLUMES_DIR}/.away; systemctl restart nexus-svc-diary", check=False)
    expected = f"{VOLUMES_DIR}/diary is not on this host, which has had data there"
    try:
        eventually(lambda: expected in lab.inv("service.list").stderr, describe=lambda: lab.inv("service.list").stderr)
        assert hosts_with_volume(lab, "diary") == []
    finally:
        lab.run(data_host, f"mv -T {VOLUMES_DIR}/.away {VOLUMES_DIR}/diary")
    await_diary_on(lab, data_host)
    assert lab.run(data_host, f"cat {LOG}") == before + before.splitlines(keepends=True)[-1]


def test_service_waits_for_its_host_and_never_starts_on_stale_data(cluster: Lab, tmp_path: Path) -> None:
    """While the host is off, the wait is reported, with one event, and no instance starts elsewhere.

    The volume is then restored on another host, so the assignments that the returning host has cached are outdated.
    """
    lab, data_host, backup_file = cluster, service_host(cluster, "diary"), str(tmp_path / "diary.tar.gz")
    lab.inv_ok("volume.backup", "diary", backup_file, "--yes")
    before, expected = lab.run(data_host, f"cat {LOG}"), f"diary is waiting for {data_host}, which has its data"
    earlier, target = lab.inv_ok("events", "--lines", "0").count(expected), other_worker(data_host)
    power_on = power_off(lab, data_host)
    try:
        eventually(lambda: expected in lab.inv("service.list").stderr, describe=lambda: lab.inv("service.list").stderr)
        assert services(lab)["diary"]["waiting_reason"] == f"is waiting for {data_host}, which has its data"
        assert f"service {expected}" in lab.status()["problems"]
        assert hosts_with_volume(lab, "diary", [target]) == []
        assert lab.run(target, "systemctl show -P ActiveState nexus-svc-diary") == "inactive\n"
        assert lab.inv_ok("events", "--lines", "0").count(expected) == earlier + 1
        lab.inv_ok("volume.restore", "diary", backup_file, "--host", target, "--yes")
    finally:
        power_on()
    await_diary_on(lab, target)
    assert services(lab)["diary"]["waiting_reason"] is None
    assert lab.run(data_host, f"cat {LOG}") == before
    lab.inv_ok("volume.move", "diary", target, "--yes")  # sets the stale copy aside


def test_shared_volume_allows_several_instances(cluster: Lab) -> None:
    """The operator has mounted the volume. A host path with `:ro` is read-only."""
    assert service_hosts(cluster, "pool") == ["m1", "m1"]
    log = cluster.run("m1", f"cat {VOLUMES_DIR}/pool/log")
    assert (log.count("lent\n"), log.count("Read-only file system")) == (2, 2), log


def test_container_user_can_write_to_new_volumes(cluster: Lab) -> None:
    """One volume is at a path that the image lacks, and one at a directory of the image that root owns."""
    files = f"{VOLUMES_DIR}/blank/file {VOLUMES_DIR}/seeded/file {VOLUMES_DIR}/seeded/health"
    assert cluster.run("m1", f"stat -c %u {files}").split() == ["1000"] * 3
