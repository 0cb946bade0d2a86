"""Injection through the arguments of a command, in a project whose hosts are SSH servers on the loopback interface."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.cli_types import RunCli
from tests.support.hosts.loopback_sshd import sshd, write_project

# The file name is short, because a long value would be rejected for its length alone.
MALICIOUS_ARGS = {
    "hosts with a semicolon": ("plan", "--hosts", "; touch mark"),
    "hosts with a substitution": ("plan", "--hosts", "$(touch mark)"),
    "hosts with a newline": ("plan", "--hosts", "w1\ntouch mark"),
    "hosts as an ssh option": ("deploy", "--yes", "--hosts", "-oProxyCommand=touch mark"),
    "address as an ssh option": ("add-worker", "-oProxyCommand=touch mark", "--yes"),
    "address with a substitution": ("add-worker", "$(touch mark)", "--yes"),
    "name with path traversal": ("add-worker", "ADDRESS", "--yes", "--name", "../../etc"),
    "name with backticks": ("add-worker", "ADDRESS", "--yes", "--name", "`touch mark`"),
    "user with a semicolon": ("add-worker", "ADDRESS", "--yes", "--user", "; touch mark"),
    "user as an ssh option": ("add-worker", "ADDRESS", "--yes", "--user", "-oProxyCommand=touch mark"),
    "gateway as an ssh option": ("add-worker", "ADDRESS", "--yes", "--gateway", "-oProxyCommand=touch mark"),
    "gateway with a substitution": ("add-worker", "ADDRESS", "--yes", "--gateway", "$(touch mark)@x"),
    "fingerprint with a newline": ("add-worker", "ADDRESS", "--yes", "--fingerprint", "SHA256:x\ntouch mark"),
    "inventory with a newline": ("plan", "--inventory", "a\ntouch mark"),
    "inventory with a substitution": ("plan", "--inventory", "$(touch mark)"),
}


@pytest.mark.parametrize("case", MALICIOUS_ARGS)
def test_malicious_argument_is_rejected(case: str, run_cli: RunCli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The command exits with 1 and an error, runs nothing, and leaves hosts.yml and known_hosts unchanged."""
    monkeypatch.chdir(tmp_path)

    def project() -> object:
        return Path("hosts.yml").read_bytes(), Path("known_hosts").read_bytes(), sorted(tmp_path.iterdir())

    with sshd() as manager, sshd() as spare:
        manager.accepted = spare.accepted = ()  # so that a missing check cannot deploy to this machine
        write_project(manager, tmp_path)
        before, address = project(), f"127.0.0.1:{spare.port}"
        code, _, err = run_cli(*(a.replace("ADDRESS", address) for a in MALICIOUS_ARGS[case]))
        # A refused login or an unconfirmed host key also exits with 1. Only a fingerprint needs the host for its check.
        assert (bool(manager.transports), bool(spare.transports)) == (False, "--fingerprint" in MALICIOUS_ARGS[case]), err
    assert code == 1, err
    assert err.strip()
    assert "Traceback" not in err
    assert not Path("mark").exists()
    assert project() == before
