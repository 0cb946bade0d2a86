"""Tests for preparing the target host of a volume move: matching UIDs and pulled images."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import HostError
from fabfile.common.refusals import Refusal
from fabfile.session.ssh.remote import Remote
from fabfile.storage.volumes.model import VolumeSurvey
from fabfile.storage.volumes.transfer import check_matching_uids, pull_missing_images
from nexus_agents.protocol.spec import ServiceSpec, VolumeMount
from tests.support.hosts.fake_programs import script_with_fakes
from tests.support.hosts.loopback_sshd import make_remote, sshd
from tests.support.messages import make_spec
from tests.support.refusals import refused


def spec(name: str = "db", **fields: Any) -> ServiceSpec:
    return make_spec(name, volumes=(VolumeMount(source="data", target="/data"),), **fields)


@pytest.fixture
def programs(tmp_path: Path) -> Path:
    """Return a directory for fake programs, which is first on the second host's PATH."""
    (tmp_path / "bin").mkdir()
    return tmp_path / "bin"


@pytest.fixture
def remotes(tmp_path: Path, programs: Path) -> Iterator[tuple[Remote, Remote]]:
    with sshd() as one, sshd() as other:
        other.shell = ("env", f"PATH={programs}:/usr/bin:/bin", "sh", "-c")
        directories = [tmp_path / "1", tmp_path / "2"]
        for directory in directories:
            directory.mkdir()
        pair = make_remote(one, directories[0]), make_remote(other, directories[1])
        yield pair
        for remote in pair:
            remote.close()


def write_program(programs: Path, name: str, body: str) -> None:
    (programs / name).write_text(f"#!/bin/sh\n{body}\n")
    (programs / name).chmod(0o755)


@pytest.mark.parametrize(("id_script", "naming"), [("echo 77", ("0 on m1", "77 on m1")), ("exit 1", ("m1", "account root"))])
def test_service_user_must_have_same_uid_on_both_hosts(
    remotes: tuple[Remote, Remote], programs: Path, id_script: str, naming: tuple[str, ...]
) -> None:
    """Files keep their numeric owners. A numeric user, or a user defined by an image, is the same on every host."""
    for valid in (spec(), spec(user="root:www-data"), spec(user="4711"), spec(user="image-only-user", image="x")):
        check_matching_uids(VolumeSurvey(specs=(valid,)), "data", *remotes)
    write_program(programs, "id", id_script)
    with refused(Refusal.UID_MISMATCH, naming=naming):
        check_matching_uids(VolumeSurvey(specs=(spec(user="root:www-data"),)), "data", *remotes)


def test_only_missing_images_are_pulled(
    remotes: tuple[Remote, Remote], programs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The published spec determines the image, even if services.yml has a newer one."""
    monkeypatch.setattr("fabfile.session.ssh.host_call.load_shell_script", lambda name: script_with_fakes(name, programs))
    messages, target = list[str](), remotes[1]
    write_program(programs, "docker", f'echo "$*" >>{tmp_path}/log; [ "$1" = pull ] || [ "$5" = there ]')
    specs = (spec(image="there"), spec(name="web", image="missing"), spec(image="newer"))
    pull_missing_images(VolumeSurvey(specs=specs), "data", target, messages.append)
    assert messages == ["m1: pulling missing"]
    assert (tmp_path / "log").read_text().splitlines()[-1].startswith("image inspect")
    assert "pull --quiet missing" in (tmp_path / "log").read_text()
    assert "newer" not in (tmp_path / "log").read_text()
    write_program(programs, "docker", "echo 'no such host' >&2; exit 1")
    with pytest.raises(HostError, match=r"there failed \(no such host\); nothing was moved"):
        pull_missing_images(VolumeSurvey(specs=specs[:1]), "data", target, messages.append)
