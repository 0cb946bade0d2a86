"""Test an instance's volume mounts in systemd and Docker.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from nexus_agents.__main__ import main
from nexus_agents.protocol.spec import Replicas, ServiceSpec, VolumeMount
from nexus_agents.worker.images import users
from nexus_agents.worker.units.service import AGENTS_COMMAND
from nexus_agents.worker.volumes.mounts import docker_mount_flags
from nexus_agents.worker.volumes.setup_unit import render_volumes_unit
from tests.support.hosts.volume_hosts import can_mount
from tests.unit.agents.worker.units.test_service import argv, values
from tests.unit.agents.worker.volumes.test_mounts import DATA, spec


def prepare(
    service: ServiceSpec, directory: Path, owner: str = "", new: str = "", mounted: str = ""
) -> subprocess.CompletedProcess[str]:
    """Run the volumes unit's command under `directory`, without creating a user.

    Args:
        new: Space-separated names of the volumes that may be created.
        mounted: A volume on which a tmpfs is mounted during this run.
    """
    for volume in new.split():
        (directory / f"{volume}.new-volume").touch()
    text = render_volumes_unit(service)
    assert text is not None
    args = argv(values(text, "ExecStart")[0])
    args[4:7] = ["", "", owner]
    for path, replacement in {"/var/lib/nexus-volumes": f"{directory}/volumes", "/run/nexus-worker": str(directory)}.items():
        args = [arg.replace(path, replacement) for arg in args]
    if mounted:
        mount = 'mount -t tmpfs none "$0" && exec "$@"'
        args = ["unshare", "--mount", "sh", "-c", mount, f"{directory}/volumes/{mounted}", *args]
    return subprocess.run(args, capture_output=True, text=True, check=False)


@pytest.mark.linux
def test_volume_directories_are_created_once_under_private_root(tmp_path: Path) -> None:
    container = spec(DATA, VolumeMount(source="logs", target="/l"), image="x")
    assert prepare(container, tmp_path, new="data logs").returncode == 0
    (tmp_path / "volumes/data").chmod(0o711)
    assert prepare(container, tmp_path).returncode == 0
    modes = {p.name: p.stat().st_mode & 0o777 for p in (tmp_path / "volumes", *(tmp_path / "volumes").iterdir())}
    assert modes == {"volumes": 0o700, "data": 0o711, "logs": 0o755}


@pytest.mark.linux
def test_existing_volumes_root_is_made_private(tmp_path: Path) -> None:
    """It exists already if a disk is mounted there, or if data was copied in before the first deploy."""
    (tmp_path / "volumes/data").mkdir(parents=True)
    (tmp_path / "volumes").chmod(0o755)
    assert prepare(spec(DATA), tmp_path).returncode == 0
    assert (tmp_path / "volumes").stat().st_mode & 0o777 == 0o700


@pytest.mark.linux
def test_missing_host_path_or_shared_volume_prevents_start(tmp_path: Path) -> None:
    for volume in (VolumeMount(source="/nowhere/at/all", target="/a"), VolumeMount(source="nfs", target="/n", shared=True)):
        result = prepare(spec(volume), tmp_path)
        assert result.returncode == 1
        assert result.stdout.strip().endswith("is not on this host")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.linux
def test_lost_volume_is_not_recreated_empty(tmp_path: Path) -> None:
    """If its directory disappears, as with an unmounted disk, even a restart by systemd fails.

    A volume of `replicas: all` is created wherever it is missing.
    """
    container, per_worker = spec(DATA), spec(DATA, replicas=Replicas(all=True))
    for _ in range(2):
        assert prepare(container, tmp_path, new="data").returncode == 0
    assert [p.name for p in tmp_path.iterdir()] == ["volumes"]
    (tmp_path / "volumes").rename(tmp_path / "moved")
    result = prepare(container, tmp_path)
    assert (result.returncode, result.stdout) == (
        1,
        f"{tmp_path}/volumes/data is not on this host, which has had data there\n",
    )
    assert [p.name for p in tmp_path.iterdir()] == ["moved"]
    assert prepare(per_worker, tmp_path).returncode == 0
    assert (tmp_path / "volumes/data").is_dir()


@pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")
def test_unmounted_disk_prevents_start(tmp_path: Path) -> None:
    """The empty mount point of a former disk is not used as a volume. A shared volume must always be mounted."""
    nfs, volumes = spec(VolumeMount(source="nfs", target="/n", shared=True)), tmp_path / "volumes"
    for name in ("data", "nfs"):
        (volumes / name).mkdir(parents=True)
    assert prepare(spec(DATA), tmp_path).returncode == 0
    unmounted = prepare(nfs, tmp_path)
    assert (unmounted.returncode, unmounted.stdout) == (1, f"{volumes}/nfs is not mounted on this host\n")
    assert prepare(nfs, tmp_path, mounted="nfs").returncode == 0
    assert prepare(spec(DATA), tmp_path, mounted="data").returncode == 0
    assert (volumes / ".disk-data").exists()  # volume.sh uses the same marker
    result = prepare(spec(DATA), tmp_path)
    assert (result.returncode, f"{volumes}/data is not mounted on this host, as it was" in result.stdout) == (1, True)
    (volumes / "data/file").touch()  # the operator has copied the data there
    assert prepare(spec(DATA), tmp_path).returncode == 0
    assert sorted(p.name for p in volumes.iterdir()) == ["data", "nfs"]


@pytest.mark.linux
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change owners")
def test_only_empty_writable_volume_changes_owner(tmp_path: Path) -> None:
    """Another service may have written files there as a different user."""
    for name, files in {"new": [], "disk": ["lost+found"], "full": [".hidden"], "read": []}.items():
        (tmp_path / "volumes" / name).mkdir(parents=True)
        for file in files:
            (tmp_path / "volumes" / name / file).touch()
    volumes = [
        VolumeMount(source=name, target=f"/{name}", read_only=name == "read") for name in ("new", "disk", "full", "read")
    ]
    assert prepare(spec(*volumes), tmp_path, "65534:65534").returncode == 0
    owners = {p.name: p.stat().st_uid for p in (tmp_path / "volumes").iterdir()}
    assert owners == {"new": 65534, "disk": 65534, "full": 0, "read": 0}


@pytest.mark.linux
def test_partly_restored_volume_prevents_start(tmp_path: Path) -> None:
    (tmp_path / "volumes/data").mkdir(parents=True)
    (tmp_path / "volumes/.exchange-data").touch()
    result = prepare(spec(DATA), tmp_path)
    assert (result.returncode, "was interrupted" in result.stdout) == (1, True)


_DOCKER = """#!/bin/sh
case "$*" in
  image*) echo app ;;
  create*--mount*) touch volumes/data/seed; ln -s ../../etc volumes/data/link; echo id ;;
  create*) echo id ;;
  cp*) tar -c "etc/${3##*/}" ;;
