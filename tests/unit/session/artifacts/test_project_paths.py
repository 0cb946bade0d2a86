"""Tests that every key with a local path refuses state directories, private keys and links out of the project."""

from __future__ import annotations

import gzip
import io
import os
import shutil
import tarfile
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from fabfile.common.errors import NexusError
from fabfile.common.secret_detection import has_private_key
from fabfile.config.services.warnings import find_service_warnings
from fabfile.deploy.delivery.build_sources import build_and_pack_sources
from fabfile.onboarding.importers.files import import_files
from fabfile.session.artifacts import docker
from fabfile.session.artifacts.archive_scan import MAX_UNPACKED_BYTES, scan_archive
from fabfile.session.artifacts.build_context import check_context
from fabfile.session.artifacts.project_paths import ProjectPaths
from fabfile.session.workspace.services_file import load_services_file
from fabfile.session.workspace.vault.store import Vault
from tests.support.platforms import TRUE
from tests.support.samples.cluster import CLUSTER

KEY = ec.generate_private_key(ec.SECP256R1())
PEM = KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
# Each entry uses the directory `dist` or the file `dist/data`.
DIRECTORY_KEYS = ["static: dist, domain: a.test", "source: dist, command: [/bin/true]", "build: dist"]
FILE_KEYS = [
    "image: a, files: ['dist/data:/etc/data']",
    "image: a, env_file: dist/data",
    "image: a, port: 8000, domain: a.test, tls: {certificate: dist/data, key: KEY}",
    "image: a, port: 8000, domain: a.test, maintenance: dist/data",
]
ATTACKS = {
    "state": "state directory",
    "other cluster": "state directory",
    "default state": "state directory",
    "hard link": "hard link",
    "outside": "out of the project",
    "private key": "private key",
}


class Project:
    """A project whose state is in `var`, as with NEXUS_STATE=var."""

    def __init__(self, path: Path) -> None:
        self.path, self.dist = path, path / "dist"
        self.cluster = replace(CLUSTER, source=path / "hosts.yml", state=path / "var/prod")

    def write(self, name: str, content: bytes = b"A=b\n") -> Path:
        file = self.path / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
        return file

    def attack(self, kind: str) -> None:
        links = {"state": "var/prod", "other cluster": "var/test", "default state": "sub/.nexus/x", "outside": "../home"}
        if kind in links:
            self.write(f"{links[kind]}/data")
            (self.path / "hop").symlink_to(links[kind])
            self.dist.symlink_to("hop")
        elif kind == "hard link":
            self.dist.mkdir()
            os.link(self.write("var/prod/token"), self.dist / "data")
        else:
            self.write("dist/data", PEM)

    def plan(self, entry: str) -> list[str]:
        """Run the local steps of a plan, and return the warnings about secrets."""
        self.write("services.yml", f"services: {{web: {{{entry}}}}}".encode())
        output: list[str] = []
        services = build_and_pack_sources(self.cluster, load_services_file(self.cluster), output.append)
        if build := services.service("web").image_build:
            context = check_context(build, self.path, self.cluster.state, "web", output.append)
            docker.build_image(build, context, "web", "amd64", {}, output.append)
        return [line for line in (*output, *find_service_warnings(services, self.cluster)) if "looks like a secret" in line]


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Project:
    (tmp_path / "project").mkdir()
    (tmp_path / "docker").symlink_to(TRUE)  # the checks run before Docker does
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("NEXUS_CACHE", str(tmp_path / "cache"))
    return Project(tmp_path / "project")


@pytest.mark.parametrize("attack", ATTACKS)
@pytest.mark.parametrize("entry", DIRECTORY_KEYS + FILE_KEYS)
def test_every_key_refuses_every_unsafe_path(project: Project, entry: str, attack: str) -> None:
    project.attack(attack)
    with pytest.raises(NexusError, match=ATTACKS[attack]):
        project.plan(entry)


@pytest.mark.parametrize("attack", ATTACKS)
@pytest.mark.parametrize("entry", ["env_file: dist/data", "volumes: [./dist/data:/etc/a]", "volumes: [./dist:/etc/a:ro]"])
def test_import_reports_unsafe_paths(project: Project, monkeypatch: pytest.MonkeyPatch, entry: str, attack: str) -> None:
    monkeypatch.setenv("NEXUS_STATE", str(project.path / "var"))
    project.attack(attack)
    result = import_files(str(project.write("compose.yml", f"services: {{web: {{image: a, {entry}}}}}".encode())))
    assert any(ATTACKS[attack] in note.text for note in result.notes)
    assert not [line for line in result.text.splitlines() if "dist" in line.partition("#")[0]]


