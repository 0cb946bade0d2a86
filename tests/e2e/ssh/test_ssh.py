"""SSH errors, host key checks and jump hosts, against real sshd."""

from __future__ import annotations

import socket
import subprocess
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.e2e.support.lab import Lab


@pytest.fixture(scope="module")
def silent_port() -> Iterator[int]:
    """A port that accepts connections and never sends anything."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        connections: list[socket.socket] = []

        def accept() -> None:
            while True:
                try:
                    connections.append(server.accept()[0])
                except OSError:
                    return

        threading.Thread(target=accept, daemon=True).start()
        yield server.getsockname()[1]


@dataclass(frozen=True)
class DetectResult:
    """The result of `inv detect` when five of the six hosts are broken, each in a different way."""

    code: int
    table: str
    errors: str

    def error_of(self, host: str) -> str:
        [line] = [line for line in self.errors.splitlines() if line.startswith(f"error: {host}: ")]
        return line


_CREATE_SUDOER = """useradd -m -s /bin/bash sudoer && cp -r /home/ops/.ssh /home/sudoer/ &&
    chown -R sudoer /home/sudoer/.ssh && echo 'sudoer ALL=(ALL) ALL' > /etc/sudoers.d/sudoer"""


@pytest.fixture(scope="module")
def detection(lab: Lab, silent_port: int, tmp_path_factory: pytest.TempPathFactory) -> DetectResult:
    directory = tmp_path_factory.mktemp("broken")
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(directory / "other")], check=True)
    broken = lab
    for host, old, new in (
        ("m1", "ssh: 127.0.7.1,", f"ssh: 127.0.0.1, port: {silent_port},"),
        ("m2", "ssh: 127.0.7.2,", "ssh: 127.0.7.2, port: 2,"),
        ("m3", "ssh: 127.0.7.3,", f"ssh: 127.0.7.3, key: {directory}/other,"),
        ("w1", "ssh: 127.0.7.4,", "ssh: 127.0.7.4, user: nobodyhere,"),
        ("lb1", "ssh: 127.0.7.6,", "ssh: 127.0.7.6, user: sudoer,"),
    ):
        broken = broken.variant(directory / host, old, new)
    lab.run("lb1", _CREATE_SUDOER)
    try:
        result = broken.inv("detect")
        return DetectResult(result.returncode, result.stdout, result.stderr)
    finally:
        lab.run("lb1", "userdel -r sudoer; rm /etc/sudoers.d/sudoer", check=False)


def test_detect_shows_working_host_despite_broken_ones(detection: DetectResult) -> None:
    assert detection.code == 1
    assert "w2" in detection.table
    assert detection.errors.count("error: ") == 5
    assert "hint:" in detection.errors
    assert "Traceback" not in detection.errors


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("m1", "sent no SSH banner"),
        ("m2", "is closed or unreachable"),
        ("m3", "no key was accepted"),
        ("w1", "denied access to nobodyhere"),
        ("lb1", "sudo requires a password"),
    ],
)
def test_detect_reports_cause_for_each_broken_host(detection: DetectResult, host: str, expected: str) -> None:
    """The causes: no SSH banner, a closed port, an unauthorized key, an unknown user, and sudo with a password."""
    assert expected in detection.error_of(host)


def test_unknown_host_key_is_refused_until_trusted(lab: Lab, tmp_path: Path) -> None:
    """The error shows the fingerprint, which `inv trust` requires."""
    other = lab.variant(tmp_path, "known_hosts: known_hosts", f"known_hosts: {tmp_path}/known")
    refused = other.inv("detect", "--hosts", "m2")
    assert refused.returncode == 1
    fingerprint = lab.run("m2", "ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub").split()[1]
    assert f"is unknown (ssh-ed25519 {fingerprint})" in refused.stderr
    assert other.inv("trust", "--hosts", "m2", "--yes").returncode == 1
    other.inv_ok("trust", "--hosts", "m2", "--yes", "--fingerprint", fingerprint)
    other.inv_ok("detect", "--hosts", "m2")
    assert "already pinned" in other.inv_ok("trust", "--hosts", "m2", "--yes")


def test_changed_host_key_is_refused_until_replaced(lab: Lab, tmp_path: Path) -> None:
    """Only `trust --replace` pins the new key."""
    known_hosts = tmp_path / "known"
    lines = (lab.inventory.parent / "known_hosts").read_text().splitlines()
    by_name = {line.split()[0]: line.split(" ", 1)[1] for line in lines}
    known_hosts.write_text(f"# mine\n127.0.7.2 {by_name['127.0.7.3']}\n127.0.7.1 {by_name['127.0.7.1']}\n")
    other = lab.variant(tmp_path, "known_hosts: known_hosts", f"known_hosts: {known_hosts}")
    refused = other.inv("detect", "--hosts", "m1,m2")
    assert refused.returncode == 1
    assert "has CHANGED" in refused.stderr
    assert "m1" in refused.stdout
    fingerprint = lab.run("m2", "ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub").split()[1]
    assert other.inv("trust", "--hosts", "m2", "--yes", "--fingerprint", fingerprint).returncode == 1
    other.inv_ok("trust", "--hosts", "m2", "--yes", "--replace", "--fingerprint", fingerprint)
    other.inv_ok("detect", "--hosts", "m1,m2")
    assert known_hosts.read_text().startswith("# mine\n")


def test_gateway_is_used_and_its_host_key_is_checked(lab: Lab, tmp_path: Path) -> None:
    """m2 is reached at its cluster address, through m1."""
    lines = (lab.inventory.parent / "known_hosts").read_text().splitlines()
    by_name = {line.split()[0]: line.split(" ", 1)[1] for line in lines}
    known_hosts = tmp_path / "known"
    known_hosts.write_text(f"198.18.7.12 {by_name['127.0.7.2']}\n127.0.7.1 {by_name['127.0.7.1']}\n")
    via_gateway = lab.variant(
        tmp_path, "m2: {ssh: 127.0.7.2,", f"m2: {{ssh: 198.18.7.12, gateway: root@127.0.7.1, key: {key_path(lab)},"
    )
    via_gateway.inventory.write_text(
        via_gateway.inventory.read_text().replace("known_hosts: known_hosts", f"known_hosts: {known_hosts}")
    )
    assert "198.18.7.12" in via_gateway.inv_ok("detect", "--hosts", "m2")
    known_hosts.write_text(f"198.18.7.12 {by_name['127.0.7.2']}\n")
    refused = via_gateway.inv("detect", "--hosts", "m2")
    assert refused.returncode == 1
    assert "the SSH key of 127.0.7.1 is unknown" in refused.stderr


def test_proxyjump_is_used_and_its_host_key_is_checked(lab: Lab, tmp_path: Path) -> None:
    lines = (lab.inventory.parent / "known_hosts").read_text().splitlines()
    by_name = {line.split()[0]: line.split(" ", 1)[1] for line in lines}
    known_hosts = tmp_path / "known"
    known_hosts.write_text(f"198.18.7.12 {by_name['127.0.7.2']}\n127.0.7.1 {by_name['127.0.7.1']}\n")
    (tmp_path / "config").write_text(
        f"Host inner\n  HostName 198.18.7.12\n  ProxyJump root@127.0.7.1\n  User root\n  IdentityFile {key_path(lab)}\n"
        f"Host 127.0.7.1\n  IdentityFile {key_path(lab)}\n"
    )
    inventory = tmp_path / "hosts.yml"
    inventory.write_text(
        f"cluster: lab\ndefaults: {{known_hosts: {known_hosts}, ssh_config: {tmp_path}/config}}\n"
        "hosts:\n  m2: {ssh: inner, roles: [manager]}\n"
    )
    other = Lab(inventory)
    assert "m2" in other.inv_ok("detect")
    known_hosts.write_text(f"198.18.7.12 {by_name['127.0.7.2']}\n")
    refused = other.inv("detect")
    assert refused.returncode == 1
    assert "the SSH key of 127.0.7.1 is unknown" in refused.stderr


def key_path(lab: Lab) -> str:
    line = next(line for line in lab.inventory.read_text().splitlines() if line.strip().startswith("key:"))
    return line.split()[1]
