"""Tests for reading backups after their service has changed."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Cluster
from fabfile.config.model.service import Service, Services
from fabfile.session.console.inputs import load_inventory
from fabfile.session.workspace.vault.store import Vault
from fabfile.storage.backups.backup_file import open_backup_for_writing
from fabfile.storage.volumes.checks import select_dump_loader
from nexus_agents.protocol.backups import BackupPolicy
from nexus_agents.protocol.spec import VolumeMount
from tests.support.cli_types import RunCli
from tests.support.refusals import refused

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
