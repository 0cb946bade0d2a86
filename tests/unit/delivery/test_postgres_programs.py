"""Tests that only an edit of `image` gives a deployed database other programs."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from fabfile.common.resources import REMOTE_DIR
from fabfile.config.model.image import WorkerBuild
from fabfile.config.model.postgres import Layout
from fabfile.config.model.service import Published
from fabfile.delivery import build_images, release
from fabfile.delivery.file_contents import service_files_of
from fabfile.postgres.expand import with_layouts
from fabfile.postgres.passwords import with_passwords
from fabfile.ssh.fleet import Fleet
from tests.support.samples.cluster import SECRETS, as_published, bare_facts, make_cluster
from tests.support.samples.plans import parse_application

HOSTS = ("w1", "w2", "w3")
STORED = with_passwords(SECRETS, {"DB_PASSWORD": "a", "DB_ADMIN_PASSWORD": "b"})


def build(image: str, members: int, published: Published) -> release.Release:
    parsed = parse_application("", db={"postgres": 17, "image": image, "replicas": members})
    services = with_layouts(parsed, {"db": Layout(1, HOSTS)} if members > 1 else {})
    with Fleet(make_cluster(**dict.fromkeys(HOSTS, "worker"))) as fleet:
        return release.build_release(fleet, services, dict.fromkeys(HOSTS, bare_facts()), published, STORED, print)


def test_proxy_and_members_share_one_build_on_a_worker() -> None:
    built = build("pgvector/pgvector:pg17", 3, Published())
    ((name, origin),) = built.images.origins.items()
    assert isinstance(origin, WorkerBuild)
    assert origin.settings.args == {"BASE": "pgvector/pgvector:pg17"}
    assert [service.image for service in built.services] == [name] * 4
    assert built.images.summary_lines == ("db: pgvector/pgvector:pg17 with Patroni, built on a worker",)


@pytest.mark.parametrize("members", [1, 3])
def test_upgrade_of_nexus_ops_restarts_nothing(members: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    published = as_published(build("postgres:17.5", members, Published()).services)
    shutil.copytree(REMOTE_DIR / "postgres", tmp_path / "postgres")
    (tmp_path / "postgres/server.sh").write_text("upgraded")
    for module in (release, build_images):
        monkeypatch.setattr(module, "REMOTE_DIR", tmp_path)

    same = build("postgres:17.5", members, published).services
    assert as_published(same) == published
    assert b"upgraded" not in service_files_of(same, STORED).values()

    edited = build("postgres:17.6", members, published).services
    assert all(service.image != published.services[service.name].image for service in edited)
    assert (b"upgraded" in service_files_of(edited, STORED).values()) == (members == 1)
