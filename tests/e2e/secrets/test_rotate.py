"""Rotation of the gossip key and certificates, export to a second operator, and the `ui` tunnel."""

from __future__ import annotations

import json
import os
import signal
import urllib.request
from pathlib import Path

import pytest

from tests.e2e.support.lab import HOSTS, Lab, consul_pids, eventually

_PRINT_CERTIFICATE_DIGEST = """
import hashlib, socket, ssl, sys
context = ssl.create_default_context()
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
try:
    link = socket.create_connection((sys.argv[1], 8300), 2)
    link.sendall(b"\\x03")  # selects TLS in Consul's RPC protocol
    print(hashlib.sha256(context.wrap_socket(link).getpeercert(True)).hexdigest())
except OSError:
    pass
"""


def served_certificate(lab: Lab) -> tuple[str, str]:
    """Return Consul's PID on m1 and the SHA-256 of the certificate that it serves, or "" if it does not respond."""
    pid = lab.run("m1", "systemctl show -p MainPID --value consul").strip()
    return pid, lab.run("m1", f"python3 - {lab.mesh_address('m1')}", stdin=_PRINT_CERTIFICATE_DIGEST).strip()


def consul_start_counts(lab: Lab) -> dict[str, int]:
    """Return how many times systemd has started Consul on each host."""
    return {h: int(lab.run(h, "journalctl -u consul -o cat | grep -c '^Started consul.service'")) for h in HOSTS}


def test_gossip_rotation_restarts_no_consul_agent(restored_lab: Lab) -> None:
    """Afterwards, every agent has only the new key and all six are alive."""
    old, before = restored_lab.secrets()["gossip"], consul_pids(restored_lab)
    restored_lab.inv_ok("secrets.rotate", "gossip", "--yes")
    new = restored_lab.secrets()["gossip"]
    assert new != old
    assert consul_pids(restored_lab) == before
    for host in HOSTS:  # from disk: `consul keyring -list` queries by gossip and fails when a packet is lost
        assert json.loads(restored_lab.run(host, "cat /var/lib/consul/serf/local.keyring")) == [new], host
    eventually(lambda: restored_lab.inv_ok("consul", "--", "members").count("alive") == 6)
    restored_lab.run("w1", "systemctl restart consul")
    restored_lab.eventually("m1", "consul members | grep '^w1 .*alive'")


def test_certificate_rotation_leaves_only_the_new_ca(restored_lab: Lab) -> None:
    """The rotation takes three passes and one restart per host, and never loses the quorum."""
    before = restored_lab.run("w1", "cat /etc/consul.d/tls/ca.pem")
    started, first = consul_start_counts(restored_lab), served_certificate(restored_lab)
    assert first[1]
    samples = set()
    process = restored_lab.start_inv("secrets.rotate", "certs", "--yes")
    samples_without_quorum = 0
    while process.poll() is None:
        states = [restored_lab.run(m, "systemctl is-active consul", check=False).strip() for m in ("m1", "m2", "m3")]
        up = states.count("active")
        samples_without_quorum += up < 2
        samples.add(served_certificate(restored_lab))
    assert process.returncode == 0
    assert samples_without_quorum == 0
    assert {digest for pid, digest in samples if pid == first[0]} - {
        first[1],
        "",
    }  # a reload was enough to serve the new one
    assert consul_start_counts(restored_lab) == {host: times + 1 for host, times in started.items()}
    for host in HOSTS:
        bundle = restored_lab.run(host, "cat /etc/consul.d/tls/ca.pem")
        assert bundle.count("BEGIN CERTIFICATE") == 1
        assert bundle != before
        restored_lab.run(host, "openssl verify -CAfile /etc/consul.d/tls/ca.pem /etc/consul.d/tls/cert.pem")
    restored_lab.wait_healthy()


def test_second_operator_can_plan_after_importing_secrets(restored_lab: Lab, tmp_path: Path) -> None:
    """The import requires the export's passphrase."""
    (tmp_path / "pass").write_text("correct horse battery\n")
    (tmp_path / "wrong").write_text("wrong horse battery\n")
    file = tmp_path / "lab.age"
    restored_lab.inv_ok("secrets.export", str(file), "--passphrase-file", str(tmp_path / "pass"))
    assert oct(file.stat().st_mode & 0o777) == "0o600"
    other_env = {"NEXUS_STATE": str(tmp_path / "state")}
    assert restored_lab.inv("plan", env=other_env).returncode == 1
    result = restored_lab.inv("secrets.import", str(file), "--passphrase-file", str(tmp_path / "wrong"), env=other_env)
    assert result.returncode == 1
    assert "cannot be decrypted" in result.stderr
    restored_lab.inv_ok("secrets.import", str(file), "--passphrase-file", str(tmp_path / "pass"), env=other_env)
    assert restored_lab.inv("plan", env=other_env).returncode == 0


def test_ui_forwards_consuls_api_to_a_local_port(restored_lab: Lab) -> None:
    """The port is closed when `inv ui` exits."""

    def leader() -> str:
        try:
            with urllib.request.urlopen("http://127.0.0.1:18500/v1/status/leader", timeout=5) as reply:
                return str(reply.read().decode())
        except OSError as error:
            return repr(error)

    process = restored_lab.start_inv("ui", "--port", "18500")
    try:
        eventually(lambda: ":8300" in leader(), describe=leader)
    finally:
        os.killpg(process.pid, signal.SIGINT)
        process.wait(timeout=60)
    with pytest.raises(OSError, match="refused"):
        urllib.request.urlopen("http://127.0.0.1:18500/v1/status/leader", timeout=5)
