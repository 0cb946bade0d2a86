"""The procedure in docs/runbook/break-in.md locks out an attacker who had root on a worker, and fails no request."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

import pytest

from fabfile.chaos.runner.load import LoadGenerator
from tests.e2e.support.cluster_state import HELLO, consul_request, mesh_peers
from tests.e2e.support.lab import HOSTS, MANAGERS, Lab, consul_pids, eventually, service_lines
from tests.e2e.support.workloads import is_serving

REMAINING = [host for host in HOSTS if host != "w2"]
_CA = "/etc/consul.d/tls/ca.pem"
_HELLO = {
    "command": ["sh", "-c", "cd /tmp && echo hello >index.html && exec busybox httpd -f -p 8080"],
    "port": 8080,
    "domain": HELLO.domain,
    "labels": {"host": "w1"},
}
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


@dataclass
class CertificateRotation:
    """What was sampled while the certificates were rotated."""

    consul_restarts: dict[str, int]
    fewest_servers: int
    certificates_before_restart: set[str]  # the digests of those that m1 served


@dataclass
class BreakIn:
    """What the attacker took from w2, and what was observed during the procedure."""

    lab: Lab
    stolen: dict[str, Any]
    stolen_ca: str
    restarted_by_gossip_rotation: list[str]
    certificates: CertificateRotation
    failed_requests: list[Any]


def served_certificate(lab: Lab) -> tuple[str, str]:
    """Return Consul's PID on m1 and the SHA-256 of the certificate that it serves, or "" if it does not respond."""
    pid = lab.run("m1", "systemctl show -p MainPID --value consul").strip()
    return pid, lab.run("m1", f"python3 - {lab.mesh_address('m1')}", stdin=_PRINT_CERTIFICATE_DIGEST).strip()


def consul_start_counts(lab: Lab) -> dict[str, int]:
    """Return how many times systemd has started Consul on each host."""
    return {h: int(lab.run(h, "journalctl -u consul -o cat | grep -c '^Started consul.service'")) for h in REMAINING}


def members(lab: Lab) -> dict[str, str]:
    """Return the gossip status of each member, as m1 sees it."""
    return {fields[0]: fields[2] for fields in map(str.split, lab.run("m1", "consul members").splitlines()[1:])}


def token_statuses(lab: Lab, secrets: dict[str, Any]) -> set[int]:
    """Return the HTTP statuses with which Consul answers the tokens that w2 has in `secrets`."""
    tokens = [token["secret"] for name, token in secrets["tokens"].items() if name.endswith("/w2")]
    return {consul_request(lab, "m1", token, ("GET", "acl/token/self", ""))[0] for token in tokens}


def rotate_gossip_key(lab: Lab) -> list[str]:
    """Rotate the key, and return the hosts whose Consul was restarted."""
    before = consul_pids(lab)
    lab.inv_ok("secrets.rotate", "gossip", "--yes")
    return [host for host, pid in consul_pids(lab).items() if pid != before[host]]


def rotate_certificates(lab: Lab) -> CertificateRotation:
    starts, (first_pid, first_digest) = consul_start_counts(lab), served_certificate(lab)
    assert first_digest
    served, servers = {(first_pid, first_digest)}, []
    with lab.start_inv("secrets.rotate", "certs", "--yes") as process:
        while process.poll() is None:
            servers.append([lab.run(m, "systemctl is-active consul", check=False) for m in MANAGERS].count("active\n"))
            served.add(served_certificate(lab))
    assert process.returncode == 0
    return CertificateRotation(
        consul_restarts={host: count - starts[host] for host, count in consul_start_counts(lab).items()},
        fewest_servers=min(servers),
        certificates_before_restart={digest for pid, digest in served if pid == first_pid and digest},
    )


@pytest.fixture(scope="module")
def break_in(fresh_lab: Lab) -> BreakIn:
    """Follow the runbook for w2, under load."""
    lab = fresh_lab
    lab.inventory.with_name("services.yml").write_text("services:\n" + service_lines({"hello": _HELLO}))
    lab.deploy()
    eventually(lambda: is_serving(HELLO))
    stolen, stolen_ca = lab.secrets(), lab.run("w2", f"cat {_CA}").strip()
    assert token_statuses(lab, stolen) == {200}
    assert stolen["gossip"] in lab.consul("m1", "keyring -list")
    assert stolen_ca in lab.run("m1", f"cat {_CA}")
    assert stolen["mesh"]["w2"]["public_key"] in mesh_peers(lab, "m1")

    with LoadGenerator(HELLO, rate=10) as load:
        lab.run("w2", "systemctl stop ssh.socket ssh; systemctl kill --signal=STOP consul 'nexus-*'", check=False)
        eventually(lambda: members(lab)["w2"] == "failed")
        lab.inv_ok("host.remove", "w2", "--dead", "--yes")
        lab.inv_ok("secrets.rotate", "tokens", "--yes", timeout=600)
        restarted = rotate_gossip_key(lab)
        certificates = rotate_certificates(lab)
        lab.deploy()
        lab.wait_healthy()
    return BreakIn(lab, stolen, stolen_ca, restarted, certificates, load.failed())


def test_gossip_rotation_restarts_no_consul_agent(break_in: BreakIn) -> None:
    """Afterwards, every agent has only the new key."""
    new = break_in.lab.secrets()["gossip"]
    assert new != break_in.stolen["gossip"]
    assert break_in.restarted_by_gossip_rotation == []
    for host in REMAINING:  # from disk: `consul keyring -list` queries by gossip and fails when a packet is lost
        assert json.loads(break_in.lab.run(host, "cat /var/lib/consul/serf/local.keyring")) == [new], host


def test_certificate_rotation_leaves_only_the_new_ca(break_in: BreakIn) -> None:
    """The rotation takes three passes and one restart per host, and never loses the quorum."""
    lab, rotation = break_in.lab, break_in.certificates
    assert rotation.fewest_servers >= 2
    assert len(rotation.certificates_before_restart) > 1  # a reload was enough to serve the new one
    assert rotation.consul_restarts == dict.fromkeys(REMAINING, 1)
    for host in REMAINING:
        bundle = lab.run(host, f"cat {_CA}")
        assert bundle.count("BEGIN CERTIFICATE") == 1
        assert break_in.stolen_ca not in bundle
        lab.run(host, f"openssl verify -CAfile {_CA} /etc/consul.d/tls/cert.pem")


def test_break_in_procedure_revokes_a_workers_credentials(break_in: BreakIn) -> None:
    lab, stolen = break_in.lab, break_in.stolen
    assert break_in.failed_requests == []
    assert token_statuses(lab, stolen) == {403}
    assert not [host for host in REMAINING if stolen["mesh"]["w2"]["public_key"] in mesh_peers(lab, host)]
    lab.inv_ok("doctor")

    lab.run("w2", "systemctl kill --signal=CONT consul 'nexus-*'", check=False)
    join = f"CONSUL_HTTP_TOKEN=$(cat) consul join {lab.mesh_address('m1')} 2>&1"
    assert "Failed to join" in lab.run("w2", join, check=False, stdin=stolen["tokens"]["agent/w2"]["secret"])
    assert members(lab) == dict.fromkeys(REMAINING, "alive")
