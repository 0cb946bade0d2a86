"""The `inv metrics` command: input validation and the generated Prometheus files."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from fabfile.session.facts.addresses import HostAddress
from fabfile.session.workspace.hosts_file import load_hosts_file
from fabfile.session.workspace.state import StateDirectory
from fabfile.session.workspace.vault.store import Vault
from tests.support.cli_types import RunCli

HOSTS = "hosts:\n  m1: {ssh: 192.0.2.1, roles: [manager]}\n"


@pytest.fixture
def inventory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.delenv("NEXUS_STATE", raising=False)
    path = tmp_path / "hosts.yml"
    path.write_text(f"cluster: prod\nmetrics_from: [203.0.113.7]\n{HOSTS}")
    return path


def test_prometheus_option_requires_metrics_from(inventory: Path, run_cli: RunCli) -> None:
    inventory.write_text(f"cluster: prod\n{HOSTS}")
    directory = inventory.parent / "for-prometheus"
    code, out, err = run_cli("metrics", "--prometheus", str(directory), "--inventory", str(inventory))
    assert (code, out, directory.exists()) == (1, "", False)
    assert "metrics_from: [" in err


def test_undeployed_cluster_gets_hint_to_deploy(inventory: Path, run_cli: RunCli) -> None:
    """It has no token and no addresses yet."""
    code, _, err = run_cli("metrics", "--prometheus", str(inventory.parent / "x"), "--inventory", str(inventory))
    assert code == 1
    assert "inv deploy" in err


def test_prometheus_files_are_private_and_token_is_not_printed(inventory: Path, run_cli: RunCli) -> None:
    cluster, _ = load_hosts_file(str(inventory), {"HOME": "/root"}, inventory.parent)
    Vault(cluster.state).ensure(cluster)
    StateDirectory(cluster.state).save_addresses({"m1": HostAddress("10.0.0.1", "10.0.0.1")})
    directory = inventory.parent / "nexus"
    for _ in range(2):
        code, out, err = run_cli("metrics", "--prometheus", str(directory), "--inventory", str(inventory))
        assert (code, out) == (0, "")
        files = {path.name: path.read_text() for path in directory.iterdir()}
        assert files.keys() == {"prometheus.yml", "ca.pem", "token"}
        assert files["token"].strip() not in err
        assert json.dumps("10.0.0.1:8303") in files["prometheus.yml"]
        assert {path.stat().st_mode & 0o777 for path in directory.iterdir()} == {0o600}


def test_unknown_host_is_rejected_before_connecting(inventory: Path, run_cli: RunCli) -> None:
    code, _, err = run_cli("metrics", "--hosts", "m9", "--inventory", str(inventory))
    assert code == 1
    assert "m9" in err
