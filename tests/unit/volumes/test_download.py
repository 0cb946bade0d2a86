"""Tests for reading backups after their service has changed, with real restic."""

from __future__ import annotations

import gzip
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from fabfile.common.errors import HostError
from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Cluster
from fabfile.config.model.service import Service, Services
from fabfile.console.inputs import load_inventory
from fabfile.consul_client.kv import KvStore
from fabfile.volumes import download, repositories
from fabfile.volumes.backup_file import open_backup_for_writing, verify_backup
from fabfile.volumes.checks import select_dump_loader
from fabfile.workspace.vault.backups import keyring
from fabfile.workspace.vault.export import export_state
from fabfile.workspace.vault.store import Vault
from nexus_agents.backups.restic import Restic
from nexus_agents.protocol.backups import DUMP_FILE, BackupPolicy, Credentials, SnapshotKind
from nexus_agents.protocol.spec import VolumeMount
from tests.support.cli_types import RunCli
from tests.support.hosts.script_host import tree
from tests.support.hosts.volume_hosts import VolumeHosts, can_mount
from tests.support.refusals import refused
from tests.support.restic import restic_binary
from tests.unit.volumes import test_restore

ROOT = Path(__file__).parents[3]
hosts, back_up = test_restore.hosts, test_restore.back_up
DATA, LOGS = VolumeMount(source="data", target="/moved"), VolumeMount(source="logs", target="/logs")
POLICY = BackupPolicy(service="db", every=60, keep=600, destinations=("nearby",), load=("deployed",))


@pytest.mark.parametrize(
    ("service", "command"),
    [
        pytest.param(Service(name="db", volumes=(DATA, LOGS), backup=("a",), restore=("b",)), "b", id="second volume"),
        pytest.param(Service(name="db", volumes=(DATA,), restore=("b",)), "b", id="no more dumps"),
        pytest.param(Service(name="pg", volumes=(DATA,), restore=("b",)), "b", id="renamed"),
        pytest.param(Service(name="db", volumes=(DATA,)), "deployed", id="removal not deployed"),
    ],
)
def test_changed_service_loads_an_earlier_dump(service: Service, command: str) -> None:
    spec = service.spec()
    assert select_dump_loader("data", Services((service,)), {spec.name: spec}, POLICY) == (spec, (command,))


@pytest.mark.parametrize(("names", "read_only"), [("", False), ("a", True), ("ab", False)])
def test_dump_needs_exactly_one_loader(names: str, read_only: bool) -> None:
    mount = VolumeMount(source="data", target="/data", read_only=read_only)
    services = Services(tuple(Service(name=name, volumes=(mount,), restore=("load",)) for name in names))
    with refused(Refusal.NOT_CONFIGURED):
        select_dump_loader("data", services, {service.name: service.spec() for service in services}, None)


def test_file_that_appears_during_a_transfer_is_not_replaced(tmp_path: Path) -> None:
    with refused(Refusal.FILE_EXISTS), open_backup_for_writing(str(tmp_path / "file")):
        (tmp_path / "file").write_text("other")
    assert [path.read_text() for path in tmp_path.iterdir()] == ["other"]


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

    save_dump(repositories.load_keyring(hosts.fleet.cluster).credentials("nearby", "data"))
    assert (fetch("dump"), gzip.decompress(Path("out/dump").read_bytes())) == (0, b"rows\n")
    assert verify_backup("out/dump") == (5, SnapshotKind.DUMP)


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
    monkeypatch.setattr(KvStore, "read", fail)
    assert warns("without-quorum")


def create_cluster(directory: Path, destination: str) -> Cluster:
    (file := directory / "hosts.yml").write_text(
        f"cluster: prod\nbackups: {{store: {destination}}}\nhosts: {{a: {{ssh: 192.0.2.1, roles: [manager, worker]}}}}"
    )
    cluster = load_inventory(str(file))
    Vault(cluster.state).ensure(cluster)
    return cluster


def test_key_of_a_bucket_includes_its_location_and_login(tmp_path: Path, run_cli: RunCli) -> None:
    cluster = create_cluster(tmp_path, "{s3: 'https://s3.example.org/bucket', access_key: KEY, secret_key: KEY}")
    (tmp_path / "value").write_text("hidden")
    inventory = ("--inventory", str(cluster.source))
    assert run_cli("secrets.set", "KEY", "--file", str(tmp_path / "value"), *inventory)[0] == 0
    variables = json.loads(run_cli("volume.key", "data", "--from", "store", "--json", *inventory)[1])
    assert variables["RESTIC_REPOSITORY"] == "s3:https://s3.example.org/bucket/volume-data"
    assert variables["AWS_SECRET_ACCESS_KEY"] == "hidden"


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

    section = (ROOT / "docs/guides/restore-volume.md").read_text().partition("## Open it with restic")[2]
    inventory, *steps = re.findall(r"```\w+\n(.*?)```", section, re.S)
    (new / "hosts.yml").write_text(inventory)
    script = f'nexus() {{ {shlex.join([sys.executable, str(ROOT / "fabfile/__main__.py")])} "$@"; }}\n'
    script += "".join(steps).replace("prod.age", "prod.age --passphrase-file passphrase")
    env = {"PATH": f"{restic_binary().parent}:{os.environ['PATH']}", "HOME": str(tmp_path), "ID": snapshot}
    assert snapshot in subprocess.check_output(["sh", "-euc", script], cwd=new, env=env, text=True).partition("restoring")[0]
    assert (new / "restored/dump").read_text() == "rows\n"
