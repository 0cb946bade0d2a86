"""The `volume.*` commands on real hosts: moving, backing up and restoring unusual files, and resuming a killed move."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest

from fabfile.session.consul_client.application_lock import SESSION_TTL
from tests.e2e.support.lab import Lab, eventually, remove_volumes, service_host, service_hosts
from tests.e2e.support.volumes import NAME, VOLUME_DIR, fill, other_worker, tree, volume_host, volumes


@pytest.fixture(scope="module", autouse=True)
def _unusual_files(deployed_lab: Lab) -> None:
    fill(deployed_lab, volume_host(deployed_lab), 2_000_000)


def test_volumes_outlive_their_services_until_they_are_removed(cluster: Lab, tmp_path: Path) -> None:
    """When the services are added again, diary resumes with its data, and keeper where its volume was restored."""
    lab, host, diary_host = cluster, volume_host(cluster), service_host(cluster, "diary")
    before, backup_file, log = tree(lab, host), str(tmp_path / "data.tar.gz"), "cat /var/lib/nexus-volumes/diary/log"
    diary = lab.run(diary_host, log)
    lab.inv_ok("volume.backup", NAME, backup_file, "--yes")
    refused = lab.inv("volume.remove", NAME, "--yes")
    assert (refused.returncode, f"keeper uses {NAME}" in refused.stderr) == (1, True)

    file = lab.inventory.with_name("services.yml")
    with_services = file.read_text()
    file.write_text(re.sub(r"(?m)^  (keeper|diary): .*\n", "", with_services))
    lab.deploy_accepting_risks()
    lab.eventually(diary_host, "! systemctl is-active nexus-svc-diary")
    assert lab.run(diary_host, log) == diary
    remove_volumes(lab, NAME)
    assert not [name for name, _ in volumes(lab) if name.startswith(NAME)]

    target = other_worker(host)
    lab.inv_ok("volume.restore", NAME, backup_file, "--host", target, "--yes")
    assert tree(lab, target) == before
    file.write_text(with_services)
    lab.deploy()
    assert (service_host(lab, "keeper"), service_host(lab, "diary")) == (target, diary_host)
    assert lab.run(diary_host, log).startswith(diary)


def test_volume_blocks_the_removal_of_its_host(cluster: Lab) -> None:
    refused = cluster.inv("host.remove", volume_host(cluster), "--yes")
    assert (refused.returncode, "volume.move" in refused.stderr, NAME in refused.stderr) == (1, True, True), refused.stderr


def test_killed_move_can_be_resumed(cluster: Lab) -> None:
    """After SIGKILL during the copy, the service starts again unaided. One side is w2, whose SSH user is not root."""
    lab, host = cluster, volume_host(cluster)
    lab.run(host, f"head -c 150M /dev/urandom >{VOLUME_DIR}/ballast")
    target, incoming = other_worker(host), f"/var/lib/nexus-volumes/.incoming-{NAME}-*"
    with lab.start_inv("volume.move", NAME, target, "--yes") as move:
        try:
            lab.eventually(target, f"test $(du -sm {incoming} | cut -f 1) -gt 20")
        finally:
            os.killpg(move.pid, signal.SIGKILL)
    volume = volumes(lab)[NAME, host]
    assert (volume["ok"], volume["state"].startswith("held since")) == (False, True)
    eventually(lambda: service_hosts(lab, "keeper") == [host], seconds=2 * SESSION_TTL + 40)
    assert volumes(lab)[NAME, host]["ok"]
    lab.run(host, f"echo later >{VOLUME_DIR}/written-after-the-release")
    before = tree(lab, host)
    lab.inv_ok("volume.move", NAME, target, "--yes")
    eventually(lambda: service_hosts(lab, "keeper") == [target])
    assert tree(lab, target) == before
    assert lab.run(target, f"ls -d {incoming}", check=False) == ""


def test_restore_onto_a_disk_works_and_remove_spares_nested_mounts(cluster: Lab, tmp_path: Path) -> None:
    lab, host, backup_file, share = cluster, volume_host(cluster), str(tmp_path / "saved.tar.gz"), "/var/lib/a-share"
    lab.run(host, f"mount -t tmpfs -o size=256m,mode=755 disk {VOLUME_DIR} && echo saved >{VOLUME_DIR}/file")
    try:
        lab.inv_ok("volume.backup", NAME, backup_file, "--live")
        lab.run(host, f"echo changed >{VOLUME_DIR}/file && touch {VOLUME_DIR}/extra")
        lab.inv_ok("volume.restore", NAME, backup_file, "--yes")
        assert lab.run(host, f"cd {VOLUME_DIR} && mountpoint -q . && ls -A && cat file").split() == ["file", "saved"]
        assert lab.inv_ok("service.exec", "keeper", "--", "cat", "/srv/data/file").split()[0] == "saved"

        [copy] = lab.run(host, f"ls -d {VOLUME_DIR}.replaced-*").split()
        lab.run(host, f"mkdir {share} {copy}/media && echo shared >{share}/file && mount --bind {share} {copy}/media")
        refused = lab.inv("volume.remove", Path(copy).name, "--host", host, "--yes")
        assert refused.returncode == 1
        assert f"contains the mount point {copy}/media" in " ".join(refused.stderr.split())
        assert lab.run(host, f"cat {copy}/file {share}/file").split() == ["changed", "shared"]

        lab.run(host, f"umount {copy}/media")
        lab.inv_ok("volume.remove", Path(copy).name, "--host", host, "--yes")
        assert lab.run(host, f"test ! -e {copy} && cat {share}/file").split() == ["shared"]
    finally:
        marker = f"/var/lib/nexus-volumes/.disk-{NAME}"
        lab.run(host, f"umount -l {VOLUME_DIR}.replaced-*/media; umount -l {VOLUME_DIR}; rm -rf {share} {marker}")


def test_backup_and_move_are_refused_when_the_disk_is_unmounted(cluster: Lab, tmp_path: Path) -> None:
    """The mount point is then an empty directory, as after a boot without the disk."""
    lab, host, disk = cluster, volume_host(cluster), "/var/lib/a-disk"
    lab.run(host, f"mv {VOLUME_DIR} {disk} && mkdir {VOLUME_DIR} && mount --bind {disk} {VOLUME_DIR}")
    try:
        lab.inv_ok("service.restart", "keeper", "--yes")
        lab.run(host, f"umount -l {VOLUME_DIR}")
        other = other_worker(host)
        for args in (("volume.backup", NAME, str(tmp_path / "saved"), "--live"), ("volume.move", NAME, other, "--yes")):
            refused = lab.inv(*args)
            assert (refused.returncode, f"{host} has no data for" in refused.stderr) == (1, True), refused.stderr
        assert list(tmp_path.iterdir()) == []
    finally:
        lab.run(host, f"umount -l {VOLUME_DIR}; rmdir {VOLUME_DIR} && mv {disk} {VOLUME_DIR}")