@pytest.mark.parametrize("attack", ["state", "outside"])
def test_import_reports_an_unsafe_build_context(project: Project, monkeypatch: pytest.MonkeyPatch, attack: str) -> None:
    monkeypatch.setenv("NEXUS_STATE", str(project.path / "var"))
    project.attack(attack)
    result = import_files(str(project.write("compose.yml", b"services: {web: {build: dist}}")))
    assert any(note.key == "dist" and ATTACKS[attack] in note.text for note in result.notes)


@pytest.mark.parametrize("attack", ATTACKS)
def test_import_suggests_no_unsafe_file_as_a_secret(project: Project, monkeypatch: pytest.MonkeyPatch, attack: str) -> None:
    monkeypatch.setenv("NEXUS_STATE", str(project.path / "var"))
    project.attack(attack)
    compose = b"{services: {web: {image: a, secrets: [S]}}, secrets: {S: {file: dist/data}}}"
    result = import_files(str(project.write("compose.yml", compose)))
    allowed = attack == "private key"  # a secret is the right place for one
    assert ("--file dist/data" in result.text) == allowed
    assert any(ATTACKS[attack] in note.text for note in result.notes) != allowed


@pytest.mark.parametrize(
    ("file", "suggested"),
    [
        ("~/var/prod/secrets.json", None),
        ("~/password", "~/password"),
        ("va?/prod/secrets.json", "'va?/prod/secrets.json'"),
        ("a; id", "'a; id'"),
    ],
)
def test_suggested_secret_file_is_safe_from_shell_expansion(
    project: Project, monkeypatch: pytest.MonkeyPatch, file: str, suggested: str | None
) -> None:
    monkeypatch.setenv("HOME", str(project.path))
    monkeypatch.setenv("NEXUS_STATE", str(project.path / "var"))
    compose = f"{{services: {{web: {{image: a, secrets: [S]}}}}, secrets: {{S: {{file: '{file}'}}}}}}"
    result = import_files(str(project.write("compose.yml", compose.encode())))
    assert result.next_steps == ("inv secrets.set S" + (f"   (--file {suggested})" if suggested else ""),)


def test_copy_of_cluster_secrets_is_refused_in_directory_or_tar(project: Project) -> None:
    Vault(project.cluster.state).ensure(project.cluster)
    shutil.copytree(project.cluster.state, project.dist)
    with tarfile.open(project.path / "site.tgz", "w:gz") as tar:
        tar.add(project.dist, "backup")
    for path in ("dist", "site.tgz"):
        with pytest.raises(NexusError, match=r"secrets\.json contains a private key"):
            project.plan(f"static: {path}, domain: a.test")


def archive(project: Project, directory: Path, form: str = "gztar") -> None:
    """Pack the content of a directory as dist/data, a name that reveals nothing."""
    project.dist.mkdir(exist_ok=True)
    Path(shutil.make_archive(str(project.path.parent / "packed"), form, directory)).rename(project.dist / "data")


@pytest.mark.parametrize(
    ("entry", "form"),
    [
        *((entry, "gztar") for entry in (*DIRECTORY_KEYS, FILE_KEYS[0])),
        *((DIRECTORY_KEYS[0], form) for form in ("zip", "bztar", "xztar")),
    ],
)
def test_an_archive_of_the_state_directory_is_refused(project: Project, entry: str, form: str) -> None:
    Vault(project.cluster.state).ensure(project.cluster)
    archive(project, project.cluster.state, form)
    with pytest.raises(NexusError, match="data is an archive of a state directory"):
        project.plan(entry)


@pytest.mark.parametrize("form", ["gztar", "zip"])
@pytest.mark.parametrize(
    ("member", "content", "listed"),
    [
        ("app/.env", b"", True),
        (".nexus/prod/report", b"", True),
        ("state.bin", b"", True),
        ("tls.pem", PEM, True),
        ("ca.pem", b"a certificate", False),
    ],
    ids=["env file", "state", "snapshot", "key", "certificate"],
)
def test_plan_warns_about_archive_containing_secret(
    project: Project, form: str, member: str, content: bytes, listed: bool
) -> None:
    project.write(f"content/{member}", content)
    archive(project, project.path / "content", form)
    assert len(project.plan(DIRECTORY_KEYS[1])) == listed


