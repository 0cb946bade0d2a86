"""The operator's side works on macOS. These tests run on Linux too, and reproduce the differences that matter."""

from __future__ import annotations

import ast
import os
import platform
import re
import ssl
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from voluptuous import Invalid

from fabfile.common.resources import RESOURCES_DIR
from fabfile.common.tls import verifying_context
from fabfile.config.services.keys import schedule
from fabfile.config.yaml.file_reader import PathRefusedError
from fabfile.session.artifacts.project_paths import ProjectPaths
from fabfile.session.artifacts.source_entries import parse_ignore_file
from fabfile.session.artifacts.source_scan import scan_source
from fabfile.session.artifacts.source_store import SourceStore
from fabfile.session.consul_client import lock_holders
from fabfile.session.ssh import sudo
from tests.support.cli_types import RunCli

# An import contract in pyproject.toml ensures that the operator imports no other agent code.
OPERATOR_CODE = ("tasks.py", "fabfile/**/*.py", "remote_agents/nexus_agents/protocol/*.py")
SYSTEM_CALL = re.compile(
    r"subprocess\.(run|Popen|call|check_\w+|get\w*output)|ctypes\.\w+|select\.epoll|time\.CLOCK_BOOTTIME"
    r"|os\.(system|popen|exec\w+|\w*spawn\w*|memfd_create|pidfd_open|sched_\w+|\w+xattr|fdatasync|pipe2|O_TMPFILE|O_PATH)"
    r"|socket\.(AF_NETLINK|SO_PEERCRED|TCP_(KEEPIDLE|QUICKACK|CORK|INFO|USER_TIMEOUT))|signal\.(SIGRT\w+|sigtimedwait)"
)
LINUX_PATH = re.compile(r"/(proc|sys|run|dev/shm|etc/os-release)\b")
# Before you add an entry, check that the program and its options exist on macOS, or that there is a fallback.
REVIEWED = {
    "session/artifacts/debian.py": ["subprocess.run"],  # apt-get, if it is installed
    "session/artifacts/docker.py": ["subprocess.Popen", "subprocess.run"],
    "session/artifacts/download.py": ["subprocess.run"],  # a host's binary, only on Linux
    "chaos/runner/operator_commands.py": ["subprocess.run"],  # this program
    "session/consul_client/lock_holders.py": ["/proc", "subprocess.check_output"],  # one for each system
    "observe/dashboard/command_runner.py": ["subprocess.Popen"],  # this program
    "deploy/delivery/build_sources.py": ["subprocess.Popen", "subprocess.run"],  # the user's build command
    "session/ssh/host_keys/known_hosts.py": ["subprocess.run"],  # ssh-keygen
    "session/ssh/openssh.py": ["subprocess.Popen"],  # ssh -G
    "session/ssh/sudo.py": ["os.memfd_create"],  # falls back to an unnamed file
    "session/state/recovery.py": ["subprocess.run"],  # restic, which the operator installs
    "session/workspace/git.py": ["subprocess.run"],
}


def system_dependencies(source: str) -> Iterator[str]:
    """Yield the process launches, Linux-only names and Linux paths that a module uses locally."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(ast.Name(module), name) if SYSTEM_CALL.fullmatch(f"{module}.{name}"):
                yield f"{module}.{name}"
            case ast.ImportFrom(module, names):
                yield from filter(SYSTEM_CALL.fullmatch, (f"{module}.{alias.name}" for alias in names))
            case ast.Call(ast.Name("Path" | "open") | ast.Attribute(ast.Name("os")), [path, *_]):
                if found := LINUX_PATH.match(ast.unparse(path).lstrip("f'\"")):
                    yield found[0]


def test_every_system_dependency_has_been_reviewed() -> None:
    found = {}
    for path in (path for pattern in OPERATOR_CODE for path in RESOURCES_DIR.glob(pattern)):
        name = path.relative_to(RESOURCES_DIR).as_posix().removeprefix("fabfile/")
        if not name.startswith("lab/") and (uses := set(system_dependencies(path.read_text()))):
            found[name] = sorted(uses)
    assert found == REVIEWED


@pytest.mark.parametrize("command", ["lab.up", "lab.down", "lab.status", "demo", "test", "bench.deploy"])
def test_lab_is_refused_on_macos(run_cli: RunCli, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    monkeypatch.setattr(platform, "system", lambda: "Darwin")
    # A regression must not replace the developer's lab.
    for name in ("fabfile.lab.nodes.up", "fabfile.lab.vm.down", "tests.commands.testing.run_steps"):
        monkeypatch.setattr(name, lambda *_args, **_options: pytest.fail("the command was not refused"))
    code, _, errors = run_cli(command)
    assert code == 1
    assert "requires Linux" in errors


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A project on a file system that ignores case. If the real one does not, `lstat` is made to."""
    root = tmp_path / "project"
    for name in (".nexus/prod/secrets.json", "state/prod/secrets.json", ".git/config", ".env", "app.py"):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text("{}")
    real_lstat = os.lstat

    def lstat(path: Any, **options: Any) -> os.stat_result:
        head, base, rest = str(path).partition(str(tmp_path))
        return real_lstat(head + base + rest.lower() if base else path, **options)

    if not (root / "APP.PY").exists():
        monkeypatch.setattr(os, "lstat", lstat)
    return root


