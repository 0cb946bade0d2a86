"""The procedure in docs/runbook/break-in.md locks out an attacker who had root on a worker."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from fabfile.chaos.runner.load import LoadGenerator
from tests.e2e.support.cluster_state import HELLO, consul_request, fingerprint, mesh_peers
from tests.e2e.support.lab import HOSTS, Lab, eventually, wipe

_CA = "/etc/consul.d/tls/ca.pem"


@pytest.fixture
def with_third_worker(services_lab: Lab) -> Iterator[Lab]:
    """The cluster with the spare host as w3. The test removes it."""
    services_lab.inv_ok("add-worker", "127.0.7.7", "--yes", "--fingerprint", fingerprint(services_lab, "spare"))
    yield services_lab
    services_lab.run("spare", "systemctl kill --signal=CONT consul 'nexus-*'; systemctl start ssh", check=False)
    wipe(services_lab, ("spare",))


def members(lab: Lab) -> dict[str, str]:
    """Return the gossip status of each member, as m1 sees it."""
    return {fields[0]: fields[2] for fields in map(str.split, lab.run("m1", "consul members").splitlines()[1:])}


def test_break_in_procedure_revokes_a_workers_credentials(with_third_worker: Lab) -> None:
    lab = with_third_worker
    stolen = lab.secrets()
    stolen_ca = lab.run("spare", f"cat {_CA}").strip()
    tokens = [token["secret"] for name, token in stolen["tokens"].items() if name.endswith("/w3")]

    def token_statuses() -> set[int]:
        return {consul_request(lab, "m1", token, ("GET", "acl/token/self", ""))[0] for token in tokens}

    assert token_statuses() == {200}
    assert stolen["gossip"] in lab.consul("m1", "keyring -list")
    assert stolen_ca in lab.run("m1", f"cat {_CA}")
    assert stolen["mesh"]["w3"]["public_key"] in mesh_peers(lab, "m1")

    with LoadGenerator(HELLO, rate=10) as load:
        lab.run("spare", "systemctl stop ssh.socket ssh; systemctl kill --signal=STOP consul 'nexus-*'", check=False)
        eventually(lambda: members(lab)["w3"] == "failed")
        lab.inv_ok("host.remove", "w3", "--dead", "--yes")
        for kind in ("tokens", "gossip", "certs"):
            lab.inv_ok("secrets.rotate", kind, "--yes", timeout=600)
        lab.deploy()
        lab.wait_healthy()
    assert load.failed() == []

    assert token_statuses() == {403}
    assert stolen["gossip"] not in lab.consul("m1", "keyring -list")
    assert not [host for host in HOSTS if stolen_ca in lab.run(host, f"cat {_CA}")]
    assert not [host for host in HOSTS if stolen["mesh"]["w3"]["public_key"] in mesh_peers(lab, host)]
    lab.inv_ok("doctor")

    lab.run("spare", "systemctl kill --signal=CONT consul 'nexus-*'", check=False)
    join = f"CONSUL_HTTP_TOKEN=$(cat) consul join {lab.mesh_address('m1')} 2>&1"
    assert "Failed to join" in lab.run("spare", join, check=False, stdin=stolen["tokens"]["agent/w3"]["secret"])
    assert members(lab) == dict.fromkeys(HOSTS, "alive")
