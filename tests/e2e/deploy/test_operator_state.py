"""The operator's hosts.yml and secrets against a running cluster: mistakes, interruptions, lost files and sharing."""

from __future__ import annotations

import json
import signal
import time
from pathlib import Path

from tests.e2e.support.lab import Lab
from tests.e2e.support.security_checks import assert_no_secrets, deployed_files, secret_values


def test_omitted_host_loses_tokens_on_deploy_but_not_on_plan(lab: Lab, tmp_path: Path) -> None:
    before = lab.secrets()
    without = lab.variant(tmp_path, "  w2: {", "  # w2: {")
    assert without.inv("plan").returncode == 2  # the other hosts' peer lists change
    assert lab.secrets()["tokens"] == before["tokens"]
    assert lab.inv("plan").returncode == 0
    assert lab.secrets() == before
    without.deploy()
    after = lab.secrets()
    revoked = before["tokens"].keys() - after["tokens"].keys()
    assert revoked == {"agent/w2", "metrics/w2", "router/w2", "worker/w2"}
    accessors = lab.consul("m1", "acl token list")
    assert before["tokens"]["agent/w2"]["accessor"] not in accessors
    assert before["tokens"]["agent/w1"]["accessor"] in accessors
    lab.deploy()
    assert lab.secrets()["tokens"]["agent/w2"] != before["tokens"]["agent/w2"]


def test_sigterm_during_add_worker_restores_hosts_yml(lab: Lab) -> None:
    """The signal arrives before any host has changed. The cluster lock must be released too."""
    before = lab.inventory.read_bytes()
    key = lab.run("spare", "ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub").split()[1]
    process = lab.start_inv("add-worker", "127.0.7.7", "--yes", "--fingerprint", key)
    deadline = time.monotonic() + 120
    while lab.inventory.read_bytes() == before:
        assert time.monotonic() < deadline
        time.sleep(0.02)
    process.send_signal(signal.SIGTERM)
    assert process.wait(120) == 128 + signal.SIGTERM
    assert lab.inventory.read_bytes() == before
    assert lab.run("m1", "grep -s '^expires [1-9]' /run/nexus/lock", check=False) == ""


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


def test_operator_with_outdated_secrets_is_refused_until_sync(lab: Lab, tmp_path: Path) -> None:
    """After the other operator rotates a secret, nothing can be planned or changed until both have run secrets.sync."""
    other = {"NEXUS_STATE": str(tmp_path / "state")}
    (tmp_path / "pass").write_text("correct horse battery staple\n")
    sync = ("secrets.sync", "--passphrase-file", str(tmp_path / "pass"))
    file = lab.inventory.with_name("lab.secrets.age")
    try:
        assert "Commit it" in lab.inv_ok(*sync)
        lab.inv_ok(*sync, env=other)
        assert lab.inv("plan", env=other).returncode == 0
        lab.inv_ok("secrets.rotate", "gossip", "--yes", env=other)
        for args in (("plan",), ("deploy", "--yes"), ("secrets.rotate", "tokens", "--yes")):
            refused = lab.inv(*args)
            assert (refused.returncode, "inv secrets.sync" in refused.stderr) == (1, True), args
    finally:
        lab.inv_ok(*sync, env=other)
        lab.inv_ok(*sync)
        file.unlink()
    assert lab.inv("plan").returncode == 0
