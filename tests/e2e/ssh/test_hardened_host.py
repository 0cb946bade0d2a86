"""A single-host cluster on a hardened server, against real sshd and sudo.

Its sudo requires a password, its sshd forbids forwarding, its login prints text, and its data directories are noexec.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.e2e.support.lab import Lab

HOST = "lb1"  # the other modules do not log in to it
PASSWORD = "correct horse"
NOEXEC_DIRECTORIES = "/tmp /var/lib/nexus /usr/local/lib/nexus"
_HARDEN = f"""set -e
echo 'ops:{PASSWORD}' | chpasswd
sed -i s/NOPASSWD://g $(grep -rl NOPASSWD /etc/sudoers /etc/sudoers.d)
sed -i '1i echo Welcome; printf "no newline> "' /home/ops/.bashrc
echo AllowTcpForwarding no >/etc/ssh/sshd_config.d/10-nexus-test.conf
systemctl restart ssh
"""


def mount_noexec(lab: Lab, directory: str) -> None:
    lab.run(HOST, f"mkdir -p {directory} && mount --bind {directory} {directory}")
    lab.run(HOST, f"mount -o remount,bind,noexec {directory}")
    assert "noexec" in lab.run(HOST, f"findmnt -n -o OPTIONS --target {directory}")


@pytest.fixture(scope="module")
def hardened(bare_lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """The deployed host. All commands get the sudo password from a file."""
    lab = Lab(bare_lab.inventory.with_name("hardened.yml"))
    inventory = yaml.safe_load(bare_lab.inventory.read_text())
    inventory["hosts"] = {HOST: {**inventory["hosts"][HOST], "user": "ops", "roles": ["manager", "worker"]}}
    lab.inventory.write_text(yaml.safe_dump(inventory))
    lab.run(HOST, _HARDEN)
    assert lab.run(HOST, "runuser -u ops -- bash -c '. ~ops/.bashrc'") == "Welcome\nno newline> "
    for directory in NOEXEC_DIRECTORIES.split():
        mount_noexec(lab, directory)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("NEXUS_SUDO_PASSWORD_FILE", password_file(tmp_path_factory.mktemp("sudo"), PASSWORD))
        assert "1 of 1 hosts changed" in lab.deploy()
        yield lab


def password_file(directory: Path, password: str) -> str:
    file = directory / "password"
    file.write_text(password + "\n")
    file.chmod(0o600)
    return str(file)


def test_deploy_starts_the_agents_and_leaves_nothing_to_do(hardened: Lab) -> None:
    hardened.wait_active(HOST, "consul", "nexus-orchestrator", "nexus-worker")
    assert hardened.inv("plan").returncode == 0
    assert "nexus-new" not in hardened.run(HOST, "ls /usr/local/bin")


def test_consul_is_reached_without_forwarding(hardened: Lab) -> None:
    output = hardened.inv_ok("verify")
    assert f"PASS  the API responds on every manager: {HOST}" in output
    assert "PASS  a test service registers, passes its check and deregisters" in output
    assert hardened.inv("status").returncode == 0


def test_sudo_password_is_required_and_not_logged(hardened: Lab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a password, the hint explains how to provide one. A wrong password is reported as such."""
    monkeypatch.delenv("NEXUS_SUDO_PASSWORD_FILE")
    refused = hardened.inv("detect")
    assert refused.returncode == 1
    assert "sudo requires a password" in refused.stderr
    assert "--ask-sudo-pass" in refused.stderr
    wrong = hardened.inv("detect", env={"NEXUS_SUDO_PASSWORD_FILE": password_file(tmp_path, "wrong")})
    assert wrong.returncode == 1
    assert "sudo rejected the password" in wrong.stderr
    assert PASSWORD not in hardened.run(HOST, "journalctl -b -o cat | grep -v COMMAND")


def test_deploy_refuses_noexec_binary_directory(hardened: Lab) -> None:
    """The error names the host, the directory, the mount and the fix. The host is not changed."""
    generation = "readlink /var/lib/nexus/current; cat /var/lib/nexus/history /etc/consul.d/consul.hcl"
    before = hardened.run(HOST, generation)
    mount_noexec(hardened, "/usr/local")
    try:
        result = hardened.inv("deploy", "--yes")
    finally:
        hardened.run(HOST, "umount -l /usr/local")
    assert result.returncode == 1
    message = " ".join(result.stderr.split())
    assert f"{HOST}: /usr/local/bin is on /usr/local, which is mounted noexec" in message
    assert "mount -o remount,exec /usr/local" in message
    assert "nothing was changed" in message
    assert hardened.run(HOST, generation) == before
    assert hardened.inv("plan").returncode == 0
