"""Tests for scanning a service's source: versions are reproducible and contain nothing from outside the source."""

from __future__ import annotations

import gzip
import hashlib
import io
import os
import shutil
import tarfile
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from fabfile.session.artifacts.project_paths import ProjectPaths
from fabfile.session.artifacts.source_scan import SourceVersion, scan_source
from fabfile.session.artifacts.source_store import RELEASED_LIFETIME, UNDEPLOYED_LIFETIME, SourceStore
from nexus_agents.protocol.source_manifest import EXECUTABLE, FILE, Entry

Edit = Callable[[tarfile.TarFile], None]


def make_source(directory: Path, reverse: bool = False) -> Path:
    """Create a small source tree with long and non-ASCII names. `reverse` changes the creation order and a mode."""
    files = {
        "bin/serve": b"#!/bin/sh\n",
        "lib/a b/größe.txt": b"x" * 1000,
        "lib/" + "long" * 40: b"",
        "日本/🚀": b"1",
        ".git/HEAD": b"ref",
        "lib/__pycache__/a.pyc": os.urandom(8),
        ".nexus/prod/secrets.json": b"{}",
    }
    for name in sorted(files, reverse=reverse):
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(files[name])
    (directory / "bin/serve").chmod(0o700 if reverse else 0o755)
    (directory / "current").symlink_to("lib/a b")
    (directory / "empty").mkdir()
    return directory


def scan(source: Path, cache: Path, paths: ProjectPaths | None = None, age: float = 60) -> SourceVersion:
    """Scan the source as if its files had been written `age` seconds ago."""
    return scan_source(source, SourceStore(cache), paths, clock=lambda: time.time() + age)


def members(version: SourceVersion) -> dict[str, Entry]:
    return {entry.path: entry for entry in version.entries}


def test_identical_sources_produce_identical_versions(tmp_path: Path) -> None:
    """Times, owners, order and umask do not matter, nor whether the source is a directory or a tarball."""
    one, two = make_source(tmp_path / "one"), make_source(tmp_path / "two", reverse=True)
    os.utime(two / "bin/serve", (1, 1))
    (two / "lib").chmod(0o700)
    first = scan(one, tmp_path / "cache1")
    second = scan(two, tmp_path / "cache2")
    assert first.sha256 == second.sha256
    for mode in ("w", "w:gz", "w:xz"):
        with tarfile.open(tmp_path / "source.tar", mode) as tar:  # type: ignore[call-overload]
            tar.add(one, ".")
        assert scan(tmp_path / "source.tar", tmp_path / "cache1").sha256 == first.sha256


def bytes_read() -> int:
    """Return the number of bytes that this thread has read, as counted by the kernel."""
    counters = dict(line.split(": ") for line in Path("/proc/thread-self/io").read_text().splitlines())
    return int(counters["rchar"])


@pytest.mark.linux
@pytest.mark.parametrize(("name", "age", "reads"), [("dist", 60, 0), ("dist.tar", 60, 0), ("dist", -60, 1)])
def test_unchanged_file_is_read_again_only_if_it_was_recent(tmp_path: Path, name: str, age: float, reads: int) -> None:
    """A second write within the same timestamp tick would not have changed its status."""
    source, size = make_source(tmp_path / "dist"), 3 << 19  # more than one chunk
    (source / "credentials").write_bytes(bytes(size))
    shutil.make_archive(str(source), "tar", source)
    first = scan(tmp_path / name, tmp_path / "cache", age=age)
    before = bytes_read()
    second = scan(tmp_path / name, tmp_path / "cache")
    assert (bytes_read() - before) // size == reads
    assert (second.sha256, second.likely_secrets) == (first.sha256, ("credentials",))


def test_change_with_same_size_and_mtime_is_detected(tmp_path: Path) -> None:
    file = make_source(tmp_path / "dist") / "日本/🚀"
    first, status = scan(tmp_path / "dist", tmp_path / "cache"), file.stat()
    while file.stat().st_ctime_ns == status.st_ctime_ns:
        file.write_bytes(b"2")
        os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert scan(tmp_path / "dist", tmp_path / "cache").sha256 != first.sha256


