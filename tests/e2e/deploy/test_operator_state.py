"""The operator's hosts.yml and secrets against a running cluster: mistakes, interruptions, lost files and sharing."""

from __future__ import annotations

import json
import shutil
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from fabfile.session.state.model import STATE_FILE
from fabfile.session.workspace.hosts_file import load_hosts_file
from tests.e2e.support.lab import HOSTS, MANAGERS, Lab
from tests.e2e.support.security_checks import assert_no_secrets_on_disk, deployed_files


def test_omitted_host_keeps_its_tokens(lab: Lab, tmp_path: Path) -> None:
    before = lab.secrets()
    without = lab.variant(tmp_path, "  w2: {", "  # w2: {")
    for result in (without.inv("plan"), without.inv("deploy", "--yes")):
        assert (result.returncode, "does not list: w2" in " ".join(result.stderr.split())) == (1, True), result.stderr
    assert lab.secrets()["tokens"] == before["tokens"]
    assert lab.inv("plan").returncode == 0
    assert lab.secrets() == before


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


@contextmanager
def without_ssh(lab: Lab, host: str) -> Iterator[None]:
    """Drop SSH packets, as a host without power does."""
    rules = "add table inet mute; add chain inet mute in { type filter hook input priority -300; }"
    lab.run(host, f"nft '{rules}; add rule inet mute in tcp dport 22 drop'")
    try:
        yield
    finally:
        lab.run(host, "nft delete table inet mute")


def stored_versions(lab: Lab) -> dict[str, str]:
    """Return the version of the state on each host that has a copy."""
    return {host: version for host in HOSTS if (version := lab.run(host, f"head -c 16 {STATE_FILE}", check=False))}


def test_state_survives_a_deleted_cache_and_a_manager_that_missed_a_change(lab: Lab, tmp_path: Path) -> None:
    files, secrets, versions = deployed_files(lab), lab.secrets(), stored_versions(lab)
    assert tuple(versions) == MANAGERS
    assert lab.run("m1", f"stat -c '%a %U' {STATE_FILE}") == "600 root\n"
    shutil.rmtree(lab.state)
    assert lab.inv("plan").returncode == 0
    assert ((lab.state / "verified.json").exists(), (lab.state / "secrets.json").exists()) == (True, False)
    assert "nothing changed" in lab.inv_ok("deploy", "--hosts", "all", "--yes")
    assert (lab.secrets(), stored_versions(lab)) == (secrets, versions)

    (tmp_path / "value").write_text("set while m1 was down")
    first, second = ({"NEXUS_STATE": str(tmp_path / name)} for name in ("first", "second"))
    with without_ssh(lab, "m1"):
        lab.inv_ok("secrets.set", "MISSED", "--file", str(tmp_path / "value"), env=first)
    assert stored_versions(lab)["m1"] == versions["m1"]
    with without_ssh(lab, "m3"):
        assert "MISSED" in lab.inv_ok("secrets.list", env=second)
    assert "set the secret MISSED" in lab.inv_ok("audit", "--json", env=second)
    assert "nothing changed" in lab.inv_ok("deploy", "--yes", env=second)
    assert len(set(stored_versions(lab).values())) == 1
    lab.inv_ok("secrets.unset", "MISSED")
    assert deployed_files(lab) == files


def test_state_of_a_rotation_reaches_other_operators(lab: Lab, tmp_path: Path) -> None:
    before = lab.secrets()
    lab.inv_ok("secrets.rotate", "tokens", "--yes", env={"NEXUS_STATE": str(tmp_path / "state")})
    assert lab.inv("plan").returncode == 0
    assert lab.secrets()["management"] != before["management"]
    assert json.loads((tmp_path / "state/lab/secrets.json").read_text()) == lab.secrets()


def test_state_serves_a_project_without_hosts_yml(lab: Lab, tmp_path: Path) -> None:
    """It has an SSH key, and the host key of only one of the managers that it lists. The other is down."""
    cluster = load_hosts_file(str(lab.inventory), {}, tmp_path)[0]
    m1, m2 = cluster.host("m1"), cluster.host("m2")
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh/config").write_text(f'IdentityFile "{m2.key}"\nUserKnownHostsFile {tmp_path}/.ssh/known_hosts\n')
    addresses = [f"{host.user}@{host.ssh}:{host.port or 22}" for host in (m1, m2)]
    (tmp_path / "services.yml").write_text(f"app: shop\ncluster: {json.dumps(addresses)}\nservices: {{}}\n")
    project, home = Lab(tmp_path / "hosts.yml"), {"HOME": str(tmp_path)}
    assert "inv trust" in project.inv("status", env=home).stderr
    key = lab.run("m2", "ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub").split()[1]
    project.inv_ok("trust", "--hosts", f"{m2.ssh}:{m2.port or 22}", "--fingerprint", key, "--yes", env=home)
    assert json.loads(project.inv("status", "--json", env=home).stdout)["healthy"]
    with without_ssh(lab, "m1"):
        assert "reached" in project.inv_ok("host.exec", "w2", "--", "echo", "reached", env=home)
    assert_no_secrets_on_disk(tmp_path, lab.secrets())
