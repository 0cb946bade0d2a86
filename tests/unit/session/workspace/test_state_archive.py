"""Test that the state of a destroyed cluster is archived instead of deleted."""

from __future__ import annotations

from pathlib import Path

from fabfile.session.consul_client.snapshots import list_local_snapshots, save_local_snapshot
from fabfile.session.workspace.state import archive_state, has_state, restrict_permissions


def test_each_archive_gets_its_own_directory(tmp_path: Path) -> None:
    """Drill records are not archived."""
    directory = tmp_path / ".nexus/lab"
    (directory / "drills").mkdir(parents=True)
    assert archive_state(directory) is None
    for number in (1, 2):
        (directory / "secrets.json").write_text(f"of {number}")
        (directory / "cluster.json").write_text("{}")
        assert has_state(directory)
        assert archive_state(directory) == directory / f"before-destroy-{number}"
        assert not has_state(directory)
    assert [(directory / f"before-destroy-{n}/secrets.json").read_text() for n in (1, 2)] == ["of 1", "of 2"]
    assert (directory / "drills").is_dir()


def test_permissions_of_archived_secrets_are_restricted(tmp_path: Path) -> None:
    """Copying the state directory can loosen them."""
    directory = tmp_path / ".nexus/lab"
    directory.mkdir(parents=True, mode=0o700)
    (directory / "secrets.json").write_text("{}")
    archive = archive_state(directory)
    assert archive is not None
    (archive / "secrets.json").chmod(0o644)
    restrict_permissions(directory)
    assert (archive / "secrets.json").stat().st_mode & 0o777 == 0o600


def test_snapshots_are_archived_with_their_secrets(tmp_path: Path) -> None:
    """Otherwise the next cluster of that name would list snapshots that it cannot decrypt."""
    save_local_snapshot(tmp_path, "20260101T000000Z-deploy.snap", b"sealed")
    archive = archive_state(tmp_path)
    assert archive is not None
    assert (list(list_local_snapshots(tmp_path)), [k.name for k in list_local_snapshots(archive)]) == (
        [],
        ["20260101T000000Z-deploy.snap"],
    )