@pytest.mark.parametrize("name", [".NEXUS/prod/secrets.json", "State/prod/secrets.json", ".Git/config"])
def test_other_case_does_not_expose_a_private_directory(project: Path, name: str) -> None:
    with pytest.raises(PathRefusedError):
        ProjectPaths(project, project / "state/prod").resolve(name)


def test_source_in_other_case_excludes_private_files(project: Path, tmp_path: Path) -> None:
    paths = ProjectPaths(project, project / "STATE/prod")
    version = scan_source(Path("../PROJECT"), SourceStore(tmp_path / "cache"), paths)
    assert [entry.path for entry in version.entries] == ["app.py"]


def test_time_zone_must_have_the_exact_case(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedule, "ZoneInfo", lambda _name: None)  # the file is found under any spelling
    assert schedule.validate_time_zone("Europe/Berlin")
    with pytest.raises(Invalid):
        schedule.validate_time_zone("europe/berlin")


@pytest.mark.parametrize(("pattern", "name"), [("priv\u00e9", "prive\u0301"), ("prive\u0301", "priv\u00e9")])
def test_ignore_patterns_match_both_unicode_forms(pattern: str, name: str) -> None:
    assert parse_ignore_file(pattern).matches(f"docs/{name}")


def test_metadata_files_of_macos_tar_are_not_uploaded(tmp_path: Path) -> None:
    with tarfile.open(tmp_path / "app.tar", "w") as tar:
        for name in ("001.sql", "._001.sql", ".DS_Store"):
            tar.addfile(tarfile.TarInfo(name))
    version = scan_source(tmp_path / "app.tar", SourceStore(tmp_path / "cache"))
    assert [entry.path for entry in version.entries] == ["001.sql"]


def test_source_store_tolerates_finder_files(tmp_path: Path) -> None:
    store = SourceStore(tmp_path)
    store.pin("prod", ["a"])
    for directory in filter(Path.is_dir, store.directory.iterdir()):
        (directory / ".DS_Store").write_bytes(b"\0\0\0\1Bud1\xff")
    store.pin("prod", ["b"])
    assert store.pinned("prod") == {"b"}


def test_certificates_are_verified_without_a_system_bundle(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in ("SSL_CERT_FILE", "SSL_CERT_DIR"):
        monkeypatch.setenv(name, str(tmp_path / "missing"))
    context = verifying_context()
    assert context.verify_mode == ssl.CERT_REQUIRED
    assert context.get_ca_certs()
    assert not context.verify_flags & ssl.VERIFY_X509_STRICT


def test_machines_without_a_boot_id_do_not_share_a_lock_origin(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(sys, "platform", "freebsd14")
    monkeypatch.setattr(lock_holders, "Path", lambda _name: tmp_path / "missing")
    assert lock_holders._boot_id.__wrapped__() != lock_holders._boot_id.__wrapped__()


def test_sudo_password_can_be_read_twice_through_one_descriptor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr(sudo, "_typed_password", ["example"])
    with sudo.share_password_with_child() as (env, (fd,)), monkeypatch.context() as patch:
        patch.setattr(Path, "open", lambda _path, mode, **_: os.fdopen(os.dup(fd), mode))  # /dev/fd on macOS
        passwords = [sudo._read_password_file.__wrapped__(env[sudo.PASSWORD_FILE_VARIABLE]) for _ in range(2)]
    assert passwords == ["example", "example"]
