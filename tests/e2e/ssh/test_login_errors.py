"""Failed logins against real sshd and PAM. Each error gives the cause, or the host's own message."""

from __future__ import annotations

import json
import socket
import subprocess
from pathlib import Path

import pytest

from tests.e2e.support.cluster_state import fingerprint
from tests.e2e.support.lab import Lab

W1 = "w1: {ssh: 127.0.7.4, roles: [worker]}"
_CLOUD_IMAGE_CONFIG = """Match User root
  ForceCommand echo 'Please login as the user "ops" rather than the user "root".'; echo; sleep 10; exit 142
"""


@pytest.fixture(scope="module")
def detection(bare_lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> subprocess.CompletedProcess[str]:
    """The result of `inv detect` when five of the six hosts are broken, each in a different way."""
    directory, broken = tmp_path_factory.mktemp("broken"), bare_lab
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(directory / "other")], check=True)
    bare_lab.run("spare", "cat >/etc/ssh/sshd_config.d/10-cloud.conf; systemctl restart ssh", stdin=_CLOUD_IMAGE_CONFIG)
    with socket.create_server(("127.0.0.1", 0)) as silent:  # the kernel accepts connections, and nothing is sent
        for old, new in (
            ("127.0.7.1,", f"127.0.0.1, port: {silent.getsockname()[1]},"),
            ("127.0.7.2,", "127.0.7.2, port: 2,"),
            ("127.0.7.3,", f"127.0.7.3, key: {directory}/other,"),
            ("127.0.7.4,", "127.0.7.4, user: nobodyhere,"),
            ("127.0.7.6,", "127.0.7.7,"),
        ):
            broken = broken.variant(directory, old, new)
        broken.inv_ok("trust", "--hosts", "lb1", "--yes", "--fingerprint", fingerprint(bare_lab, "spare"))
        return broken.inv("detect", "--json")


def test_detect_shows_working_host_despite_broken_ones(detection: subprocess.CompletedProcess[str]) -> None:
    """The host shares this machine's clock. The wait for the other hosts must not count towards its offset."""
    assert detection.returncode == 1
    [host] = (host for host in json.loads(detection.stdout)["hosts"] if host["reachable"])
    assert (host["name"], host["arch"], host["address"]) == ("w2", "amd64", "198.18.7.15")
    assert abs(host["clock_offset_s"]) < 3
    assert detection.stderr.count("error: ") == 5
    assert "Traceback" not in detection.stderr


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("m1", "sent no SSH banner"),
        ("m2", "is closed or unreachable"),
        ("m3", "no key was accepted"),
        ("w1", "denied access to nobodyhere"),
        ("lb1", 'output: Please login as the user "ops" rather than the user "root".'),
        ("lb1", "set `user: ops` of hosts.lb1"),
    ],
)
def test_detect_reports_cause_for_each_broken_host(
    detection: subprocess.CompletedProcess[str], host: str, expected: str
) -> None:
    """The causes: no SSH banner, a closed port, an unauthorized key, an unknown user, and root on a cloud image."""
    [error] = (error for error in detection.stderr.split("error: ") if error.startswith(f"{host}: "))
    assert expected in " ".join(error.split())


@pytest.mark.parametrize(
    ("change", "expected", "hint"),
    [
        ("usermod -s /usr/sbin/nologin", "output: This account is currently not available.", "chsh -s /bin/sh odd"),
        ("chage -E 1", "Your account has expired", "chage -E -1 odd"),
        ("chage -d 0", "Password change required but no TTY available.", "chage -M -1"),
    ],
)
def test_unusable_account_is_reported_with_host_output_and_hint(
    bare_lab: Lab, tmp_path: Path, change: str, expected: str, hint: str
) -> None:
    """The account has no shell, has expired, or requires a password change."""
    bare_lab.run("w1", "useradd -m -s /bin/bash odd && cp -r /home/ops/.ssh /home/odd/ && chown -R odd /home/odd/.ssh")
    try:
        bare_lab.run("w1", f"{change} odd")
        result = bare_lab.variant(tmp_path, W1, W1.replace("roles", "user: odd, roles")).inv("detect", "--hosts", "w1")
        message = " ".join(result.stderr.split())
        assert result.returncode == 1
        assert "error: w1: 127.0.7.4:22 " in message
        assert expected in message
        assert hint in message
        assert "Traceback" not in message
    finally:
        bare_lab.run("w1", "userdel -r odd", check=False)
