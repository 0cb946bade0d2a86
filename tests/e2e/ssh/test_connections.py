"""SSH connections to real sshd: agent keys, concurrent commands and dropped connections."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from fabfile.config.model.cluster import Cluster
from fabfile.lab import nodes
from fabfile.lab.keys import key_file
from fabfile.session.ssh.fleet import Fleet
from fabfile.session.workspace.hosts_file import load_hosts_file
from tests.e2e.support.lab import Lab, eventually

KEY = str(key_file(nodes.STATE_DIRECTORY))


def _cluster(lab: Lab) -> Cluster:
    return load_hosts_file(str(lab.inventory), {}, lab.inventory.parent)[0]


@pytest.fixture
def seven_keys(tmp_path: Path) -> Iterator[dict[str, str]]:
    """The environment for an ssh-agent that holds six unauthorized keys, followed by the lab's key."""
    sock = tmp_path / "agent"
    with subprocess.Popen(["ssh-agent", "-D", "-a", str(sock)], stdout=subprocess.DEVNULL) as agent:
        eventually(sock.exists)
        env = {"SSH_AUTH_SOCK": str(sock)}
        for n in range(6):
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(tmp_path / f"k{n}")], check=True)
        for file in (*(str(tmp_path / f"k{n}") for n in range(6)), KEY):
            subprocess.run(["ssh-add", "-q", file], env={**os.environ, **env}, check=True)
        yield env
        agent.terminate()


def _inventory(lab: Lab, directory: Path, config: str) -> Lab:
    """Return a lab whose only host, m1, is the alias `box` in this ssh_config and has no `key:`."""
    (directory / "config").write_text(config)
    (directory / "hosts.yml").write_text(
        f"cluster: lab\ndefaults: {{known_hosts: {lab.inventory.parent}/known_hosts, ssh_config: {directory}/config}}\n"
        "hosts:\n  m1: {ssh: box, roles: [manager]}\n"
    )
    return Lab(directory / "hosts.yml")


def test_too_many_agent_keys_are_reported_and_identity_file_fixes_it(
    bare_lab: Lab, tmp_path: Path, seven_keys: dict[str, str]
) -> None:
    """sshd disconnects after six keys. An IdentityFile in an included file puts the right key first."""
    box = "Host box\n  HostName 127.0.7.1\n  User root # mine\n"
    refused = _inventory(bare_lab, tmp_path, box).inv("detect", env=seven_keys)
    assert refused.returncode == 1
    assert "after 6 keys: too many keys were offered" in refused.stderr
    (tmp_path / "more").write_text(f'{box}  IdentityFile "{KEY}"\n  IdentitiesOnly yes\n')
    assert "m1" in _inventory(bare_lab, tmp_path, f"Include {tmp_path}/mor*\n").inv_ok("detect", env=seven_keys)


def test_concurrent_commands_do_not_break_the_connection(bare_lab: Lab) -> None:
    """sshd closes the connection if it receives a message for a channel that is already closed."""
    cluster = _cluster(bare_lab)
    with Fleet(cluster, [cluster.host("m1")]) as fleet:
        remote = fleet["m1"]
        first = remote.connection
        with ThreadPoolExecutor(6) as pool:
            codes = set(pool.map(lambda _: remote.run(["true"], [b"x" * 100_000]).code, range(3000)))
        assert codes == {0}
        assert remote.connection is first


def test_dropped_connection_is_reopened(bare_lab: Lab) -> None:
    """After the session's sshd is killed, the same Remote runs the next command. A repeatable command is retried."""
    cluster = _cluster(bare_lab)
    with Fleet(cluster, [cluster.host("w1")]) as fleet:
        remote = fleet["w1"]
        kill = "kill $PPID; sleep 5"  # the shell's parent is the connection's sshd
        lost = remote.run(["sh", "-c", kill])
        assert lost.connection_lost
        assert remote.run(["echo", "again"]).stdout == b"again\n"
        once = f"test -e /run/nexus-test-once && exec echo twice; : >/run/nexus-test-once; {kill}"
        assert remote.run(["sh", "-c", once], repeat=True).stdout == b"twice\n"
