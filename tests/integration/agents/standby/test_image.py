"""A real image on small ext4, XFS and btrfs disks, which are sparse files on loop devices."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from fabfile.common.scripts import load_shell_script
from fabfile.storage.volumes.standby.hosts import Requirement, parse_image
from nexus_agents.protocol.standby import ImageState, StandbyRecord
from nexus_agents.standby import btrfs, contents
from nexus_agents.standby.image import Image
from tests.support.local_servers import wait

GIB = 1 << 30


@pytest.fixture(params=["ext4", "xfs", "btrfs"])
def image(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Image]:
    """The image has the empty volume `data`, and is on a disk of 30 GiB with 4K sectors."""
    kinds = {request.param, "btrfs"}
    known = Path("/proc/filesystems").read_text().split()
    if os.geteuid() or not all(kind in known and shutil.which(f"mkfs.{kind}") for kind in kinds):
        pytest.skip(f"needs root, and the drivers and programs for {' and '.join(kinds)}")
    file, disk = tmp_path / "disk.img", tmp_path / "disk"
    disk.mkdir()
    btrfs.run("truncate", "--size=30G", file)
    device = btrfs.run("losetup", "--find", "--show", "--sector-size", "4096", file).strip()
    try:
        btrfs.run(f"mkfs.{request.param}", "-q", device)
        btrfs.run("mount", device, disk)
    finally:
        btrfs.run("losetup", "--detach", device)
    image = Image("shop", disk / "volumes", tmp_path / "run")
    try:
        image.create()
        image.mount()
        contents.stage(image, "data", None)
        contents.commit(image, "data")
        yield image
    finally:
        image.destroy()
        btrfs.run("umount", "--lazy", disk)
        file.unlink()


def allocate(path: Path, size: int) -> None:
    btrfs.run("fallocate", "--length", str(size), path)
    btrfs.run("sync", "--file-system", path)


def shrink(image: Image) -> None:
    btrfs.sync(image.root)
    while image.shrink():
        pass


def remount(image: Image) -> None:
    btrfs.run("umount", image.received, image.root)
    btrfs.run("btrfs", "check", image.file)
    image.mount()


def test_image_uses_direct_io_and_releases_its_loop_device(image: Image) -> None:
    assert btrfs.run("losetup", "--noheadings", "--output", "DIO", "--associated", image.file).split() == ["1"]
    btrfs.run("umount", image.received, image.root)
    wait(lambda: not btrfs.run("losetup", "--associated", image.file))  # the kernel releases it in the background


def test_image_keeps_room_for_uploads_until_only_the_reserve_is_left(image: Image) -> None:
    image.grow()
    assert image.space().free >= image.space().host_free // 10
    for number in range(9):
        allocate(image.live / "data" / str(number), 2 * GIB)
        image.grow()
        assert image.space().free >= image.space().size // 5
    with suppress(OSError):
        for number in range(9, 40):
            allocate(image.live / "data" / str(number), GIB // 2)
            image.grow()
    assert image.space().free < GIB // 2
    assert abs(image.space().spare) < GIB // 2  # a btrfs host also allocates metadata


def test_emptied_image_shrinks_and_keeps_its_data(image: Image) -> None:
    data, content = image.live / "data", os.urandom(1 << 20)
    image.grow(12 * GIB)
    allocate(data / "upload", 12 * GIB)
    (data / "last").write_bytes(content)
    btrfs.sync(image.root)
    (data / "upload").unlink()
    shrink(image)
    size = image.space().size
    image.grow()
    assert image.space().size == size < 6 * GIB
    remount(image)
    assert (data / "last").read_bytes() == content


def test_image_with_scattered_remains_shrinks(image: Image) -> None:
    data = image.live / "data"
    for number in range(100):
        image.grow()
        allocate(data / f"upload-{number}", 100 << 20)
        allocate(data / f"thumbnail-{number}", 1 << 20)
    for path in data.glob("upload-*"):
        path.unlink()
    shrink(image)
    assert image.space().size < 6 * GIB


def test_free_space_goes_back_to_a_host_that_needs_it(image: Image) -> None:
    image.write_state(ImageState(record=StandbyRecord(min_free=10 * GIB)))
    image.grow()
    assert image.space().free >= 10 * GIB
    allocate(image.volumes_dir / "database", image.space().host_free - GIB)
    shrink(image)
    btrfs.run("sync", "--file-system", image.volumes_dir)
    assert image.space().spare > -GIB // 2


def test_shrink_that_ended_before_the_file_was_cut_is_harmless(image: Image) -> None:
    image.grow(8 * GIB)
    btrfs.run("btrfs", "filesystem", "resize", "-1G", image.root)
    remount(image)
    image.grow()
    assert shutil.disk_usage(image.root).total == image.file.stat().st_size


def test_full_host_fails_no_write(image: Image) -> None:
    file = image.live / "data" / "file"
    with suppress(OSError):
        allocate(image.volumes_dir / "ballast", image.space().host_free - (32 << 20))
    for _ in range(12):  # btrfs reuses the blocks of the previous content
        file.write_bytes(bytes(16 << 20))
        btrfs.sync(image.root)
    flags = btrfs.run("lsattr", image.file).split()[0]
    assert ("C" in flags) == (btrfs.run("stat", "-f", "-c", "%T", image.file).strip() == "btrfs")
    assert file.stat().st_size == 16 << 20


def test_only_a_new_image_on_an_unsuitable_file_system_is_refused(image: Image, tmp_path: Path) -> None:
    def lacks(root: Path) -> frozenset[Requirement]:
        return parse_image(btrfs.run("sh", "-c", load_shell_script("standby"), "sh", root, "shop").splitlines()).lacks

    (image.volumes_dir / "var/lib").mkdir(parents=True)
    assert Requirement.FILESYSTEM not in lacks(image.volumes_dir)
    (volumes := tmp_path / "var/lib/nexus-volumes").mkdir(parents=True)
    btrfs.run("mount", "-t", "tmpfs", "-o", "size=1m", "disk", volumes)
    try:
        assert Requirement.FILESYSTEM in lacks(tmp_path)
        (existing := Image("shop", volumes)).directory.mkdir(parents=True)
        existing.file.touch()
        assert Requirement.FILESYSTEM not in lacks(tmp_path)
    finally:
        btrfs.run("umount", volumes)
