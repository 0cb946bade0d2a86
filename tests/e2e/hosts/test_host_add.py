"""Failures of add-worker on the lab, which must leave hosts.yml unchanged."""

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


def test_add_worker_restores_hosts_yml_when_deploy_fails(restored_lab: Lab) -> None:
    """The deploy fails because the new host's disk is full."""
    lab = restored_lab
    before = lab.inventory.read_bytes()
    lab.run("spare", "mkdir -p /var/lib/nexus && mount -t tmpfs -o size=5m tmpfs /var/lib/nexus")
    try:
        result = lab.inv("add-worker", "127.0.7.7", "--yes", "--fingerprint", fingerprint(lab, "spare"))
    finally:
        lab.run("spare", "umount /var/lib/nexus && rm -rf /var/lib/nexus")
        installed = lab.run("spare", "ls /usr/local/bin /etc/consul.d 2>/dev/null", check=False).split()
        wipe(lab, ["spare"])  # the firewall and the mesh are small enough to be deployed before the disk fills up
    assert result.returncode == 1
    assert lab.inventory.read_bytes() == before
    assert installed == ["/usr/local/bin:"]


def test_add_worker_refuses_unreachable_address(lab: Lab) -> None:
    before = lab.inventory.read_bytes()
    result = lab.inv("add-worker", "127.0.7.99", "--yes", "--fingerprint", "SHA256:x")
    assert result.returncode == 1
    assert "w3: 127.0.7.99:22" in result.stderr
    assert "Traceback" not in result.stderr
    assert lab.inventory.read_bytes() == before
