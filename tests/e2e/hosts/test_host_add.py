"""Failures of add-worker on the lab: each leaves hosts.yml unchanged, or names the command that restores it."""

from __future__ import annotations

import pytest

from tests.e2e.support.cluster_state import fingerprint
from tests.e2e.support.lab import Lab, wipe


@pytest.fixture(autouse=True)
def _spare_is_unknown(lab: Lab) -> None:
    """Remove the spare's host key from known_hosts: add-worker keeps it pinned even if the deploy fails."""
    known_hosts = lab.inventory.parent / "known_hosts"
    known_hosts.write_text(
        "".join(line for line in known_hosts.read_text().splitlines(True) if not line.startswith("127.0.7.7 "))
    )


def test_add_worker_refuses_wrong_fingerprint(lab: Lab) -> None:
    before, known_hosts = lab.inventory.read_bytes(), (lab.inventory.parent / "known_hosts").read_bytes()
    result = lab.inv("add-worker", "127.0.7.7", "--yes", "--fingerprint", "SHA256:" + "A" * 43)
    assert result.returncode == 1
    assert fingerprint(lab, "spare") in result.stderr
    assert lab.inventory.read_bytes() == before
    assert (lab.inventory.parent / "known_hosts").read_bytes() == known_hosts


def test_add_worker_requires_fingerprint_even_with_yes(lab: Lab) -> None:
    before = lab.inventory.read_bytes()
    result = lab.inv("add-worker", "127.0.7.7", "--yes")
    assert result.returncode == 1
    assert "--fingerprint" in result.stderr
    assert lab.inventory.read_bytes() == before


def test_add_worker_that_fails_after_the_network_pass_is_undone_by_host_remove(restored_lab: Lab) -> None:
    """The new host's disk has space for the firewall and the mesh, but not for Consul."""
    lab = restored_lab
    before = lab.inventory.read_bytes()
    lab.run("spare", "mkdir -p /var/lib/nexus && mount -t tmpfs -o size=5m tmpfs /var/lib/nexus")
    try:
        result = lab.inv("add-worker", "127.0.7.7", "--yes", "--fingerprint", fingerprint(lab, "spare"))
        assert result.returncode == 1
        assert "inv host.remove w3" in result.stderr
        assert lab.run("spare", "ls /usr/local/bin /etc/consul.d 2>/dev/null", check=False).split() == ["/usr/local/bin:"]
        lab.inv_ok("host.remove", "w3", "--yes")
        assert lab.inventory.read_bytes() == before
        assert "nexus" not in lab.run("spare", "ip -o link; nft list tables")
        assert "w3" not in {line.split()[0] for line in lab.run("m1", "cat /etc/nexus/mesh.peers").splitlines()}
    finally:
        lab.inventory.write_bytes(before)
        lab.run("spare", "umount /var/lib/nexus && rm -rf /var/lib/nexus")
        wipe(lab, ["spare"])


def test_add_worker_refuses_unreachable_address(lab: Lab) -> None:
    before = lab.inventory.read_bytes()
    result = lab.inv("add-worker", "127.0.7.99", "--yes", "--fingerprint", "SHA256:x")
    assert result.returncode == 1
    assert "w3: 127.0.7.99:22" in result.stderr
    assert "Traceback" not in result.stderr
    assert lab.inventory.read_bytes() == before
