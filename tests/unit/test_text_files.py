"""Each reader of a user's text file accepts a byte order mark, and never misreads another encoding."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.common.strict_json import parse_json_object
from fabfile.common.text import NotUtf8Error
from fabfile.config.model.image import ImageBuild
from fabfile.config.services.parser import parse_services
from fabfile.onboarding.init.files import plan_ignore_files
from fabfile.operations.cluster.commands.secrets import read_passphrase
from fabfile.session.artifacts.build_context import check_context, read_context
from fabfile.session.artifacts.source_scan import scan_source
from fabfile.session.artifacts.source_store import SourceStore
from fabfile.session.ssh import sudo
from fabfile.session.ssh.host_keys.known_hosts import read_known_hosts
from fabfile.session.state.recovery import read_recovery_key
from fabfile.session.workspace.vault import pki

BOM = b"\xef\xbb\xbf"


def write_project(directory: Path, files: dict[str, bytes]) -> Path:
    (project := directory / "project").mkdir()
    for name, content in {"app.py": b"", "notes.txt": b"", **files}.items():
        (project / name).write_bytes(content)
    return project


def uploaded(directory: Path, ignore: bytes) -> list[str]:
    project = write_project(directory, {".nexusignore": ignore})
    return [entry.path for entry in scan_source(project, SourceStore(directory / "cache")).entries]


@pytest.mark.parametrize("ignore", [BOM + b"notes.txt\r\n", b"./notes.txt", b".//*.txt ", b"/./notes.txt"])
def test_each_spelling_in_nexusignore_excludes_the_file(tmp_path: Path, ignore: bytes) -> None:
    assert uploaded(tmp_path, ignore) == ["app.py"]


@pytest.mark.parametrize("pattern", [b".\\notes.txt", b"notes.txt # private"])
def test_nexusignore_pattern_that_would_exclude_nothing_is_refused(tmp_path: Path, pattern: bytes) -> None:
    with pytest.raises(ValueError, match=r"\.nexusignore:2"):
        uploaded(tmp_path, b"\n" + pattern)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le"])
def test_nexusignore_in_utf16_is_refused(tmp_path: Path, encoding: str) -> None:
    with pytest.raises(NotUtf8Error, match=r"\.nexusignore:1"):
        uploaded(tmp_path, "notes.txt".encode(encoding))


@pytest.mark.parametrize("name", ["Dockerfile", ".dockerignore", "Dockerfile.dockerignore"])
def test_utf16_that_docker_would_misread_is_refused(tmp_path: Path, name: str) -> None:
    project = write_project(tmp_path, {"Dockerfile": b"FROM scratch", name: "notes.txt\r\n".encode("utf-16")})
    with pytest.raises(NotUtf8Error, match=f"{name}:1"):
        check_context(ImageBuild(), project, tmp_path / "state", "web", print)


@pytest.mark.parametrize("name", [".dockerignore", "Dockerfile.dockerignore"])
def test_line_ends_that_docker_ignores_are_refused(tmp_path: Path, name: str) -> None:
    project = write_project(tmp_path, {"Dockerfile": b"FROM scratch", name: b"Icon[\r]\r\r\nnotes.txt\r.env\r"})
    with pytest.raises(InputError, match=f"{name}:2"):
        check_context(ImageBuild(), project, tmp_path / "state", "web", print)
    with pytest.raises(InputError, match=f"{name}:2"):
        plan_ignore_files(project, {name: [".env"]})


def test_line_ends_that_git_ignores_exclude_nothing(tmp_path: Path) -> None:
    project = write_project(tmp_path, {".gitignore": b"notes.txt\r.env\r"})
    (change,), _ = plan_ignore_files(project, {".gitignore": [".env"]})
    assert change.text.endswith("\n.env\n")


@pytest.mark.parametrize("ignore", [BOM + b"notes.txt\r\n", b"./notes.txt", b"# f\xfcr mich\nnotes.txt"])
def test_files_that_docker_accepts_are_read_as_it_does(tmp_path: Path, ignore: bytes) -> None:
    dockerfile = BOM + b"FROM scratch\r\nLABEL author=J\xf6rg\r\nCOPY *.py *.txt /\r\n"
    project = write_project(tmp_path, {"Dockerfile": dockerfile, ".dockerignore": ignore})
    context = read_context(ImageBuild(), check_context(ImageBuild(), project, tmp_path / "state", "web", print))
    assert (context.names, context.dockerfile) == (("app.py",), dockerfile)


def test_byte_order_mark_is_not_part_of_a_password(tmp_path: Path) -> None:
    (file := tmp_path / "password").write_bytes(BOM + b"hunter2 hunter2\r\n")
    file.chmod(0o600)
    assert read_passphrase(str(file)) == sudo._read_password_file(str(file)) == "hunter2 hunter2"


def test_json_may_have_a_byte_order_mark() -> None:
    assert parse_json_object(BOM + b'{"a": 1}') == {"a": 1}


def test_known_hosts_loses_only_its_damaged_lines(tmp_path: Path) -> None:
    (file := tmp_path / "known_hosts").write_bytes(BOM + b"a ssh-rsa AAAA J\xf6rg\r\n\0 ssh-rsa BBBB\na ssh-\xff CCCC\n")
    assert [(entry.key, entry.blob) for entry in read_known_hosts(file).lookup("a")] == [("AAAA", None), ("CCCC", None)]


@pytest.mark.parametrize(("prefix", "expected"), [(BOM, ""), (b"friendlyName: J\xf6rg\n", "friendlyName: J\ufffdrg\n")])
def test_certificate_starts_on_a_line_of_its_own(prefix: bytes, expected: str) -> None:
    """Caddy skips a PEM block that follows a byte order mark."""
    pem = pki.issue_certificate(pki.create_authority("test"), ("a.org",)).cert
    text = "services: {web: {command: run, port: 81, domain: a.org, tls: {certificate: a.pem, key: KEY}}}"
    (route,) = parse_services(text, Path("services.yml"), lambda _: prefix + pem.encode()).service("web").all_routes
    assert route.tls.chain == expected + pem


def test_recovery_key_may_have_a_byte_order_mark_or_an_indent(tmp_path: Path) -> None:
    for prefix in (BOM, b"# f\xfcr mich\r\n  "):
        (file := tmp_path / "key").write_bytes(prefix + b"AGE-SECRET-KEY-1ABC\r\n")
        assert read_recovery_key(file) == "AGE-SECRET-KEY-1ABC"