esac
"""


@pytest.mark.linux
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change owners")
@pytest.mark.parametrize(
    ("user", "owner"), [("1000", (1000, 0)), ("1000:50", (1000, 50)), ("app:staff", (70, 71)), (None, (70, 0))]
)
def test_container_user_owns_new_volume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, user: str | None, owner: tuple[int, int]
) -> None:
    """Names are resolved in the image. A symlink's target and a non-empty volume keep their owners."""
    data = tmp_path / "volumes/data"
    data.mkdir(parents=True)
    (tmp_path / "etc").mkdir()
    for name, text in {"docker": _DOCKER, "etc/passwd": "app:x:70:70::/:\n", "etc/group": "staff:x:71:\n"}.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "docker").chmod(0o755)
    container = spec(DATA, VolumeMount(source="read", target="/r", read_only=True), image="x", user=user)
    _, command = values(render_volumes_unit(container) or "", "ExecStart")
    args = [arg.replace("/var/lib/nexus-volumes", str(data.parent)) for arg in argv(command)]
    monkeypatch.chdir(tmp_path)
    (tmp_path / "chown").write_text('#!/bin/sh\nexec /bin/chown -RL "$2" "$3" "$4"\n')  # follows links, like uutils 0.8.0
    (tmp_path / "chown").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(users, "DOCKER", str(tmp_path / "docker"))
    assert main(args[len(AGENTS_COMMAND) :]) == 0
    assert {(p.lstat().st_uid, p.lstat().st_gid) for p in (data, *data.iterdir())} == {owner}
    assert {p.stat().st_uid for p in (tmp_path / "etc", tmp_path / "etc/passwd")} == {0}
    assert [option.endswith(",volume-nocopy") for option in docker_mount_flags(container)[1::2]] == [bool(user), False]
    (data / "file").touch()
    os.chown(data, 0, 0)
    assert main(args[len(AGENTS_COMMAND) :]) == 0
    assert data.stat().st_uid == 0
