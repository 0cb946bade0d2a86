"""Test pinning a host key in a known_hosts file.

These cases need a real server. The others are in tests/unit.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from fabfile.common.errors import HostError
from fabfile.config.model.cluster import Cluster, Host, SshDefaults
from fabfile.session.ssh import errors
from fabfile.session.ssh.host_keys.trust import fetch_host_key
from fabfile.session.ssh.remote import Remote
from tests.support.hosts.loopback_sshd import sshd
from tests.unit.session.ssh.host_keys.test_trust import NEW_KEY, OLD_KEY, text_after_pinning


@pytest.mark.skipif(shutil.which("ssh-keygen") is None, reason="needs ssh-keygen")
def test_ssh_keygen_finds_the_pinned_key(tmp_path: Path) -> None:
    """ssh-keygen reads the file as ssh does."""
    file = tmp_path / "known_hosts"
    text_after_pinning(file, f"web,db {OLD_KEY}\n")
    for name, key in (("web", NEW_KEY), ("db", OLD_KEY)):
        result = subprocess.run(["ssh-keygen", "-F", name, "-f", str(file)], capture_output=True, text=True, check=True)
        assert [line for line in result.stdout.splitlines() if not line.startswith("#")] == [f"{name} {key}"]


def test_own_ssh_server_is_not_trusted_as_a_lab_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(errors, "LOCAL_KEYS", tmp_path)
    with sshd() as server:
        (tmp_path / "ssh_host_ecdsa_key.pub").write_text(server.known_hosts_line)
        host = Host("m1", "127.0.0.1", ("manager",), port=server.port)
        ssh = SshDefaults(tmp_path / "known_hosts", None, use_config=False)
        cluster = Cluster("c", (host,), tmp_path / "hosts.yml", tmp_path, "c", ssh=ssh)
        assert fetch_host_key(cluster, host)[1] == server.host_key
        monkeypatch.setattr(Host, "is_lab", True)
        with pytest.raises(HostError, match="not to the lab"):
            fetch_host_key(cluster, host)
        (tmp_path / "known_hosts").write_text(f"[127.0.0.1]:{server.port} {OLD_KEY}\n")
        with pytest.raises(HostError, match="not to the lab"):
            Remote(cluster, host).run(["true"])
