"""Tests for building the agents' zipapp: it is reproducible and runs on every supported Python."""

from __future__ import annotations

import ast
import gzip
import hashlib
import io
import os
import shutil
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from fabfile.session.artifacts import agents
from fabfile.session.artifacts.model import AgentProgram

OLDEST_PYTHON = (3, 10)  # check_host_requirements refuses hosts with an older version


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> tuple[AgentProgram, Path]:
    """Return the built program and the path of its uncompressed zipapp."""
    cache = tmp_path_factory.mktemp("cache")
    program = agents.build_agents(cache)
    path = cache / "nexus-agents.pyz"
    path.write_bytes(decompress(program))
    return program, path


@pytest.fixture
def sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Make the build use a temporary copy of the agents' sources."""
    copy = tmp_path / "sources" / "nexus_agents"
    shutil.copytree(agents.SOURCES, copy, ignore=shutil.ignore_patterns("__pycache__"))
    monkeypatch.setattr(agents, "SOURCES", copy)
    return copy


def decompress(program: AgentProgram) -> bytes:
    return gzip.decompress(program.compressed_path.read_bytes())


def member_names(path: Path) -> list[str]:
    with zipfile.ZipFile(path) as archive:
        return archive.namelist()


def test_build_is_reproducible(sources: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Modification times, file modes, the umask and directory order do not affect the output."""
    first = agents.build_agents(tmp_path / "one")
    for n, path in enumerate(sorted(sources.rglob("*.py"))):
        os.utime(path, (10**9 + n, 10**9 + n))
        path.chmod(0o600 + 0o11 * (n % 2))
    read_sources = agents._read_sources

    def read_reversed() -> Iterator[tuple[str, bytes]]:
        return iter(list(read_sources())[::-1])

    monkeypatch.setattr(agents, "_read_sources", read_reversed)
    old_umask = os.umask(0o077)
    try:
        second = agents.build_agents(tmp_path / "two")
    finally:
        os.umask(old_umask)
    assert (first.sha256, first.version) == (second.sha256, second.version)
    assert first.compressed_path.name == second.compressed_path.name
    assert first.compressed_path.read_bytes() == second.compressed_path.read_bytes()


def test_cached_file_is_named_by_checksum_and_has_no_timestamp(built: tuple[AgentProgram, Path]) -> None:
    """The checksum covers the uncompressed file, which is what a host stores."""
    program, _ = built
    assert hashlib.sha256(decompress(program)).hexdigest() == program.sha256
    assert program.compressed_path.name == f"{program.sha256}.gz"
    assert program.compressed_path.read_bytes()[4:8] == bytes(4)


@pytest.mark.parametrize("change", ["edit", "add", "remove", "rename"])
def test_source_change_changes_checksum_and_version(change: str, sources: Path, tmp_path: Path) -> None:
    """Both builds stay in the cache."""
    (sources / "extra.py").write_text("A = 1\n")
    first = agents.build_agents(tmp_path / "cache")
    if change == "edit":
        (sources / "extra.py").write_text("A = 2\n")
    elif change == "add":
        (sources / "more.py").write_text("")
    elif change == "remove":
        (sources / "extra.py").unlink()
    else:
        (sources / "extra.py").rename(sources / "extra2.py")
    second = agents.build_agents(tmp_path / "cache")
    assert first.sha256 != second.sha256
    assert first.version != second.version
    assert first.compressed_path.is_file()
    assert second.compressed_path.is_file()


def test_non_source_files_do_not_affect_build(sources: Path, tmp_path: Path) -> None:
    first = agents.build_agents(tmp_path / "cache")
    (sources / "__pycache__").mkdir()
    for name in ("__pycache__/wire.cpython-311.pyc", "fast.so", "README.md", ".wire.py.swp"):
        (sources / name).write_bytes(b"\0")
    assert agents.build_agents(tmp_path / "cache") == first


def test_second_build_does_not_rewrite_cached_file(tmp_path: Path) -> None:
    first = agents.build_agents(tmp_path)
    before = first.compressed_path.stat().st_mtime_ns
    assert agents.build_agents(tmp_path) == first
    assert first.compressed_path.stat().st_mtime_ns == before
    assert [p.name for p in first.compressed_path.parent.iterdir()] == [first.compressed_path.name]


def test_zipapp_contains_only_sources_version_and_license(built: tuple[AgentProgram, Path]) -> None:
    members = member_names(built[1])
    others = {n for n in members if not n.endswith(".py")}
    scripts = {"postgres/backup.sh", "lock.sh", "restart.sh", "images.sh", "prune-sources.sh"}
    assert others == {"nexus_agents/VERSION", "dacite/LICENSE", *scripts}
    assert len(set(members)) == len(members)
    assert members == sorted(members)
    assert {n.split("/")[0] for n in members if "/" in n} == {"nexus_agents", "dacite", "postgres"}


def test_zipapp_contains_every_agent_module_unchanged(built: tuple[AgentProgram, Path]) -> None:
    with zipfile.ZipFile(built[1]) as archive:
        for path in sorted(agents.SOURCES.rglob("*.py")):
            assert archive.read(f"nexus_agents/{path.relative_to(agents.SOURCES).as_posix()}") == path.read_bytes()


def test_every_module_parses_on_oldest_supported_python(built: tuple[AgentProgram, Path]) -> None:
    with zipfile.ZipFile(io.BytesIO(built[1].read_bytes())) as archive:
        for name in archive.namelist():
            if name.endswith(".py"):
                ast.parse(archive.read(name), name, feature_version=OLDEST_PYTHON)
