"""bench.maintenance: its table, and the hosts.yml that its commands change."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.common.refusals import Refusal
from fabfile.common.resources import RESOURCES_DIR
from fabfile.config.model.cluster import Cluster
from fabfile.workspace.hosts_file import add_host, load_hosts_file, remove_host, set_host_addresses
from tests.bench.maintenance import benchmark
from tests.bench.maintenance.lab import ADDRESSES, EXTRA_WORKER, hosts_file
from tests.bench.maintenance.report import DRAIN, UNDRAIN, OperationRun, results_table
from tests.support.refusals import refused


@pytest.fixture
def shipped(tmp_path: Path) -> Cluster:
    """The shipped cluster, with a known_hosts file that does not depend on a lab."""
    cluster = load_hosts_file(str(RESOURCES_DIR / "hosts.yml"), os.environ, RESOURCES_DIR)[0]
    (tmp_path / "known").write_text("127.0.7.1 ssh-ed25519 AAAA\n")
    return replace(cluster, ssh=replace(cluster.ssh, known_hosts=tmp_path / "known"))


def test_table_has_a_row_and_target_for_each_operation() -> None:
    runs = {
        DRAIN: [OperationRun(9, 0, 100), OperationRun(12, 1, 130), OperationRun(11, 0, 120)],
        UNDRAIN: [OperationRun(1, 0, 50)],
    }
    rows = results_table(runs).splitlines()
    assert rows[2:] == [
        "| inv host.drain | a worker | 11.0 (9.00–12.0) | 10, MISSED | 1 of 350 |",
        "| inv host.undrain | the same worker | 1.00 (1.00–1.00) |  | 0 of 50 |",
    ]


def test_generated_hosts_file_supports_add_remove_and_replace(shipped: Cluster, tmp_path: Path) -> None:
    """It describes the same cluster, a new host inherits the lab's user and key, and each edit can be undone."""
    directory, path = tmp_path / "own", tmp_path / "own/hosts.yml"
    path.parent.mkdir()
    path.write_text(text := hosts_file(shipped, directory))

    def reload() -> Cluster:
        return load_hosts_file(str(path), os.environ, directory)[0]

    assert reload().hosts == shipped.hosts
    assert reload().ssh.known_hosts == directory / "known_hosts"
    assert (directory / "known_hosts").read_bytes() == (tmp_path / "known").read_bytes()
    add_host(path, lambda _: EXTRA_WORKER, {"ssh": ADDRESSES["spare"], "roles": ["worker"]})
    assert (reload().host(EXTRA_WORKER).user, reload().host(EXTRA_WORKER).key) == ("root", shipped.host("w1").key)
    remove_host(path, EXTRA_WORKER)
    for node in ("spare", "w1"):
        set_host_addresses(path, "w1", {"ssh": ADDRESSES[node]})
        assert reload().host("w1").ssh == ADDRESSES[node]
    assert path.read_text() == text


def test_spare_that_is_already_a_host_is_refused(shipped: Cluster) -> None:
    benchmark.require_spare(shipped)
    taken = replace(shipped, hosts=(*shipped.hosts, replace(shipped.host("w1"), name="w3", ssh=ADDRESSES["spare"])))
    with refused(Refusal.ALREADY_MEMBER, naming=("w3", "lab")):
        benchmark.require_spare(taken)