@pytest.mark.parametrize("part", ["indexes", "manifests"])
@pytest.mark.parametrize("content", [b"", b"[1]", b'{"a": 1}', b"\xff"])
def test_damaged_cache_is_rebuilt(tmp_path: Path, part: str, content: bytes) -> None:
    version = scan(make_source(tmp_path / "dist"), tmp_path).sha256
    next((tmp_path / "sources" / part).iterdir()).write_bytes(content)
    assert scan(tmp_path / "dist", tmp_path).sha256 == version
    assert SourceStore(tmp_path).manifest(version)


def test_cache_retains_what_any_cluster_needs(tmp_path: Path) -> None:
    store, versions = SourceStore(tmp_path), {}
    for text in ("shared", "old", "new", "planned"):
        (tmp_path / text).mkdir()
        (tmp_path / text / "file").write_text(text)
        versions[text] = scan(tmp_path / text, tmp_path).sha256
    store.pin("production", [versions["shared"]])
    store.pin("staging", [versions["shared"], versions["old"]])
    store.pin("staging", [versions["new"]])
    assert store.manifest(versions["old"])  # a concurrent deploy may have scanned the same files
    store.prune(time.time() + 2 * RELEASED_LIFETIME, released=[versions["old"]])
    with store.locked():  # a concurrent scan
        store.prune(time.time() + 2 * UNDEPLOYED_LIFETIME)
    assert {path.read_text() for path in store.objects.iterdir()} == {"shared", "new", "planned"}
    store.prune(time.time() + 2 * UNDEPLOYED_LIFETIME)
    assert {path.read_text() for path in store.objects.iterdir()} == {"shared", "new"}


def test_digest_covers_unscanned_part_of_executable(tmp_path: Path) -> None:
    source = tmp_path / "dist"
    source.mkdir()
    (source / "program").write_bytes(b"\x7fELF" + bytes(3 << 19))
    [entry] = scan(source, tmp_path / "cache").entries
    assert entry.sha256 == hashlib.sha256((source / "program").read_bytes()).hexdigest()


def test_version_preserves_names_links_and_executable_bit(tmp_path: Path) -> None:
    """Empty directories are included. Cluster secrets, Git data and bytecode are not."""
    entries = members(scan(make_source(tmp_path / "dist"), tmp_path / "cache"))
    directories = {"bin", "empty", "lib", "lib/a b", "日本"}
    assert entries.keys() == directories | {"bin/serve", "current", "lib/a b/größe.txt", "lib/" + "long" * 40, "日本/🚀"}
    assert (entries["bin/serve"].kind, entries["日本/🚀"].kind, entries["current"].target) == (EXECUTABLE, FILE, "lib/a b")


def test_nexusignore_excludes_matching_files(tmp_path: Path) -> None:
    """A name matches at any depth and a path only from the root. Negation is refused."""
    directory = make_source(tmp_path / "dist")
    (directory / ".nexusignore").write_text("# mine\n*.txt\n/lib/long*\nempty/\n\n")
    entries = members(scan(directory, tmp_path / "cache"))
    assert entries.keys() == {"bin", "bin/serve", "current", "lib", "lib/a b", "日本", "日本/🚀"}
    (directory / ".nexusignore").write_text("!a\n")
    with pytest.raises(ValueError, match="not supported"):
        scan(directory, tmp_path / "cache")


def test_custom_state_directory_is_excluded(tmp_path: Path) -> None:
    directory = make_source(tmp_path / "dist")
    (directory / "state/prod").mkdir(parents=True)
    (directory / "state/prod/secrets.json").write_text("{}")
    assert "state/prod" not in members(
        scan(directory, tmp_path / "cache", ProjectPaths(directory, directory / "state/prod"))
    )


@pytest.mark.parametrize("target", ["/etc/passwd", "..", "../other", "lib/../../x", "/"])
def test_symlink_out_of_source_is_refused(target: str, tmp_path: Path) -> None:
    """After extraction it would point to a file on the host."""
    directory = make_source(tmp_path / "dist")
    (directory / "out").symlink_to(target)
    with pytest.raises(ValueError, match=r"out is a link to .*outside the source"):
        scan(directory, tmp_path / "cache")


