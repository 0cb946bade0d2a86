"""Test setting the Consul or Caddy version in hosts.yml without changing anything else."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.cluster import BinarySource
from fabfile.session.workspace.editing import undo_edit
from fabfile.session.workspace.hosts_file import set_binary

HOSTS = "hosts:   # mine\n  m1: {ssh: a, roles: [manager]}\n\n  # the last word\n"
NEW = BinarySource("1.22.7")


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("cluster: c  # c\n", 'cluster: c  # c\nconsul: {version: "1.22.7"}\n'),
        ('consul: {version: "1.21.5"}  # why\ncluster: c\n', 'consul: {version: "1.22.7"}  # why\ncluster: c\n'),
        ("cluster: c\nconsul:\n  # tried\n  version: 1.21.5\n", 'cluster: c\nconsul:\n  # tried\n  version: "1.22.7"\n'),
        ("cluster: c\r\nfirewall: true\r\n", 'cluster: c\r\nconsul: {version: "1.22.7"}\r\nfirewall: true\r\n'),
        ('cluster: c\nconsul: {version: "1.22.7"}\n', 'cluster: c\nconsul: {version: "1.22.7"}\n'),
    ],
)
def test_set_binary_changes_only_the_version_and_can_be_undone(old: str, new: str, tmp_path: Path) -> None:
    path = tmp_path / "hosts.yml"
    path.write_bytes((old + HOSTS).encode())
    edit = set_binary(path, "consul", NEW)
    assert path.read_bytes().decode() == new + HOSTS
    assert undo_edit(edit)
    assert path.read_bytes().decode() == old + HOSTS


def test_set_binary_writes_path_and_version(tmp_path: Path) -> None:
    path = tmp_path / "hosts.yml"
    path.write_text(f'cluster: c\nconsul: {{version: "1.21.5"}}\n{HOSTS}')
    set_binary(path, "consul", BinarySource("1.22.8", Path("/b/consul-{arch}")))
    assert path.read_text() == f'cluster: c\nconsul: {{version: "1.22.8", binary: "/b/consul-{{arch}}"}}\n{HOSTS}'


@pytest.mark.parametrize(
    ("old", "message"),
    [
        ("cluster: c\nconsul: {binary: ./consul}\n", "consul.binary: is set"),
        ('cluster: c\nconsul: &v {version: "1.21.5"}\ncaddy: {version: "2.6.2"}\nconsul: *v\n', "duplicate key"),
    ],
)
def test_set_binary_refuses_custom_binary_or_duplicate_key(old: str, message: str, tmp_path: Path) -> None:
    path = tmp_path / "hosts.yml"
    path.write_text(old + HOSTS)
    with pytest.raises(InputError, match=message):
        set_binary(path, "consul", NEW)
    assert path.read_text() == old + HOSTS
