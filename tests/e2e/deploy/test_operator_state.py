"""The operator's hosts.yml and secrets against a running cluster: mistakes, interruptions and lost files."""

from __future__ import annotations

import json
import signal
import time

import pytest

from tests.e2e.support.lab import Lab
from tests.e2e.support.security_checks import assert_no_secrets, deployed_files, secret_values


def test_omitted_host_loses_tokens_on_deploy_but_not_on_plan(
    restored_lab: Lab, tmp_path_factory: pytest.TempPathFactory
) -> None:
    before = restored_lab.secrets()
    without = restored_lab.variant(tmp_path_factory.mktemp("without"), "  w2: {", "  # w2: {")
    assert without.inv("plan").returncode == 2  # the other hosts' peer lists change
    assert restored_lab.secrets()["tokens"] == before["tokens"]
    assert restored_lab.inv("plan").returncode == 0
    assert restored_lab.secrets() == before
    without.deploy()
    after = restored_lab.secrets()
    revoked = before["tokens"].keys() - after["tokens"].keys()
    assert revoked == {"agent/w2", "metrics/w2", "router/w2", "worker/w2"}
    accessors = restored_lab.consul("m1", "acl token list")
    assert before["tokens"]["agent/w2"]["accessor"] not in accessors
    assert before["tokens"]["agent/w1"]["accessor"] in accessors
    restored_lab.deploy()
    assert restored_lab.secrets()["tokens"]["agent/w2"] != before["tokens"]["agent/w2"]


def test_sigterm_during_add_worker_restores_hosts_yml(restored_lab: Lab) -> None:
    """The signal arrives before any host has changed. The cluster lock must be released too."""
    before = restored_lab.inventory.read_bytes()
    key = restored_lab.run("spare", "ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub").split()[1]
    process = restored_lab.start_inv("add-worker", "127.0.7.7", "--yes", "--fingerprint", key)
    deadline = time.monotonic() + 120
    while restored_lab.inventory.read_bytes() == before:
        assert time.monotonic() < deadline
        time.sleep(0.02)
    process.send_signal(signal.SIGTERM)
    assert process.wait(120) == 128 + signal.SIGTERM
    assert restored_lab.inventory.read_bytes() == before
    assert restored_lab.run("m1", "ls /var/lib/nexus/lock", check=False) == ""


def test_missing_or_corrupt_secrets_stop_commands_before_any_change(lab: Lab) -> None:
    """The commands explain how to recover, and do not generate new secrets."""
    file = lab.state / "secrets.json"
    backup = file.with_name("kept")
    before = deployed_files(lab)
    file.rename(backup)
    try:
        # These must report the missing secrets, not a lost quorum.
        read_only = (("status",), ("verify",), ("doctor",), ("service.list",), ("events",))
        for args in (("plan",), ("deploy", "--yes"), ("deploy", "--yes", "--adopt"), ("rollback", "--yes"), *read_only):
            result = lab.inv(*args)
            assert result.returncode == 1, result.stdout
            assert "run with secrets that" in result.stderr
            assert "secrets.import" in result.stderr
            assert "Traceback" not in result.stderr
            assert not file.exists()
        text = backup.read_text()
        file.write_text(text[: len(text) // 2])
        for args in (("plan",), ("deploy", "--yes"), ("status",)):
            result = lab.inv(*args)
            assert result.returncode == 1
            assert f"{file.name} cannot be read" in result.stderr.replace("\n", "")
            assert "Traceback" not in result.stderr
            assert_no_secrets(result.stdout + result.stderr, secret_values(json.loads(text)), "the error")
            assert file.read_text() == text[: len(text) // 2]
    finally:
        backup.replace(file)
    assert deployed_files(lab) == before
    assert lab.inv("plan").returncode == 0
