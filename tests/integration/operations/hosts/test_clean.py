"""Tests for `clean_host` and `fetch_footprint`, which run the real clean.sh against a directory."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import ApplyError
from fabfile.operations.hosts.clean import CleanResult, clean_host, fetch_footprint
from tests.support.hosts.directory_hosts import DirectoryRemote, make_host_dir
from tests.support.samples.cluster import CLUSTER


@pytest.fixture
def remote(tmp_path: Path) -> DirectoryRemote:
    root = make_host_dir(tmp_path / "root")
    (root / "etc/nexus").mkdir()
    (root / "etc/nexus/host.json").write_text('{"cluster": "lab", "id": "ab"}')
    (root / "var/lib/nexus-volumes/db").mkdir(parents=True)
    return DirectoryRemote(CLUSTER, CLUSTER.host("w1"), {"w1": root}, [], set())


def test_clean_keeps_volumes_unless_requested(remote: DirectoryRemote) -> None:
    steps: list[str] = []
    assert fetch_footprint(remote, "ab").is_present
    result = clean_host(remote, "ab", on_step=steps.append)
    assert result == CleanResult(
        True, ("the account consul: it may have existed before the first deploy", "the volume /var/lib/nexus-volumes/db")
    )
    assert "remove /etc/nexus" in steps
    assert not fetch_footprint(remote, "ab").is_present
    assert [path for path, _ in fetch_footprint(remote, "ab").volumes] == ["/var/lib/nexus-volumes/db"]
    assert clean_host(remote, "ab", volumes=True) == CleanResult(True, ())
    assert clean_host(remote, "ab", volumes=True) == CleanResult(False, ())


@pytest.mark.parametrize(
    ("cluster_id", "disconnect", "message"),
    [
        ("another", False, "w1: it belongs to another cluster (id ab); nothing was changed"),
        ("ab", True, "w1: the connection was lost; cleaning continues on the host"),
    ],
)
def test_clean_failure_reports_cause(remote: DirectoryRemote, cluster_id: str, disconnect: bool, message: str) -> None:
    remote.disconnecting_hosts = {"w1"} if disconnect else set()
    with pytest.raises(ApplyError) as error:
        clean_host(remote, cluster_id)
    assert error.value.message == message
