"""The lab's virtual machine, without booting it: refusals, keys, the image cache, and which process `down` stops."""

from __future__ import annotations

import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from fabfile.common.errors import NexusError
from fabfile.common.refusals import Refusal
from fabfile.lab import apt, vm, vm_image
from fabfile.session.console.inputs import load_inventory
from tests.support.refusals import refused

DEBIAN = {"ID": "debian", "VERSION_CODENAME": "bookworm"}


def quiet(_: str) -> None:
    pass


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The machine's state directory. The image cache is empty."""
    monkeypatch.setenv("NEXUS_CACHE", str(tmp_path / "cache"))
    return tmp_path / "lab-vm"


@pytest.mark.parametrize(
    ("arch", "release", "reason", "naming"),
    [
        ("aarch64", DEBIAN, Refusal.ARCHITECTURE_MISMATCH, ("amd64", "aarch64")),
        ("x86_64", {"ID": "fedora", "PRETTY_NAME": "Fedora 40"}, Refusal.OS_MISMATCH, ("Fedora 40",)),
        ("x86_64", DEBIAN, Refusal.ROOT_REQUIRED, ()),
    ],
)
def test_an_unsuitable_computer_is_refused_before_any_change(
    root: Path, monkeypatch: pytest.MonkeyPatch, arch: str, release: dict[str, str], reason: Refusal, naming: tuple[str, ...]
) -> None:
    monkeypatch.setattr("platform.machine", lambda: arch)
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setattr(apt, "read_os_release", lambda: release)
    with refused(reason, naming=naming):
        vm.up(quiet, root)
    assert list(root.parent.iterdir()) == []


def test_pinned_host_key_matches_the_guest_key(root: Path) -> None:
    vm.prepare_state(root)
    with tarfile.open(root / "keys.tar") as archive:
        member = archive.extractfile("etc/ssh/ssh_host_ed25519_key")
        assert member is not None
        private = root / "extracted"
        private.touch(mode=0o600)
        private.write_bytes(member.read())
    public = subprocess.run(["ssh-keygen", "-y", "-f", private], capture_output=True, text=True, check=True).stdout
    assert (root / "known_hosts").read_text().split() == ["[127.0.8.1]:2222", *public.split()[:2]]


def test_the_inventory_is_one_host_with_all_roles(root: Path) -> None:
    vm.prepare_state(root)
    [host] = load_inventory(str(vm.inventory_file(root))).hosts
    assert (host.ssh, host.port) == (vm.ADDRESS, vm.SSH_PORT)
    assert all(host.has_role(role) for role in ("manager", "worker", "loadbalancer"))


def test_a_blank_disk_drops_the_cluster_state_and_keeps_the_services(root: Path) -> None:
    (root / ".nexus/vm").mkdir(parents=True)
    (root / "services.yml").touch()
    vm.prepare_state(root)
    assert not (root / ".nexus").exists()
    assert (root / "services.yml").exists()


def test_the_guest_is_isolated_and_cannot_change_the_cached_image(root: Path) -> None:
    command = vm.qemu_command(Path("/a,b"), root, "tcg")
    assert "restrict=on" in command[command.index("-netdev") + 1].split(",")
    assert "file=/a,,b/disk.img,format=raw,if=virtio,snapshot=on" in command


@pytest.fixture
def process(root: Path, request: pytest.FixtureRequest) -> Iterator[subprocess.Popen[bytes]]:
    """A process that is named like QEMU and whose PID is in the PID file. The parameter is the PID file in its argv."""
    vm.prepare_state(root)
    script = "memory = b'x' * 2**28; print(flush=True); input()"  # freeing the memory prolongs its exit
    argv = ["qemu-system-x86_64", "-c", script, "-pidfile", str(root / request.param)]
    python = Path(sys.executable).resolve()
    with subprocess.Popen(
        argv, executable=python, env={"PYTHONHOME": sys.base_prefix}, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        assert child.stdout is not None
        assert child.stdout.readline() == b"\n"
        (root / "qemu.pid").write_text(f"{child.pid}\n")
        yield child
        child.kill()


@pytest.mark.linux
@pytest.mark.parametrize(("process", "state"), [("qemu.pid", "running"), ("other.pid", "exited")], indirect=["process"])
def test_down_stops_only_its_own_qemu(root: Path, process: subprocess.Popen[bytes], state: str) -> None:
    status = vm.status(root)
    assert status is not None
    assert status.state == state
    vm.down(quiet, root)
    if state == "running":
        assert process.wait(timeout=60) == -9
    else:
        assert process.communicate(b"\n", timeout=60) is not None
        assert process.returncode == 0
    assert vm.status(root) is None


@pytest.mark.linux
@pytest.mark.parametrize("process", ["qemu.pid"], indirect=True)
def test_down_waits_until_qemu_has_exited(
    root: Path, process: subprocess.Popen[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """An exiting process loses its command line before it releases its ports and locks."""
    monkeypatch.setattr("time.sleep", lambda _: None)
    vm.down(quiet, root)
    assert process.poll() == -9


@pytest.mark.linux
def test_a_failed_build_is_not_cached_and_a_complete_one_is_reused(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    programs = root.parent / "bin"
    programs.mkdir()

    def install(name: str, body: str) -> None:
        (programs / name).write_text(f"#!/bin/sh\n{body}\n")
        (programs / name).chmod(0o755)

    monkeypatch.setenv("PATH", f"{programs}:/usr/bin:/bin")
    install("mmdebstrap", 'for to; do :; done; mkdir -p "$to/boot"; touch "$to/boot/vmlinuz-6" "$to/boot/initrd.img-6"')
    install("mkfs.ext4", "echo 'No space left on device'; exit 1")
    with pytest.raises(NexusError, match="No space left on device"):
        vm_image.ensure_vm_image("bookworm", quiet)
    image = vm_image.image_directory("bookworm")
    assert not image.exists()

    (image.parent / "partial/root").mkdir(parents=True)  # left by a build that was killed
    install("mkfs.ext4", 'touch "$4"')
    assert vm_image.ensure_vm_image("bookworm", quiet) == image
    assert sorted(path.name for path in image.iterdir()) == ["disk.img", "initrd.img", "vmlinuz"]

    install("mmdebstrap", "exit 1")
    assert vm_image.ensure_vm_image("bookworm", quiet) == image
