"""Test edits of the operator's files."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import LockBusyError, NexusError
from fabfile.session.workspace import editing
from fabfile.session.workspace.editing import edit_file, undo_edit
from fabfile.session.workspace.hosts_file import add_host
from fabfile.session.workspace.services_file import set_replicas

SERVICES = """services:
  web:
    command: run
    replicas: 1
  api:
    command: run
    replicas: 1
"""
HOSTS = "cluster: c\nhosts:\n  m1: {ssh: a, roles: [manager]}\n"


def test_concurrent_save_by_an_editor_is_not_overwritten(tmp_path: Path) -> None:
    """The change is reapplied to the new text. If the file keeps changing, the edit fails."""
    path = tmp_path / "f"
    path.write_text("0\n")
    calls: list[str] = []

    def change(old: str) -> tuple[str, editing.UndoCheck]:
        if len(calls) < saves:
            path.write_text(f"{len(calls) + 1}\n")
        calls.append(old)
        return old + "mine\n", lambda *_: True

    saves = 2
    assert edit_file(path, "", change).new == path.read_text() == "2\nmine\n"
    assert calls == ["0\n", "1\n", "2\n"]
    saves = 1000
    with pytest.raises(LockBusyError):
        edit_file(path, "", change)
    assert "mine" not in path.read_text()


def test_undo_preserves_later_edits(tmp_path: Path) -> None:
    services, hosts = tmp_path / "services.yml", tmp_path / "hosts.yml"
    services.write_text(SERVICES)
    hosts.write_text(HOSTS)
    first = set_replicas(services, "web", 5)
    set_replicas(services, "api", 7)
    assert undo_edit(first) is False
    assert services.read_text() == SERVICES[:-2] + "7\n"
    added = add_host(hosts, "w1", {"ssh": "b", "roles": ["worker"]})
    add_host(hosts, "w2", {"ssh": "d", "roles": ["worker"]})
    assert undo_edit(added) is False
    assert hosts.read_text() == HOSTS + "  w2: {ssh: d, roles: [worker]}\n"


@pytest.mark.parametrize(
    "text",
    [
        SERVICES.replace("replicas: 1", "replicas: 9"),
        SERVICES.replace("replicas: 1", "replicas: 0x"),
        "{",
        SERVICES.replace("    replicas: 1\n  api:", "    port: 1\n    replicas: 5\n  api:"),
    ],
)
def test_undo_is_refused_if_it_conflicts_with_later_edits(tmp_path: Path, text: str) -> None:
    """Nothing is written if the same lines were changed or the result would be invalid."""
    path = tmp_path / "services.yml"
    path.write_text(SERVICES)
    edit = set_replicas(path, "web", 5)
    path.write_text(text)
    if "replicas: 5" in text:  # only an adjacent line changed, so the undo succeeds
        undo_edit(edit)
        assert path.read_text() == text.replace("replicas: 5", "replicas: 1")
        return
    with pytest.raises(NexusError, match="was not reverted"):
        undo_edit(edit)
    assert path.read_text() == text


def test_second_undo_changes_nothing(tmp_path: Path) -> None:
    """The operator may have reverted the edit manually."""
    path = tmp_path / "services.yml"
    path.write_text(SERVICES)
    edit = set_replicas(path, "web", 5)
    assert undo_edit(edit)
    before = path.stat()
    assert undo_edit(edit)
    assert (path.read_text(), path.stat().st_mtime_ns) == (SERVICES, before.st_mtime_ns)
