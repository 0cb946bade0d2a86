"""Hosts with unusual logins and mounts, against real sshd and PAM. Each works, or fails with the host's own message."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.e2e.support.lab import Lab

_SSHD = "/etc/ssh/sshd_config.d/10-nexus-test.conf"
# A reload returns before sshd listens again; a restart does not.
_RESTART = "systemctl reset-failed ssh; systemctl restart ssh"
_CLOUD_IMAGE_CONFIG = """Match User root
  ForceCommand echo 'Please login as the user "ops" rather than the user "root".'; echo; sleep 10; exit 142
"""
_SLOW_PAM_CONFIG = "account optional pam_exec.so quiet /bin/sleep 12\\nsession optional pam_exec.so quiet /bin/sleep 12"
_NOISY_BASHRC = 'echo Welcome; printf "no newline> "'
W1 = "w1: {ssh: 127.0.7.4, roles: [worker]}"


@contextmanager
def noexec(lab: Lab, host: str, *directories: str) -> Iterator[None]:
    """Remount the directories with noexec for the duration of the block."""
    mounted: list[str] = []
    try:
        for directory in directories:
            lab.run(host, f"mount --bind {directory} {directory}")
            mounted.append(directory)
            lab.run(host, f"mount -o remount,bind,noexec {directory}")
        yield
    finally:
        for directory in reversed(mounted):
            lab.run(host, f"umount -l {directory}", check=False)


def generation(lab: Lab, host: str) -> str:
    """Return the host's current generation, its deploy history and its Consul configuration."""
    return lab.run(host, "readlink /var/lib/nexus/current; cat /var/lib/nexus/history /etc/consul.d/consul.hcl")


def test_deploy_works_with_noexec_temporary_and_state_directories(restored_lab: Lab) -> None:
    """The deploy must validate Consul's configuration and reinstall its binary, and the agents must start."""
    directories = ("/tmp", "/var/lib/nexus", "/usr/local/lib/nexus")
    with noexec(restored_lab, "w1", *directories):
        for directory in directories:
            assert "noexec" in restored_lab.run("w1", f"findmnt -n -o OPTIONS --target {directory}")
        restored_lab.run("w1", "echo '# drift' >>/etc/consul.d/consul.hcl; rm /usr/local/bin/consul")
        restored_lab.deploy()
        assert "# drift" not in restored_lab.run("w1", "cat /etc/consul.d/consul.hcl")
        restored_lab.run("w1", "consul version; systemctl restart nexus-worker")
        restored_lab.wait_active("w1", "consul", "nexus-worker")
        assert restored_lab.inv("plan").returncode == 0
        assert restored_lab.run("w1", "ls /usr/local/bin").count("nexus-new") == 0


def test_deploy_refuses_noexec_binary_directory(lab: Lab) -> None:
    """The error names the host, the directory, the mount and the fix. No host is changed."""
    before = generation(lab, "w1"), generation(lab, "m1")
    with noexec(lab, "w1", "/usr/local"):
        result = lab.inv("deploy", "--yes")
        assert result.returncode == 1
        message = " ".join(result.stderr.split())
        assert "w1: /usr/local/bin is on /usr/local, which is mounted noexec" in message
        assert "mount -o remount,exec /usr/local" in message
        assert "nothing was changed" in message
    assert (generation(lab, "w1"), generation(lab, "m1")) == before
    assert lab.inv("plan").returncode == 0


def test_cloud_image_root_login_error_suggests_the_right_user(lab: Lab, tmp_path: Path) -> None:
    """As on cloud images, a forced command prints a message to stdout, sleeps for 10 s and exits with 142."""
    lab.run("w1", f"cat >{_SSHD} && {{ {_RESTART}; }}", stdin=_CLOUD_IMAGE_CONFIG)
    try:
        refused = lab.inv("detect", "--hosts", "w1")
        message = " ".join(refused.stderr.split())
        assert refused.returncode == 1
        assert 'output: Please login as the user "ops" rather than the user "root".' in message
        assert "set `user: ops` of hosts.w1" in message
        other = lab.variant(tmp_path, W1, W1.replace("roles", "user: ops, roles"))
        assert "w1" in other.inv_ok("detect", "--hosts", "w1")
        assert other.inv("plan").returncode == 0
    finally:
        lab.run("w1", f"rm -f {_SSHD}; {_RESTART}")


def test_slow_login_succeeds(lab: Lab) -> None:
    """PAM takes 12 s to authorize the account, and another 12 s to open the session."""
    lab.run("w1", f"cp -p /etc/pam.d/sshd /root/pam-sshd && sed -i '1i {_SLOW_PAM_CONFIG}' /etc/pam.d/sshd")
    try:
        started_at = time.monotonic()
        assert "w1" in lab.inv_ok("detect", "--hosts", "w1")
        assert time.monotonic() - started_at > 20
    finally:
        lab.run("w1", "mv /root/pam-sshd /etc/pam.d/sshd")


def test_output_from_bashrc_is_ignored(lab: Lab) -> None:
    """The sudo user's .bashrc prints text without a trailing newline."""
    lab.run("w2", f"cp -p /home/ops/.bashrc /root/bashrc; sed -i '1i {_NOISY_BASHRC}' /home/ops/.bashrc")
    try:
        assert lab.run("w2", "runuser -u ops -- bash -c '. ~ops/.bashrc'") == "Welcome\nno newline> "
        assert lab.inv("plan").returncode == 0
        assert "w2" in lab.inv_ok("detect", "--hosts", "w2")
    finally:
        lab.run("w2", "mv /root/bashrc /home/ops/.bashrc")


@pytest.mark.parametrize(
    ("change", "expected", "hint"),
    [
        ("usermod -s /usr/sbin/nologin", "output: This account is currently not available.", "chsh -s /bin/sh odd"),
        ("usermod -s /bin/false", "no output", "ssh odd@127.0.7.4 true"),
        ("chage -E 1", "Your account has expired", "chage -E -1 odd"),
        ("chage -d 0", "Password change required but no TTY available.", "chage -M -1"),
    ],
)
def test_unusable_account_is_reported_with_host_output_and_hint(
    lab: Lab, tmp_path: Path, change: str, expected: str, hint: str
) -> None:
    """The account has no shell, has expired, or requires a password change."""
    lab.run("w1", "useradd -m -s /bin/bash odd && cp -r /home/ops/.ssh /home/odd/ && chown -R odd /home/odd/.ssh")
    try:
        lab.run("w1", f"{change} odd")
        result = lab.variant(tmp_path, W1, W1.replace("roles", "user: odd, roles")).inv("detect", "--hosts", "w1")
        message = " ".join(result.stderr.split())
        assert result.returncode == 1
        assert "error: w1: 127.0.7.4:22 " in message
        assert expected in message
        assert hint in message
        assert "Traceback" not in message
    finally:
        lab.run("w1", "userdel -r odd", check=False)
