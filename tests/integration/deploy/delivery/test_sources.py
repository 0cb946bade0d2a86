"""Tests for source uploads, with the real sender and the real receiver."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
from collections.abc import Callable, Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Literal

import pytest

from fabfile.common.errors import HostError
from fabfile.deploy.delivery import sources
from fabfile.deploy.delivery.model import SourceUpload
from fabfile.session.artifacts.source_entries import mtime_from_digest
from fabfile.session.artifacts.source_scan import scan_source
from fabfile.session.artifacts.source_store import SourceStore
from fabfile.session.ssh.execute import CommandResult
from nexus_agents.protocol.source_manifest import DIRECTORY, FILE, LINK, Entry, encode_manifest, split_pages
from tests.support.source_host import SourceHost

LARGE = 500_000  # bytes that do not compress
OVERHEAD = 30_000  # the receiver's code and a small manifest


class Site:
    """A source directory and a host."""

    def __init__(self, directory: Path) -> None:
        self.source, self.store, self.host = directory / "dist", SourceStore(directory), SourceHost(directory / "root")
        self.versions = directory / "root/var/lib/nexus-releases/web"
        self.sent, self.active = 0, ""
        self.write("lib/large", os.urandom(LARGE))
        self.write("main", b"1")

    def write(self, name: str, content: bytes) -> None:
        (self.source / name).parent.mkdir(parents=True, exist_ok=True)
        (self.source / name).write_bytes(content)

    def deploy(self, service: str = "web", kind: Literal["source", "static"] = "source") -> Path:
        """Upload the source, and return its verified directory on the host."""
        version = scan_source(self.source, self.store, served=kind == "static").sha256
        self.sent = self.host.upload(self.store, SourceUpload(service, version, self.active, kind=kind))
        self.active = version
        [installed] = self.host.root.glob(f"var/lib/*/{service}/{version}")
        assert tree(installed) == tree(self.source)
        return installed


def tree(root: Path) -> dict[Path, object]:
    return {
        p.relative_to(root): os.readlink(p) if p.is_symlink() else p.is_dir() or (p.read_bytes(), p.stat().st_mode & 0o100)
        for p in root.rglob("*")
    }


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


@pytest.fixture(params=["linked", "cloned"])
def first(site: Site, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Install a first version, with and without a clone."""
    for name in ("script", "dir/a/b", "file"):
        site.write(name, name.encode())
    (site.source / "link").symlink_to("lib")
    installed = site.deploy()
    if request.param == "cloned":
        monkeypatch.setattr(sources, "MIN_ENTRIES_TO_CLONE", 1)
        remote: Any = site.host
        sources.prepare_next_upload(remote, site.store, SourceUpload("web", installed.name))
        assert tree(site.versions / f".{installed.name}.clone") == tree(installed)
    return installed


def test_odd_names_are_installed_privately_and_once(site: Site) -> None:
    for name in ("a b ü", "line\nbreak", "-rf", " ", "back\\slash", os.fsdecode(b"caf\xe9"), "lib.x", "n" * 255):
        site.write(name, b"")
    (site.source / "link").symlink_to("line\nbreak")
    (site.source / "empty").mkdir()
    (site.source / "main").chmod(0o4700)
    installed = site.deploy()
    modes = [(installed / name).stat().st_mode & 0o7777 for name in ("../..", ".", "main", "-rf")]
    assert modes == [0o700, 0o755, 0o755, 0o644]
    assert site.deploy() == installed
    assert site.sent < OVERHEAD


def test_new_version_shares_files_without_altering_the_old_one(site: Site, first: Path) -> None:
    before = tree(first)
    (site.source / "script").chmod(0o755)
    shutil.rmtree(site.source / "dir")
    (site.source / "file").unlink()
    (site.source / "link").unlink()
    for name in ("main", "dir", "file/below", "link/large"):
        site.write(name, b"2")
    assert (site.deploy() / "lib/large").samefile(first / "lib/large")
    assert site.sent < OVERHEAD
    assert tree(first) == before
    assert not list(site.versions.glob(".*.clone"))


def test_edits_on_the_host_do_not_reach_the_next_version(site: Site, first: Path) -> None:
    (first / "script").write_bytes(b"hotfix")  # the same size
    (first / "extra").touch()
    (first / "file").chmod(0o755)
    (first / "dir/a/b").unlink()
    site.write("main", b"2")
    site.deploy()


def test_moved_file_and_shared_source_are_not_sent_again(site: Site) -> None:
    site.deploy()
    (site.source / "lib").rename(site.source / "vendor")
    for service in ("web", "worker"):
        site.deploy(service)
        assert site.sent < OVERHEAD


def test_source_of_another_application_is_not_used(site: Site) -> None:
    """That application could prune it during the upload."""
    assert site.host.upload(site.store, SourceUpload("shop_web", site.deploy().name, app="shop")) > OVERHEAD


