"""Test how `add-worker` confirms the key of a new host.

These cases need a real SSH server. The others are in tests/unit.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.cli_types import RunCli
from tests.support.hosts.loopback_sshd import sshd, write_project


def test_add_worker_refuses_a_wrong_or_missing_fingerprint(
    run_cli: RunCli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`--yes` does not confirm a host key. hosts.yml and known_hosts stay unchanged."""
    monkeypatch.chdir(tmp_path)
    with sshd() as manager, sshd() as spare:
        manager.accepted = spare.accepted = ()  # so that a missing check cannot deploy to this machine
        write_project(manager, tmp_path)
        before = Path("hosts.yml").read_bytes(), Path("known_hosts").read_bytes()
        add_worker = ("add-worker", f"127.0.0.1:{spare.port}", "--yes")
        code, _, err = run_cli(*add_worker, "--fingerprint", "SHA256:" + "A" * 43)
        assert (code, spare.host_key.fingerprint in err) == (1, True), err
        code, _, err = run_cli(*add_worker)
        assert (code, "--fingerprint" in err) == (1, True), err
    assert (Path("hosts.yml").read_bytes(), Path("known_hosts").read_bytes()) == before
