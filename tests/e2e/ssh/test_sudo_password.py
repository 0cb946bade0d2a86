"""A host whose login user needs a password for sudo, against real sudo on w2."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.support.lab import Lab
from tests.e2e.support.security_checks import with_metrics_from

PASSWORD = "correct horse"


@pytest.fixture
def sudo_lab(lab: Lab) -> Iterator[Lab]:
    """The lab, with sudo on w2 requiring a password."""
    rules = lab.run("w2", "grep -rl NOPASSWD /etc/sudoers /etc/sudoers.d").split()
    lab.run("w2", f"echo 'ops:{PASSWORD}' | chpasswd")
    for file in rules:
        lab.run("w2", f"cp -p {file} /root/ && sed -i s/NOPASSWD://g {file}")
    yield lab
    for file in rules:
        lab.run("w2", f"cp -p /root/{Path(file).name} {file}")
    lab.run("w2", "passwd -l ops")


def test_sudo_password_is_required_used_and_not_logged(sudo_lab: Lab, tmp_path: Path) -> None:
    """Without a password, the hint explains how to provide one. A wrong password is reported as such."""
    file = tmp_path / "password"
    file.write_text(PASSWORD + "\n")
    file.chmod(0o600)
    refused = sudo_lab.inv("detect", "--hosts", "w2")
    assert refused.returncode == 1
    assert "sudo requires a password" in refused.stderr
    assert "--ask-sudo-pass" in refused.stderr
    env = {"NEXUS_SUDO_PASSWORD_FILE": str(file)}
    assert "w2" in sudo_lab.inv_ok("detect", "--hosts", "w2", env=env)
    changed = with_metrics_from(sudo_lab, tmp_path)
    assert "1 of 1 hosts changed" in changed.inv_ok("deploy", "--hosts", "w2", "--yes", env=env)
    assert "1 of 1 hosts changed" in sudo_lab.inv_ok("deploy", "--hosts", "w2", "--yes", env=env)
    file.write_text("wrong\n")
    wrong = sudo_lab.inv("detect", "--hosts", "w2", env=env)
    assert wrong.returncode == 1
    assert "sudo rejected the password" in wrong.stderr
    assert PASSWORD not in sudo_lab.run("w2", "journalctl -b -o cat --since -5min | grep -v COMMAND", check=False)
