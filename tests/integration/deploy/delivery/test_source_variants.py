"""Tests for sources that are built per architecture, or that contain a program for one."""

from __future__ import annotations

import shutil
import struct
from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.service import Published, Services, desired_services
from fabfile.deploy.delivery.build_sources import build_and_pack_sources
from fabfile.deploy.delivery.model import stored_checksums
from fabfile.deploy.delivery.source_variants import build_source_variants
from fabfile.session.artifacts.source_store import SourceStore
from fabfile.session.workspace.services_file import load_services_file
from nexus_agents.protocol.source_manifest import parse_record, split_records
from tests.support.samples.cluster import CLUSTER, bare_facts
from tests.support.samples.plans import source_uploads

PER_ARCH = "source: 'dist/{arch}', build: 'install -D {arch} dist/{arch}/serve', command: ./serve"
BOTH = ("amd64", "arm64")


def program(arch: str, body: bytes = b"") -> bytes:
    return b"\x7fELF\2\1" + bytes(10) + struct.pack("<HH", 2, {"amd64": 62, "arm64": 183}[arch]) + body


class Project:
    """A project whose programs and workers are named after their architectures."""

    def __init__(self, path: Path) -> None:
        self.path, self.messages = path, list[str]()
        self.hosts = tuple(replace(CLUSTER.hosts_with_role("worker")[0], name=arch) for arch in BOTH)
        self.facts = {"amd64": bare_facts(machine="x86_64"), "arm64": bare_facts(machine="aarch64")}
        for arch in BOTH:
            (path / arch).write_bytes(program(arch))

    def build(self, *workers: str, fields: str = PER_ARCH, after: Services | None = None) -> Services:
        (self.path / "services.yml").write_text(f"services: {{web: {{{fields}}}}}\n")
        cluster = replace(CLUSTER, source=self.path / "hosts.yml", state=self.path / ".nexus/prod")
        published, report = (
            Published(services=desired_services(after).services) if after else Published(),
            self.messages.append,
        )
        services = build_and_pack_sources(cluster, load_services_file(cluster), report)
        facts = {name: self.facts[name] for name in workers}
        return build_source_variants(replace(cluster, hosts=self.hosts), services, facts, published, report)

    def uploaded(self, services: Services) -> dict[str, bytes]:
        """Return the program that each worker would receive."""
        store, programs = SourceStore(self.path / "cache"), {}
        for host, [upload] in source_uploads(services, self.hosts, self.facts).items():
            assert upload.path == f"web/{services.service('web').source_sha256}"
            assert upload.checksum in stored_checksums(services)
            [entry] = map(parse_record, split_records(store.manifest(upload.checksum)))
            programs[host] = b"".join(store.read_object(entry.sha256))
        return programs


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Project:
    monkeypatch.setenv("NEXUS_CACHE", str(tmp_path / "cache"))
    return Project(tmp_path)


def test_each_worker_gets_its_own_build_under_one_name(project: Project) -> None:
    assert project.uploaded(project.build(*BOTH)) == {arch: program(arch) for arch in BOTH}
    assert project.uploaded(project.build("arm64")) == {"arm64": program("arm64")}


def test_change_of_one_build_is_a_new_version(project: Project) -> None:
    first = project.build(*BOTH)
    assert project.build(*BOTH, after=first) == project.build("amd64", after=first) == first
    (project.path / "arm64").write_bytes(program("arm64", b"new"))
    assert project.build(*BOTH, after=first).service("web").revision != first.service("web").revision


def test_new_architecture_joins_the_running_version(project: Project) -> None:
    first = project.build("amd64")
    web = project.build(*BOTH, after=first).service("web")
    assert (web.revision, web.architectures) == (first.service("web").revision, BOTH)


def test_build_without_the_placeholder_runs_once_and_before_static_files_are_packed(project: Project) -> None:
    fields = "source: 'dist/{arch}', build: sh build.sh dist dist/amd64 dist/arm64 site, static: site, command: [sleep, '9']"
    (project.path / "build.sh").write_text('set -e; mkdir "$@"; for d; do echo x >$d/index.html; done')
    services = project.build(*BOTH, fields=f"{fields}, port: 80, domain: a.example.org")
    assert services.service("web").static_sha256


def test_program_for_the_wrong_architecture_is_rejected(project: Project) -> None:
    shutil.copy(project.path / "amd64", project.path / "arm64")
    with pytest.raises(InputError, match=r"services\.yml:1: .* dist/arm64: the program is built for amd64, not arm64"):
        project.build(*BOTH)


def test_placeholder_in_build_requires_one_in_source(project: Project) -> None:
    with pytest.raises(InputError, match=r"source: must contain \{arch\}"):
        project.build(*BOTH, fields="source: dist, build: 'make {arch}', command: ./serve")


@pytest.mark.parametrize(("content", "architectures"), [(program("arm64"), ("arm64",)), (b"#!/bin/sh\n", ())])
def test_single_source_runs_only_where_its_program_can(project: Project, content: bytes, architectures: object) -> None:
    (project.path / "serve").write_bytes(content)
    fields = "source: dist, build: install -D serve dist/serve, command: ./serve"
    first = project.build(*BOTH, fields=fields)
    assert first.service("web").architectures == architectures
    assert project.build(*BOTH, fields=fields, after=first) == first
