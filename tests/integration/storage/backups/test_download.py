"""Tests for reading backups after their service has changed.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import gzip
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from fabfile.common.errors import HostError
from fabfile.session.consul_client.kv import KvStore
from fabfile.session.workspace.vault.backups import keyring
from fabfile.session.workspace.vault.export import export_state
from fabfile.session.workspace.vault.store import Vault
from fabfile.storage.backups import download, repositories
from fabfile.storage.backups.backup_file import verify_backup
from nexus_agents.backups.errors import BackupError
from nexus_agents.backups.restic import Restic
from nexus_agents.protocol.backups import DUMP_FILE, Credentials, SnapshotKind
from tests.integration.storage.backups import test_restore
from tests.support.cli_types import RunCli
from tests.support.hosts.script_host import tree
from tests.support.hosts.volume_hosts import VolumeHosts, can_mount
from tests.support.restic import restic_binary
from tests.unit.storage.backups.test_download import create_cluster

ROOT = Path(__file__).parents[4]
hosts, back_up = test_restore.hosts, test_restore.back_up


def save_dump(credentials: Credentials) -> str:
    restic, tags = Restic(credentials, binary=restic_binary()), [SnapshotKind.DUMP.tag]
    return restic.backup_command(["echo", "rows"], filename=DUMP_FILE, host="w1", tags=tags).snapshot_id


@pytest.mark.slow
@pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")
def test_backups_of_a_removed_volume_are_downloaded(
    hosts: VolumeHosts, back_up: test_restore.BackUp, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fetch(file: str) -> int:
        return run_cli("volume.download", "data", f"out/{file}", "--from", "nearby")[0]

    def contents(directory: Path) -> object:
        info = directory.stat()
        files = {name: (*e[:3], e[3][0] if isinstance(e[3], tuple) else e[3]) for name, e in tree(directory).items()}
        return info.st_mode, info.st_uid, info.st_gid, files

    monkeypatch.setattr(download, "load_keyring", repositories.load_keyring)
    hosts.volume_dir("w1", "data/fifo").unlink()
    hosts.volume_dir("w1", "data").chmod(0o2750)
    back_up("saved")
    saved = contents(hosts.volume_dir("w1", "data"))
    shutil.rmtree(hosts.volume_dir("w1", "data"))
    hosts.consul.entries.clear()
    os.mkdir("out")

    assert (fetch("files"), fetch("files"), os.stat("out/files").st_mode & 0o777) == (0, 1, 0o600)
    assert subprocess.check_output(["tar", "-xzOf", "out/files", "note"]) == b"saved"
    assert run_cli("volume.restore", "other", "out/files", "--host", "w2", "--yes")[0] == 0
    assert contents(hosts.volume_dir("w2", "other")) == saved

    pack = max(Path("repositories/volume-data/data").glob("*/*"), key=lambda path: path.stat().st_size)
    pack.write_bytes(bytes(pack.stat().st_size))
    code, _, err = run_cli("volume.download", "data", "out/damaged", "--from", "nearby")
    assert (code, os.listdir("out"), "backup-findings" in err) == (1, ["files"], True), err

    save_dump(repositories.load_keyring(hosts.session.cluster).credentials("nearby", "data"))
    assert (fetch("dump"), gzip.decompress(Path("out/dump").read_bytes())) == (0, b"rows\n")
    assert verify_backup("out/dump") == (5, SnapshotKind.DUMP)


@pytest.mark.slow
@pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")
@pytest.mark.parametrize("damage", ["overwritten directory", "deleted directory", "unindexed file"])
def test_damage_below_the_top_directory_fails_the_download(
    hosts: VolumeHosts, back_up: test_restore.BackUp, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch, damage: str
) -> None:
    monkeypatch.setattr(download, "load_keyring", repositories.load_keyring)
    credentials = repositories.load_keyring(hosts.session.cluster).credentials("nearby", "data")
    restic = Restic(credentials, binary=restic_binary())
    hosts.volume_dir("w1", "data/albums").mkdir()
    hosts.volume_dir("w1", "data/albums/photo").write_text("unchanged")
    back_up("first")
    directories, files = sorted(Path("repositories/volume-data/data").glob("*/*"), key=lambda path: path.stat().st_size)
    back_up("second")  # its top directory is in a new pack, and refers to both old ones

    if damage == "overwritten directory":
        directories.write_bytes(bytes(directories.stat().st_size))
    elif damage == "deleted directory":
        directories.unlink()
        # This is what remains to notice if a prune deletes the pack after the check.
        with pytest.raises(BackupError, match="does not exist"):
            restic.dump(f"{restic.snapshots()[-1].id}:/data", "/", subprocess.DEVNULL)
    else:
        files.unlink()
        restic.run("repair", "index")
        with pytest.raises(BackupError, match=r"^Unknown blob \w+$"):
            restic.restore(restic.snapshots()[-1].id, "restored")

    code, _, err = run_cli("volume.download", "data", "archive", "--from", "nearby")
    assert (code, os.path.exists("archive"), "backup-findings" in err) == (1, False, True), err


@pytest.mark.slow
@pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")
def test_download_warns_if_the_newest_backup_shrank(
    back_up: test_restore.BackUp, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch, hosts: VolumeHosts
) -> None:
    def warns(file: str) -> bool:
        code, _, err = run_cli("volume.download", "data", file, "--from", "nearby")
        assert code == 0, err
        return "have shrunk" in err

    def fail(*_: object) -> None:
        raise HostError("m1", "No cluster leader")

    monkeypatch.setattr(download, "load_keyring", repositories.load_keyring)
    shutil.rmtree(hosts.volume_dir("w1", "data"))
    hosts.volume_dir("w1", "data").mkdir()
    back_up("rows")
    assert not warns("full")
    back_up("")
    assert warns("empty")
    monkeypatch.setattr(KvStore, "get_prefixes", fail)
    assert warns("without-quorum")


@pytest.mark.slow
def test_guide_opens_a_repository_with_only_the_exported_secrets(tmp_path: Path) -> None:
    lost, new = tmp_path / "lost", tmp_path / "new"
    for directory in (lost, new):
        directory.mkdir()
    cluster = create_cluster(lost, "{host: a}")
    password = keyring(cluster, Vault(cluster.state).ensure(cluster)).credentials("store", "data").password
    credentials = Credentials(destination="store", url=str(new / "volume-data"), password=password)
    Restic(credentials, binary=restic_binary()).run("init")
    snapshot = save_dump(credentials)[:8]
    (new / "prod.age").write_bytes(export_state(cluster.state, "passphrase"))
    (new / "passphrase").write_text("passphrase")
    shutil.rmtree(lost)

    page = (ROOT / "docs/reference/restores.md").read_text()
    section = page.partition("## Open a backup with restic")[2].partition("\n## ")[0]
    inventory, *steps = re.findall(r"```\w+\n(.*?)```", section, re.S)
    (new / "hosts.yml").write_text(inventory)
    script = f'nexus() {{ {shlex.join([sys.executable, str(ROOT / "fabfile/__main__.py")])} "$@"; }}\n'
    script += "".join(steps).replace("prod.age", "prod.age --passphrase-file passphrase")
    env = {"PATH": f"{restic_binary().parent}:{os.environ['PATH']}", "HOME": str(tmp_path), "ID": snapshot}
    assert snapshot in subprocess.check_output(["sh", "-euc", script], cwd=new, env=env, text=True).partition("restoring")[0]
    assert (new / "restored/dump").read_text() == "rows\n"
