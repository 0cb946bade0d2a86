"""Test that nothing runs on a host that has another cluster format."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.common.errors import HostError
from fabfile.common.refusals import Refusal
from fabfile.session.facts.cluster_format import CLUSTER_FORMAT
from fabfile.session.facts.paths import IDENTITY_FILE
from fabfile.session.ssh import remote as ssh_remote
from fabfile.session.ssh.remote import Remote
from tests.support.hosts.loopback_sshd import Sshd
from tests.support.refusals import refused
from tests.support.samples.cluster import desired_manifest

OLDER = {"cluster": "prod", "id": "a", "security": 3, "specs": 8}
NEWER = {"cluster": "prod", "id": "a", "format": CLUSTER_FORMAT + 1}
CURRENT = next(file.content for file in desired_manifest("m1").files if file.path == IDENTITY_FILE)


@pytest.fixture
def identity(remote: Remote, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The path of the host's identity file, which `remote` has not read yet."""
    monkeypatch.setattr(ssh_remote, "IDENTITY_FILE", str(tmp_path / "host.json"))
    remote.is_format_checked = False
    return tmp_path / "host.json"


@pytest.mark.parametrize(("fields", "hint"), [(OLDER, "#rebuild-a-cluster"), (NEWER, "upgrade")])
def test_manager_is_refused(remote: Remote, identity: Path, fields: dict[str, object], hint: str) -> None:
    identity.write_text(json.dumps(fields))
    with refused(Refusal.CLUSTER_FORMAT, naming="m1") as caught:
        remote.run(["rm", str(identity)])
    assert identity.exists()
    assert hint in caught.value.hint
    with refused(Refusal.CLUSTER_FORMAT):
        remote.http.request("PUT", "/v1/kv/key", "value", {})


def test_worker_fails_alone(remote: Remote, identity: Path) -> None:
    identity.write_text(json.dumps(OLDER))
    remote.host = replace(remote.host, roles=("worker",))
    with pytest.raises(HostError, match="older version"):
        remote.run(["rm", str(identity)])
    assert identity.exists()


def test_lost_connection_does_not_skip_the_check(server: Sshd, remote: Remote, identity: Path) -> None:
    identity.write_text(json.dumps(OLDER))
    server.before_command = lambda number: server.drop() if number == 1 else None
    with refused(Refusal.CLUSTER_FORMAT):
        remote.run(["true"], repeat=True)


@pytest.mark.parametrize(
    "content", [b"{", b"{}", b"[]", b"null", b"\0\xff", b'{"id": "a", "format": "x"}', b'{"id": "a", "format": 2}']
)
def test_host_with_a_corrupt_identity_fails_alone(remote: Remote, identity: Path, content: bytes) -> None:
    """It may belong to another cluster, or have another format."""
    identity.write_bytes(content)
    with pytest.raises(HostError, match="corrupt"):
        remote.run(["rm", str(identity)])
    assert identity.exists()


@pytest.mark.parametrize("content", [CURRENT, None], ids=["current", "new"])
def test_other_hosts_are_checked_once(server: Sshd, remote: Remote, identity: Path, content: bytes | None) -> None:
    if content:
        identity.write_bytes(content)
    assert [remote.run(["true"]).code for _ in range(2)] == [0, 0]
    assert len(server.commands) == 3
