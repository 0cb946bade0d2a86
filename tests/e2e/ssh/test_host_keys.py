"""Host key checks for hosts and jump hosts, against real sshd."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.lab import nodes
from fabfile.lab.keys import key_file
from tests.e2e.support.cluster_state import fingerprint
from tests.e2e.support.lab import Lab

KEY = key_file(nodes.STATE_DIRECTORY)


def host_key(lab: Lab, host: str) -> str:
    """Return the host's public key, as it follows the name in a line of known_hosts."""
    return " ".join(lab.run(host, "cat /etc/ssh/ssh_host_ed25519_key.pub").split()[:2])


@pytest.fixture
def known_hosts(tmp_path: Path) -> Path:
    return tmp_path / "known"


@pytest.fixture
def unpinned(bare_lab: Lab, tmp_path: Path, known_hosts: Path) -> Lab:
    """The lab with the test's own `known_hosts` file, which does not exist yet."""
    return bare_lab.variant(tmp_path, "known_hosts: known_hosts", f"known_hosts: {known_hosts}")


def test_unknown_host_key_is_refused_until_trusted(unpinned: Lab) -> None:
    """The error shows the fingerprint, which `inv trust` requires."""
    lab = unpinned
    refused = lab.inv("detect", "--hosts", "m2")
    assert refused.returncode == 1
    assert f"is unknown (ssh-ed25519 {fingerprint(lab, 'm2')})" in refused.stderr
    assert lab.inv("trust", "--hosts", "m2", "--yes").returncode == 1
    lab.inv_ok("trust", "--hosts", "m2", "--yes", "--fingerprint", fingerprint(lab, "m2"))
    lab.inv_ok("detect", "--hosts", "m2")
    assert "already pinned" in lab.inv_ok("trust", "--hosts", "m2", "--yes")


def test_changed_host_key_is_refused_until_replaced(unpinned: Lab, known_hosts: Path) -> None:
    """Only `trust --replace` pins the new key."""
    lab = unpinned
    known_hosts.write_text(f"# mine\n127.0.7.2 {host_key(lab, 'm3')}\n127.0.7.1 {host_key(lab, 'm1')}\n")
    refused = lab.inv("detect", "--hosts", "m1,m2")
    assert refused.returncode == 1
    assert "has CHANGED" in refused.stderr
    assert "m1" in refused.stdout
    trust = ("trust", "--hosts", "m2", "--yes", "--fingerprint", fingerprint(lab, "m2"))
    assert lab.inv(*trust).returncode == 1
    lab.inv_ok(*trust, "--replace")
    lab.inv_ok("detect", "--hosts", "m1,m2")
    assert known_hosts.read_text().startswith("# mine\n")


@pytest.mark.parametrize("ssh", [f"198.18.7.12, gateway: root@127.0.7.1, key: {KEY}", "inner"], ids=["gateway", "ProxyJump"])
def test_gateway_is_used_and_its_host_key_is_checked(bare_lab: Lab, tmp_path: Path, known_hosts: Path, ssh: str) -> None:
    """m2 is reached at its cluster address, through m1. The jump host is set in hosts.yml or in ssh_config."""
    target = f"198.18.7.12 {host_key(bare_lab, 'm2')}\n"
    known_hosts.write_text(f"{target}127.0.7.1 {host_key(bare_lab, 'm1')}\n")
    (tmp_path / "config").write_text(
        f'Host inner\n  HostName 198.18.7.12\n  ProxyJump root@127.0.7.1\nHost inner 127.0.7.1\n  IdentityFile "{KEY}"\n'
    )
    lab = Lab(tmp_path / "hosts.yml")
    lab.inventory.write_text(
        f"cluster: lab\ndefaults: {{user: root, known_hosts: {known_hosts}, ssh_config: {tmp_path}/config}}\n"
        f"hosts:\n  m2: {{ssh: {ssh}, roles: [manager]}}\n"
    )
    assert "198.18.7.12" in lab.inv_ok("detect")
    known_hosts.write_text(target)
    refused = lab.inv("detect")
    assert refused.returncode == 1
    assert "the SSH key of 127.0.7.1 is unknown" in refused.stderr


@pytest.mark.parametrize("kind", ["ed25519", "rsa"])
def test_host_is_trusted_by_its_certificate(unpinned: Lab, known_hosts: Path, kind: str) -> None:
    """known_hosts contains only the certificate authority. m2 has a certificate, and m1 has none."""
    lab, directory, settings = unpinned, "/run/certified", "/etc/ssh/sshd_config.d/10-certified.conf"
    try:
        authority = lab.run(
            "m2",
            f"""set -e; mkdir {directory}; cd {directory}
            for key in ca host; do ssh-keygen -q -t {kind} -N '' -f $key; done
            ssh-keygen -q -s ca -h -I m2 -n 127.0.7.2 host.pub
            printf '%s\\n' 'HostKey {directory}/host' 'HostCertificate {directory}/host-cert.pub' >{settings}
            systemctl restart ssh; cat ca.pub""",
        )
        known_hosts.write_text(f"@cert-authority 127.0.7.* {authority}")
        lab.inv_ok("detect", "--hosts", "m2")
        assert "the host offered no certificate" in lab.inv("detect", "--hosts", "m1").stderr
    finally:
        lab.run("m2", f"rm -rf {directory} {settings}; systemctl reset-failed ssh; systemctl restart ssh")
