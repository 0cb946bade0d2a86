"""Tests for building, packing and validating service sources on the operator's machine."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.cluster import Host
from fabfile.config.model.service import Services
from fabfile.deploy.delivery.build_sources import build_and_pack_sources
from fabfile.session.workspace.services_file import load_services_file
from tests.support.samples.cluster import CLUSTER, bare_facts
from tests.support.samples.plans import source_uploads

WEB = "source: ./dist, command: ./serve"


class Project:
    """The directory that contains services.yml, with a source in `dist`."""

    def __init__(self, path: Path) -> None:
        self.path, self.messages = path, list[str]()
        (path / "dist").mkdir()
        self.write("#!/bin/sh\n")

    def write(self, text: str) -> None:
        (self.path / "dist/serve").write_text(text)
        (self.path / "dist/serve").chmod(0o755)

    def build(self, fields: str = WEB) -> Services:
        (self.path / "services.yml").write_text(f"services: {{web: {{{fields}}}}}\n")
        cluster = replace(CLUSTER, source=self.path / "hosts.yml", state=self.path / ".nexus/prod")
        return build_and_pack_sources(cluster, load_services_file(cluster), self.messages.append)


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Project:
    monkeypatch.setenv("NEXUS_CACHE", str(tmp_path / "cache"))
    return Project(tmp_path)


def test_revision_changes_only_when_source_changes(project: Project) -> None:
    first, same = project.build(), project.build()
    project.write("#!/bin/sh\nexit 1\n")
    changed = project.build()
    assert first.service("web").revision == same.service("web").revision != changed.service("web").revision


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ("source: out, command: ./serve", "out: does not exist"),
        ("source: dist, command: ./bin/serve", "dist: bin/serve is not in the source"),
        ("source: ., command: ./services.yml", ".: services.yml is not executable: chmod +x"),
        ("source: ., command: ./dist", ".: dist must be an executable"),
    ],
)
def test_unusable_source_is_rejected_with_location(project: Project, fields: str, message: str) -> None:
    with pytest.raises(InputError) as refused:
        project.build(fields)
    (problem,) = refused.value.problems
    assert problem.startswith(f"services.yml:1: services.web.source: {message}")


def test_container_source_must_contain_nested_mount_points(project: Project) -> None:
    """A mount point cannot be created later. The container's command is not checked against the source."""
    fields = "image: app, source: 'dist:/srv/app', args: [/run/source/none]"
    assert project.build(fields).service("web").source_sha256 == project.build().service("web").source_sha256
    with pytest.raises(InputError, match=r"source: dist: mount point data is not in the source"):
        project.build(f"{fields}, volumes: ['data:/srv/app/data']")
    (project.path / "dist/data").mkdir()
    assert project.build(f"{fields}, volumes: ['data:/srv/app/data'], tmpfs: [/srv/application]")


def test_source_is_uploaded_to_eligible_workers_that_lack_it(project: Project) -> None:
    services = project.build(WEB + ", labels: {disk: ssd}")
    sha256 = services.service("web").source_sha256
    hosts = [
        Host("w1", "a", ("worker",), labels={"disk": "ssd"}),
        Host("w2", "b", ("worker",), labels={"disk": "ssd"}),
        Host("w3", "c", ("worker",)),
    ]
    facts = {h.name: bare_facts() for h in hosts} | {"w2": bare_facts(source_archives=frozenset({f"web/{sha256}"}))}
    uploads = source_uploads(services, hosts, facts)
    assert {name: [r.path for r in archives] for name, archives in uploads.items()} == {"w1": [f"web/{sha256}"]}
    assert uploads["w1"][0].size > 0
    (project.path / "cache/sources/manifests" / sha256).unlink()
    assert source_uploads(services, hosts, facts) == {}


def test_static_files_go_to_balancers_and_source_to_workers(project: Project) -> None:
    fields = f"{WEB}, static: dist, port: 1, domain: a.test"
    services = project.build(fields)
    web = services.service("web")
    hosts = [Host("lb1", "a", ("loadbalancer",)), Host("w1", "b", ("worker",))]
    facts = {h.name: bare_facts() for h in hosts}
    uploads = source_uploads(services, hosts, facts)
    by_host = {name: [(r.sha256, r.kind) for r in archives] for name, archives in uploads.items()}
    assert by_host == {"lb1": [(web.static_sha256, "static")], "w1": [(web.source_sha256, "source")]}
    project.write("half")
    assert project.build(fields).service("web").static_sha256 != web.static_sha256


def test_project_directory_is_refused_as_static_root(project: Project) -> None:
    """It contains hosts.yml and services.yml, however the path is spelled."""
    for path in (".", "..", f"../{project.path.name}", "dist/.."):
        with pytest.raises(InputError) as refused:
            project.build(f"static: {path}, domain: a.test")
        assert "contains services.yml" in refused.value.problems[0]


def test_env_file_next_to_services_yml_is_not_packed(project: Project) -> None:
    """A .env file in a subdirectory belongs to the program and is packed."""
    (project.path / ".nexusignore").write_text("cache\n")
    fields = "source: ., command: ./dist/serve"
    before = project.build(fields).service("web").source_sha256
    (project.path / ".env").write_text("A=b\n")
    assert project.build(fields).service("web").source_sha256 == before
    (project.path / "dist/.env").write_text("A=b\n")
    assert project.build(fields).service("web").source_sha256 != before


def test_ignore_file_that_cannot_be_followed_is_refused(project: Project) -> None:
    (project.path / "dist/.nexusignore").symlink_to("missing")
    with pytest.raises(InputError, match="a link to one that you can read"):
        project.build("source: dist, command: ./serve")


def test_error_has_the_line_of_the_key(project: Project) -> None:
    with pytest.raises(InputError) as refused:
        project.build("command: ./serve,\n  port: 8080,\n  source: ./nope")
    assert refused.value.problems == ("services.yml:3: services.web.source: nope: does not exist",)