def test_compressed_and_damaged_files_are_checked_by_name(project: Project) -> None:
    for name in ("app.js.gz", "secrets.json.gz"):
        project.write(f"dist/{name}", gzip.compress(b"{}"))
    for n, start in enumerate((b"PK\x03\x04", b"\x1f\x8b", b"BZh", b"\xfd7zXZ\x00", bytes(257) + b"ustar")):
        project.write(f"dist/{n}", start + b"damaged" * 100)
    [warning] = project.plan(DIRECTORY_KEYS[1])
    assert "secrets.json.gz" in warning


@pytest.mark.parametrize(("size", "listed"), [(1 << 20, True), (MAX_UNPACKED_BYTES, False)])
def test_archive_scan_stops_at_size_limit(tmp_path: Path, size: int, listed: bool) -> None:
    large = tarfile.TarInfo("large")
    large.size = size
    with (tmp_path / "sparse.tar").open("w+b") as file:
        file.write(large.tobuf())
        file.seek(size, io.SEEK_CUR)
        file.write(tarfile.TarInfo(".env").tobuf() + bytes(1024))
        file.seek(0)
        assert scan_archive("sparse.tar", file) == listed


@pytest.mark.parametrize("target", [".git", ".git/objects", ".hg", ".svn"])
def test_version_control_directory_is_refused_as_static_site(project: Project, target: str) -> None:
    project.write(f"{target}/data")
    project.dist.symlink_to(target)
    with pytest.raises(NexusError, match="version control directory"):
        project.plan(DIRECTORY_KEYS[0])


@pytest.mark.parametrize("entry", DIRECTORY_KEYS[1:] + FILE_KEYS)
def test_every_key_refuses_version_control_files(project: Project, entry: str) -> None:
    project.write(".git/data")
    project.dist.symlink_to(".git")
    with pytest.raises(NexusError, match="version control directory"):
        project.plan(entry)


def test_symlink_chain_out_of_source_is_refused(project: Project) -> None:
    project.write("dist/data")
    (project.dist / "here").symlink_to(".")
    (project.dist / "up").symlink_to("here/..")
    with pytest.raises(NexusError, match=r"up is a link to .*outside the source"):
        project.plan(DIRECTORY_KEYS[1])


def test_plan_warns_about_files_with_secret_names(project: Project) -> None:
    for name in (".env.production", ".env.example", "hosts.yml", "app.py", "var/test/secrets.json"):
        project.write(name)
    listed = [line.split("source: ")[1].split()[0] for line in project.plan("source: ., command: [/bin/true]")]
    assert listed == [".env.production", "hosts.yml"]


@pytest.mark.parametrize("encoding", [Encoding.PEM, Encoding.DER])
@pytest.mark.parametrize("form", [PrivateFormat.PKCS8, PrivateFormat.TraditionalOpenSSL])
def test_private_key_formats_are_detected(encoding: Encoding, form: PrivateFormat) -> None:
    key = KEY.private_bytes(encoding, form, NoEncryption())
    assert has_private_key([key[:20], key[20:]])


def test_code_that_mentions_a_key_header_is_not_a_key() -> None:
    assert not has_private_key([b'HEADER = "' + PEM.splitlines()[0] + b'"\n'])


def test_inventory_inside_state_root_can_read_its_own_files(project: Project) -> None:
    """The benchmarks keep their inventories in .nexus, with links to the checkout's sources."""
    for name in (".git/HEAD", "app/main.py", ".nexus/lab/secrets.json", ".nexus/bench/page/index.html"):
        project.write(name)
    (project.path / ".nexus/bench/app").symlink_to(project.path / "app")
    paths = ProjectPaths(project.path / ".nexus/bench", env={"NEXUS_STATE": str(project.path / ".nexus")})
    assert paths.read("app/main.py") == paths.read("page/index.html") == b"A=b\n"
    with pytest.raises(OSError, match="state directory"):
        paths.read("../lab/secrets.json")
