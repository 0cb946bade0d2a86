"""Tests for staging and the isolated copy. tests/e2e/backups/test_restore_drills.py covers their units."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from nexus_agents.backups import isolated
from nexus_agents.backups.errors import BackupError
from nexus_agents.backups.memory import read_unused_mb, require_memory
from nexus_agents.backups.postgres import drill_spec
from nexus_agents.backups.workspace import hold_lock
from nexus_agents.protocol.backups import FailureReason
from nexus_agents.protocol.spec import ContainerOptions, NetworkMode, ServiceSpec, VolumeMount
from nexus_agents.worker.units.one_off import parse_exec_start
from tests.support.messages import make_spec

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="uses /proc and splice")
DATA = VolumeMount(source="data", target="/data")


def test_only_a_held_lock_reports_a_wait(tmp_path: Path) -> None:
    path = str(tmp_path / "lock")

    def give_up() -> None:
        raise TimeoutError

    with hold_lock(path, on_wait=give_up), pytest.raises(TimeoutError), hold_lock(path, on_wait=give_up):
        pass


def test_the_copy_of_an_applications_service_resolves_its_short_names() -> None:
    copy = isolated.isolated_spec(make_spec("shop_db", app="shop", image="pg", aliases=("sql",)), (), "w1")
    assert copy.options.extra_hosts == ("db:127.0.0.1", "db-w1:127.0.0.1", "sql:127.0.0.1")
    assert copy.env["NEXUS_ISOLATED"] == "1"


def render(spec: ServiceSpec) -> str:
    copy = isolated.isolated_spec(spec, isolated.isolated_mounts(spec, "data"), "w1")
    text = isolated.render_copy_unit(copy, "db.copy-data", "w1")
    assert "nexus-volumes/data" not in text
    return text


@pytest.mark.parametrize("network", [None, *NetworkMode])
def test_a_container_copy_has_no_network_or_devices(network: NetworkMode | None) -> None:
    options = ContainerOptions(entrypoint=("run", "-x"), devices=("/dev/sdb:/dev/sdb:rwm",))
    spec = make_spec("db", image="pg", command=("a",), port=5432, network=network, options=options, volumes=(DATA,))
    argv = parse_exec_start(render(spec))
    assert [argv[argv.index(flag) + 1] for flag in ("--network", "--oom-score-adj", "--entrypoint")] == [
        "none",
        "1000",
        "run",
    ]
    assert argv[-3:] == ["pg", "-x", "a"]
    assert not {"--device", "--publish"} & set(argv)


def test_a_command_copy_has_no_network_state_directory_or_database_socket() -> None:
    text = render(make_spec("db", command=("serve",), network=NetworkMode.HOST, volumes=(DATA,)))
    assert "PrivateNetwork=yes\n" in text
    assert [word for word in ("StateDirectory=", "/run/postgresql", "/run/mysqld") if word in text] == []


def test_the_copy_must_fit_in_the_memory_budget() -> None:
    spec = make_spec("db", memory_mb=256)
    require_memory(spec, [spec], 512, 1000)
    with pytest.raises(BackupError, match="only 255 MiB"):
        require_memory(spec, [spec], 511, 1000)


def test_a_databases_copy_is_small_but_must_fit_beside_the_memory_in_use() -> None:
    spec = make_spec("db", engine="postgres", memory_mb=256)
    free = require_memory(spec, [spec], 460, 200)
    assert drill_spec(spec, free_mb=free, free_bytes=0).memory_mb == 96
    with pytest.raises(BackupError) as caught:
        require_memory(spec, [spec], 460, 140)
    assert caught.value.reason is FailureReason.NO_MEMORY


@pytest.mark.parametrize(
    ("hierarchy", "names"),
    [("", ("anon", "shmem", "file", "anon_thp")), ("memory", ("total_rss", "total_shmem", "total_cache"))],
)
def test_unused_memory_includes_the_page_cache(tmp_path: Path, hierarchy: str, names: tuple[str, ...]) -> None:
    for directory in (tmp_path / "proc", cgroup := tmp_path / "sys/fs/cgroup" / hierarchy / "nexus.slice"):
        directory.mkdir(parents=True)
    (tmp_path / "proc/meminfo").write_text("MemFree:  1024 kB\nMemAvailable:   512000 kB\n")
    (cgroup / "memory.stat").write_text("".join(f"{name} {100 << 20}\n" for name in names))
    assert [read_unused_mb(limit, tmp_path) for limit in (460, 4000, None)] == [260, 500, 500]


def test_a_failed_copy_names_the_data_that_it_lacks() -> None:
    readable = VolumeMount(source="/etc/passwd", target="/users", read_only=True)
    others = VolumeMount(source="wal", target="/wal"), VolumeMount(source="/srv/media", target="/media")
    assert isolated.describe_isolation(make_spec(volumes=(DATA, readable)), "data") == "without the network"
    described = isolated.describe_isolation(make_spec(volumes=(DATA, *others)), "data")
    assert described == "without the network and the data in /srv/media, wal"
