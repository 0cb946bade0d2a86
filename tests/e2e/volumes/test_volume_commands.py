"""The `volume.*` commands on real hosts: moving, backing up and restoring unusual files, and resuming a killed move."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.support.drills import run_drill
from tests.e2e.support.lab import Lab, eventually, service_hosts
from tests.e2e.support.volumes import NAME, SERVICE, VOLUME_DIR, fill, tree, try_remove, volume_host, volumes


def remove_old_copies(lab: Lab) -> None:
    """Remove the old copies that moves and restores retain."""
    for name, host in volumes(lab):
        if name.startswith(f"{NAME}."):
            lab.inv_ok("volume.remove", name, "--host", host, "--yes")


@pytest.fixture
def keeper_lab(services_lab: Lab) -> Iterator[Lab]:
    """The lab with a service that has an empty volume."""
    file = services_lab.inventory.parent / "services.yml"
    before = file.read_text()
    file.write_text(before + SERVICE)
    try:
        services_lab.deploy()
        yield services_lab
    finally:
        file.write_text(before)
        services_lab.deploy_accepting_risks()
        for name, host in volumes(services_lab):
            if name.startswith(NAME):  # its service may still be stopping
                eventually(lambda host=host, name=name: try_remove(services_lab, name, host))  # type: ignore[misc]


@pytest.fixture
def data_lab(keeper_lab: Lab) -> Lab:
    """The lab with a service whose volume has unusual files in it."""
    fill(keeper_lab, volume_host(keeper_lab), 150_000_000)
    return keeper_lab


def test_move_transfers_the_volume_and_its_service(data_lab: Lab) -> None:
    """The volume moves to w2, whose SSH user is not root, and back. A move to a host that is not a worker is refused."""
    host = volume_host(data_lab)
    before = tree(data_lab, host)
    refused = data_lab.inv("volume.move", NAME, "lb1", "--yes")
    assert (refused.returncode, "lb1 is not a worker" in refused.stderr) == (1, True)
    for target in ("w2" if host != "w2" else "w1", host):
        output = data_lab.inv_ok("volume.move", NAME, target, "--yes")
        assert "keeper was stopped for " in output
        assert (volume_host(data_lab), service_hosts(data_lab, "keeper")) == (target, [target])
        assert tree(data_lab, target) == before
    remove_old_copies(data_lab)
    assert data_lab.inv("volume.list").returncode == 0


@pytest.mark.parametrize("back", [False, True])
def test_killed_move_can_be_resumed_or_reverted(data_lab: Lab, back: bool) -> None:
    """After SIGKILL during the copy, the volume is reported as held until it is moved to either host."""
    host = volume_host(data_lab)
    before, target = tree(data_lab, host), "w2" if host != "w2" else "w1"
    move = data_lab.start_inv("volume.move", NAME, target, "--yes")
    copy_in_progress = f"test $(du -sm /var/lib/nexus-volumes/.incoming-{NAME}-* | cut -f 1) -gt 20"
    try:
        data_lab.eventually(target, copy_in_progress)
    finally:
        os.killpg(move.pid, signal.SIGKILL)
        move.wait()
    volume = volumes(data_lab)[NAME, host]
    assert (volume["ok"], volume["state"].startswith("held since")) == (False, True)
    assert service_hosts(data_lab, "keeper") == []
    destination = host if back else target
    data_lab.inv_ok("volume.move", NAME, destination, "--yes")
    eventually(lambda: service_hosts(data_lab, "keeper") == [destination])
    assert tree(data_lab, destination) == before
    remove_old_copies(data_lab)
    assert data_lab.run(target, f"ls -d /var/lib/nexus-volumes/.incoming-{NAME}-*", check=False) == ""


def test_volume_is_backed_up_removed_and_restored_elsewhere(data_lab: Lab, tmp_path: Path) -> None:
    """A volume in use cannot be removed. After the restore, its service starts on the new host."""
    host = volume_host(data_lab)
    before, backup_file = tree(data_lab, host), str(tmp_path / "data.tar.gz")
    data_lab.inv_ok("volume.backup", NAME, backup_file, "--yes")
    refused = data_lab.inv("volume.remove", NAME, "--yes")
    assert (refused.returncode, f"keeper uses {NAME}" in refused.stderr) == (1, True)
    file = data_lab.inventory.parent / "services.yml"
    with_service = file.read_text()
    file.write_text(with_service.replace(SERVICE, ""))
    data_lab.deploy_accepting_risks()
    eventually(lambda: data_lab.inv("volume.remove", NAME, "--yes").returncode == 0)
    assert not [name for name, _ in volumes(data_lab) if name.startswith(NAME)]
    target = "w2" if host != "w2" else "w1"
    data_lab.inv_ok("volume.restore", NAME, backup_file, "--host", target, "--yes")
    assert tree(data_lab, target) == before
    file.write_text(with_service)
    data_lab.deploy()
    assert service_hosts(data_lab, "keeper") == [target]


def test_volume_blocks_host_removal_and_pins_its_service(data_lab: Lab) -> None:
    """A killed instance restarts on the host that has its data."""
    lab, host = data_lab, volume_host(data_lab)
    before = tree(lab, host)
    refused = lab.inv("host.remove", host, "--yes")
    assert (refused.returncode, f"volume.move {NAME}" in " ".join(refused.stderr.split())) == (1, True), refused.stderr
    record = run_drill(lab, "kill-service", "--target", "service:keeper", "--force", "the only instance")
    assert record["verdict"] == "PASS", record["message"]
    assert (service_hosts(lab, "keeper"), tree(lab, host)) == ([host], before)


def test_backup_and_move_are_refused_when_the_disk_is_unmounted(data_lab: Lab, tmp_path: Path) -> None:
    """The mount point is then an empty directory, as after a boot without the disk."""
    lab, host, disk = data_lab, volume_host(data_lab), "/var/lib/a-disk"
    lab.run(host, f"mv {VOLUME_DIR} {disk} && mkdir {VOLUME_DIR} && mount --bind {disk} {VOLUME_DIR}")
    try:
        lab.inv_ok("service.restart", "keeper", "--yes")
        lab.run(host, f"umount -l {VOLUME_DIR}")
        other = "w2" if host != "w2" else "w1"
        for args in (("volume.backup", NAME, str(tmp_path / "saved"), "--live"), ("volume.move", NAME, other, "--yes")):
            refused = lab.inv(*args)
            assert (refused.returncode, f"{host} has no data for" in refused.stderr) == (1, True), refused.stderr
        assert list(tmp_path.iterdir()) == []
    finally:
        lab.run(host, f"umount -l {VOLUME_DIR}; rmdir {VOLUME_DIR} && mv {disk} {VOLUME_DIR}")


def test_restore_onto_a_disk_works_and_remove_spares_nested_mounts(keeper_lab: Lab, tmp_path: Path) -> None:
    lab, host, backup_file, share = keeper_lab, volume_host(keeper_lab), str(tmp_path / "saved.tar.gz"), "/var/lib/a-share"
    lab.run(host, f"mount -t tmpfs -o size=256m,mode=755 disk {VOLUME_DIR} && echo saved >{VOLUME_DIR}/file")
    try:
        lab.inv_ok("volume.backup", NAME, backup_file, "--live")
        lab.run(host, f"echo changed >{VOLUME_DIR}/file && touch {VOLUME_DIR}/extra")
        lab.inv_ok("volume.restore", NAME, backup_file, "--yes")
        assert lab.run(host, f"mountpoint -q {VOLUME_DIR} && ls -A {VOLUME_DIR} && cat {VOLUME_DIR}/file").split() == [
            "file",
            "saved",
        ]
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
