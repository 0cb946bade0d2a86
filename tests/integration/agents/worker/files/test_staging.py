"""Test that an instance gets the right version of its secrets and files, or reports why it cannot start.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import os
import shutil
import time
from dataclasses import replace
from typing import Any

import pytest

from nexus_agents.protocol.codec import encode
from nexus_agents.worker import systemd
from nexus_agents.worker.files import staging
from nexus_agents.worker.files.staging import collect
from nexus_agents.worker.units.service import render_unit
from tests.unit.agents.worker.files import test_staging as unit_tests
from tests.unit.agents.worker.files.test_staging import PEM, Worker
from tests.unit.agents.worker.units.test_service import docker_environment, systemd_environment

worker = unit_tests.worker


@pytest.mark.parametrize(("fields", "read"), [({}, systemd_environment), ({"image": "x"}, docker_environment)])
def test_instance_gets_secrets_and_files(worker: Worker, fields: dict[str, Any], read: Any) -> None:
    """The files are readable by the service's user, inside a directory that other users cannot enter."""
    spec = worker.deploy(**fields)
    systemd.start([spec], "w1")
    env = worker.run / "web.env"
    assert read(env.read_text()) == {
        "NEXUS_SERVICE": "web",
        "NEXUS_INSTANCE": "web",
        "NEXUS_HOST": "w1",
        "PGPASSWORD": "hunter2",
    }
    mounted = worker.mounted(spec)
    assert {path.name: path.read_text() for path in mounted["/run/secrets"].iterdir()} == {"DB": "hunter2", "PEM": PEM}
    assert mounted["/etc/a.conf"].read_bytes() == b"\xff one"
    modes = [p.stat().st_mode & 0o777 for p in (worker.run, worker.run / "web.files", mounted["/run/secrets"], env)]
    assert modes == [0o700, 0o700, 0o755, 0o600]
    assert {p.stat().st_mode & 0o777 for p in (*mounted["/run/secrets"].iterdir(), mounted["/etc/a.conf"])} == {0o444}
    systemd.remove(["web"])
    assert list(worker.run.iterdir()) == []


@pytest.mark.parametrize(("fields", "read"), [({}, systemd_environment), ({"image": "x"}, docker_environment)])
def test_secrets_are_interpolated_into_env_values(worker: Worker, fields: dict[str, Any], read: Any) -> None:
    """A secret is inserted literally or URL-encoded, and appears in neither the spec nor the unit."""
    env = {"URL": "pg://a:${secret:DB:url}@db", "TEXT": "<${secret:DB}> $${secret:DB}", "PGPASSWORD": "${secret:DB}"}
    spec = worker.deploy('p@"$ss', secrets={}, env=env, **fields)
    expected = {"URL": "pg://a:p%40%22%24ss@db", "TEXT": '<p@"$ss> ${secret:DB}', "PGPASSWORD": 'p@"$ss'}
    systemd.start([spec], "w1")
    assert read((worker.run / "web.env").read_text()).items() >= expected.items()
    assert not any(value in encode(spec).decode() + render_unit(spec) for value in ("$ss", "%24ss"))


def test_versions_with_same_secrets_get_their_own_variables(worker: Worker) -> None:
    """No variable of the previous version remains, so a rollback needs no upload."""
    old = worker.deploy(env={"OLD": "a-${secret:DB}"})
    new = worker.deploy(env={"NEW": "b-${secret:DB}"})
    assert old.secrets_digest == new.secrets_digest
    assert old.revision != new.revision
    for spec, expected in ((old, {"OLD": "a-hunter2"}), (new, {"NEW": "b-hunter2"}), (old, {"OLD": "a-hunter2"})):
        systemd.start([spec], "w1")
        assert collect(spec, str(worker.run)).environment == {"PGPASSWORD": "hunter2", **expected}


def test_new_version_waits_for_its_secrets_and_files(worker: Worker) -> None:
    """It never starts with old values. The reason names the command to run, and the unit is not changed."""
    old = worker.deploy()
    systemd.start([old], "w1")
    assert worker.start_blocker(old) == ""
    secret, file = worker.deploy("new", upload=False), worker.deploy(conf=b"new", upload=False)
    assert worker.start_blocker(secret) == "secrets for this version not found on this host; if this lasts, run inv deploy"
    assert (
        worker.start_blocker(file) == "file c/a.conf for this version not found on this host; if this lasts, run inv deploy"
    )
    before = (worker.units / "nexus-svc-web.service").read_text()
    for spec in (secret, file):
        assert systemd.start([spec], "w1") == {"web": worker.start_blocker(spec)}
    assert (worker.units / "nexus-svc-web.service").read_text() == before
    assert not (worker.run / "web.starting").exists()
    assert worker.start_blocker(worker.deploy("new", conf=b"new")) == ""


def test_staged_files_are_retained_until_instance_is_replaced(worker: Worker) -> None:
    """The old version can restart after a crash-loop back-off, although a deploy has pruned its files."""
    old = worker.deploy()
    systemd.start([old], "w1")
    shutil.rmtree(worker.uploads)
    new = worker.deploy("new", conf=b"new")
    assert collect(old, str(worker.run)).variables == {"PGPASSWORD": "hunter2"}
    systemd.start([old], "w1")
    systemd.start([new], "w1")
    contents = [path.read_bytes() for path in (worker.run / "web.files").rglob("*") if path.is_file()]
    assert not any(b"hunter2" in content or b"one" in content for content in contents)
    assert worker.start_blocker(old) != ""
    without_files = replace(new, secrets={}, secret_files=(), secrets_digest="", files=())
    systemd.start([without_files], "w1")
    assert sorted(path.name for path in worker.run.iterdir()) == ["web.env", "web.files.old"]
    assert staging.expired_old_copies(str(worker.run), time.time()) == []
    assert staging.expired_old_copies(str(worker.run), time.time() + 9) == ["web"]
    staging.remove_old_copy("web", str(worker.run))
    assert [path.name for path in worker.run.iterdir()] == ["web.env"]


def test_each_instance_has_its_own_copy_of_the_services_secrets(worker: Worker) -> None:
    first = worker.deploy()
    second = replace(first, slot=2)
    assert systemd.start([first, second], "w1") == {}
    systemd.remove(["web"])
    worker.deploy("new")
    assert (worker.mounted(second)["/run/secrets"] / "DB").read_text() == "hunter2"
    assert staging.secret_values("web.2", str(worker.run)) >= {"hunter2", "new"}


def test_old_version_keeps_mounted_files_during_replacement(worker: Worker) -> None:
    """An open directory descriptor simulates the old instance's mount."""
    systemd.start([worker.deploy()], "w1")
    mounted = os.open(worker.run / "web.files" / "secrets", os.O_RDONLY)
    try:
        systemd.start([worker.deploy("new")], "w1")
        assert sorted(os.listdir(mounted)) == ["DB", "PEM"]
    finally:
        os.close(mounted)