def test_nexusignore_that_is_a_pipe_is_refused(tmp_path: Path) -> None:
    (tmp_path / "dist").mkdir()
    os.mkfifo(tmp_path / "dist/.nexusignore")
    with pytest.raises(ValueError, match="must be a regular file"):
        scan(tmp_path / "dist", tmp_path / "cache")


def test_empty_or_missing_source_and_pipes_are_refused(tmp_path: Path) -> None:
    """Reading a pipe would block forever, and an empty source indicates a failed build."""
    directory = tmp_path / "dist"
    directory.mkdir()
    with pytest.raises(ValueError, match="contains no files"):
        scan(directory, tmp_path / "cache")
    os.mkfifo(directory / "pipe")
    with pytest.raises(ValueError, match="pipe is a socket, pipe or device"):
        scan(directory, tmp_path / "cache")
    with pytest.raises(ValueError, match="does not exist"):
        scan(tmp_path / "absent", tmp_path / "cache")


def member(name: str, kind: bytes = tarfile.REGTYPE, link: str = "") -> Edit:
    info = tarfile.TarInfo(name)
    info.type, info.linkname = kind, link
    return lambda tar: tar.addfile(info, io.BytesIO())


@pytest.mark.parametrize(
    "edit",
    [
        member("/etc/cron.d/x"),
        member("../x"),
        member("a/../../x"),
        member("dev", tarfile.CHRTYPE),
        member("hard", tarfile.LNKTYPE, "/etc/shadow"),
        member("hard", tarfile.LNKTYPE, "absent"),
        member("soft", tarfile.SYMTYPE, "/etc/shadow"),
        member("real/below"),
    ],
)
def test_malicious_tar_is_refused(edit: Edit, tmp_path: Path) -> None:
    """Covers names and links that escape the source, devices, and files below a non-directory."""
    path = tmp_path / "source.tar"
    with tarfile.open(path, "w") as tar:
        member("real")(tar)
        edit(tar)
    with pytest.raises(ValueError, match=r"outside the source|is a device|not a directory"):
        scan(path, tmp_path / "cache")


def test_hard_link_in_tar_becomes_regular_file(tmp_path: Path) -> None:
    """Of two members with the same name, the last one wins, as it does on extraction."""
    path = tmp_path / "source.tar"
    with tarfile.open(path, "w") as tar:
        for content in (b"old", b"newer"):
            info = tarfile.TarInfo("./a")
            info.size = len(content)
            tar.addfile(info, io.BytesIO(content))
        member("b/c", tarfile.LNKTYPE, "./a")(tar)
    entries = sorted(scan(path, tmp_path / "cache").entries)
    assert [(e.path, e.size, e.kind == FILE) for e in entries] == [("a", 5, True), ("b", 0, False), ("b/c", 5, True)]


@pytest.mark.parametrize(
    "content",
    [b"", b"not a tar", gzip.compress(b"x" * 99), gzip.compress(os.urandom(20_000))[:9000]],
    ids=["empty", "text", "gzip-without-tar", "truncated-gzip"],
)
def test_corrupt_tar_is_refused(content: bytes, tmp_path: Path) -> None:
    (tmp_path / "source.tar").write_bytes(content)
    with pytest.raises((ValueError, OSError)):
        scan(tmp_path / "source.tar", tmp_path / "cache")


def test_name_in_a_tar_cannot_add_a_record_to_the_manifest(tmp_path: Path) -> None:
    """This one would make the load balancers serve their root directory."""
    info = tarfile.TarInfo("a")
    info.pax_headers = {"path": f"a\0l 0 0 {b'/'.hex()} root"}
    with tarfile.open(tmp_path / "site.tar", "w", format=tarfile.PAX_FORMAT) as tar:
        tar.addfile(info)
    with pytest.raises(ValueError, match="NUL"):
        scan_source(tmp_path / "site.tar", SourceStore(tmp_path / "cache"), served=True)