def test_new_file_changes_a_small_part_of_a_large_manifest() -> None:
    entries = [Entry(f"flat/{n}", FILE, n, hashlib.sha256(b"%d" % n).hexdigest()) for n in range(20_000)]
    before, after = (split_pages(encode_manifest(entries[start:])) for start in (1, 0))
    assert sum(map(len, set(after) - set(before))) + 72 * len(after) < 100_000


def test_static_files_get_times_from_their_content(site: Site) -> None:
    installed = site.deploy(kind="static")
    assert (installed / "main").stat().st_mtime == mtime_from_digest(hashlib.sha256(b"1").hexdigest())
    assert installed.parents[1].stat().st_mode & 0o007 == 0
    assert not site.versions.exists()


def test_upload_sends_what_was_scanned(site: Site) -> None:
    version = scan_source(site.source, site.store).sha256
    site.write("main", b"unfinished")
    site.host.upload(site.store, SourceUpload("web", version))
    assert (site.versions / version / "main").read_bytes() == b"1"


def interrupt(site: Site) -> None:
    site.host.breaks = [200_000, 200_000, 0]
    with pytest.raises(HostError, match="connection was lost"):
        site.deploy()
    assert (site.host.breaks, list(site.versions.glob("[!.]*"))) == ([], [])


def test_upload_resumes_within_a_file(site: Site) -> None:
    """It retries while it makes progress. After that, the next deploy resumes it."""
    interrupt(site)
    site.deploy()
    assert site.sent < LARGE / 2


@pytest.mark.linux
def test_receiver_of_a_dead_connection_does_not_block_the_next(site: Site) -> None:
    site.versions.mkdir(parents=True)
    hold = 'exec 3>"$0/.lock"; flock 3; echo $$ >&3; echo; read -r _'
    with subprocess.Popen(["sh", "-c", hold, site.versions], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as stale:
        assert stale.stdout
        stale.stdout.readline()
        site.deploy()


def test_host_rejects_corrupt_content(site: Site) -> None:
    interrupt(site)
    next(site.versions.glob(".incoming/*")).write_bytes(b"corrupt")
    with pytest.raises(HostError, match="checksum mismatch"):
        site.deploy()
    assert sorted(os.listdir(site.versions)) == [".app", ".lock"]
    site.deploy()


@pytest.mark.linux
def test_failed_write_frees_the_space(site: Site) -> None:
    site.host.wrapper = ["prlimit", "--fsize=100000"]
    with pytest.raises(HostError, match="File too large"):
        site.deploy()
    assert sorted(os.listdir(site.versions)) == [".app", ".lock"]


def test_damaged_local_copies_are_replaced_by_the_next_deploy(site: Site) -> None:
    scan_source(site.source, site.store)
    for path in site.store.objects.iterdir():
        path.write_bytes(b"?")
    with pytest.raises(HostError, match="is damaged"):
        site.deploy()
    site.deploy()


@pytest.mark.parametrize("path", ["../out", "/out", "link/out", "link", "..", ""])
def test_host_rejects_paths_that_leave_the_version(site: Site, path: str) -> None:
    with site.store.locked():
        version = site.store.save_manifest(encode_manifest([Entry("link", LINK, target=".."), Entry(path, DIRECTORY)]))
    with pytest.raises(HostError, match="invalid path"):
        site.host.upload(site.store, SourceUpload("web", version))
    assert sorted(os.listdir(site.versions)) == [".app", ".lock"]


def test_host_cannot_request_a_file_of_another_source(site: Site) -> None:
    other = max(scan_source(site.source, site.store).entries, key=lambda entry: entry.size)
    (site.source / other.path).unlink()

    def run(_: list[str], stdin: Iterable[bytes], on_line: Callable[[str], None], **__: Any) -> CommandResult:
        for line in ("send", f"need {other.sha256} 0", "send"):
            on_line(line)
        list(stdin)
        return CommandResult(0, b"installed\n", "")

    remote: Any = SimpleNamespace(cluster=SimpleNamespace(deploy_key=None), host=site.host.host, run=run)
    upload = SourceUpload("web", scan_source(site.source, site.store).sha256)
    assert sources.upload_source(remote, site.store, upload, print) < OVERHEAD


def test_variant_is_installed_under_the_name_of_its_version_and_updated_incrementally(site: Site) -> None:
    for name in ("a" * 64, "b" * 64):
        site.write("main", name.encode())
        variant = scan_source(site.source, site.store).sha256
        site.sent, site.active = site.host.upload(site.store, SourceUpload("web", name, site.active, variant=variant)), name
        assert tree(site.versions / name) == tree(site.source)
    assert site.sent < OVERHEAD
