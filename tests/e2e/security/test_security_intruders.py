"""Access from a machine outside the inventory: which ports are open, and what is required to join the cluster."""

from __future__ import annotations

import json
import re
import secrets
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from fabfile.session.workspace.vault.pki import create_authority, issue_certificate
from nexus_agents.protocol import keys
from tests.e2e.support.lab import HOSTS, MANAGERS, Lab, eventually
from tests.e2e.support.security_checks import (
    ADDRESS,
    CONSUL_PORTS,
    OPERATOR,
    OTHER_PORTS,
    is_ssh_reachable,
    routes_to_mesh_addresses,
    scan,
    scan_from_outside,
    with_admin_from,
)


def test_outsider_reaches_only_ssh_and_the_balancer_ports(lab: Lab) -> None:
    lab.run("w1", "systemd-run --quiet --unit=forgotten python3 -m http.server 9999")  # an unintended listener
    try:
        lab.eventually("w1", "ss -Hltn 'sport = :9999' | grep .")
        open_ports = scan_from_outside(lab, (22, 80, 443, *CONSUL_PORTS, *OTHER_PORTS))
    finally:
        lab.run("w1", "systemctl stop forgotten")
    assert open_ports - {("lb1", 443)} == {*((h, 22) for h in HOSTS), ("lb1", 80)}


def test_member_reaches_only_the_gossip_and_rpc_ports(lab: Lab) -> None:
    """In the mesh, port 8301 is open on every host and 8300 on managers. The HTTP API is not reachable on any host."""
    others = tuple(h for h in HOSTS if h != "w1")
    open_ports = scan(lab, "w1", (*CONSUL_PORTS, 9999), others, mesh=True)
    assert open_ports == {*((h, 8301) for h in others), *((m, 8300) for m in MANAGERS)}


# --- Joining the cluster -------------------------------------------------------------------------------------------


class Intruder:
    """An attacker's Consul agent on the spare host."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.name = f"intruder-{secrets.token_hex(3)}"  # unique, because members remember departed names for a while

    def start(self, **settings: Any) -> None:
        config = {
            "node_name": self.name,
            "datacenter": "lab",
            "data_dir": "/root/intruder/data",
            "bind_addr": ADDRESS["spare"],
            "retry_join": [self.lab.mesh_address("m1")],
            "retry_interval": "1s",
            "performance": {"rpc_hold_timeout": "1s", "leave_drain_time": "0s"},
            **settings,
        }
        self.lab.run(
            "spare",
            "systemctl reset-failed intruder 2>/dev/null; rm -rf /root/intruder; umask 077; mkdir -p /root/intruder; "
            "cat >/root/intruder/c.json; "
            "systemd-run --quiet --unit=intruder /root/consul agent -config-file=/root/intruder/c.json",
            stdin=json.dumps(config),
        )
        self.lab.eventually("spare", "/root/consul members -http-addr=127.0.0.1:8500 2>/dev/null | grep -q intruder")

    def stop(self) -> None:
        self.lab.run("spare", "systemctl stop intruder", check=False)

    def joins(self, within: float) -> bool:
        """Return whether m1 lists the agent as alive within `within` seconds."""
        deadline = time.monotonic() + within
        while time.monotonic() < deadline:
            if re.search(rf"^{self.name} .*alive", self.lab.consul("m1", "members"), re.MULTILINE):
                return True
            time.sleep(0.3)
        return False


@pytest.fixture(scope="module")
def intruder_binary(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    binary = tmp_path_factory.mktemp("intruder") / "consul"
    subprocess.run(["docker", "cp", "nexus-lab-m1:/usr/local/bin/consul", binary], check=True, capture_output=True)
    subprocess.run(["docker", "cp", binary, "nexus-lab-spare:/root/consul"], check=True, capture_output=True)
    yield
    lab.run("spare", "rm -f /root/consul")


@pytest.fixture
def intruder(lab: Lab, intruder_binary: None) -> Iterator[Intruder]:
    agent = Intruder(lab)
    with routes_to_mesh_addresses(lab):
        yield agent
        agent.stop()
    lab.run("spare", "rm -rf /root/intruder /root/*.pem")
    if agent.name in lab.consul("m1", "members"):
        lab.consul("m1", f"force-leave -prune {agent.name}", check=False)


@contextmanager
def firewall_opened(lab: Lab, *hosts: str) -> Iterator[None]:
    """Allow the spare host through the firewall, so that the next layer of defense is tested."""
    rule = f"inet nexus input ip saddr {ADDRESS['spare']} accept"
    handles = {h: re.findall(r"# handle (\d+)", lab.run(h, f"nft --echo --handle insert rule {rule}"))[-1] for h in hosts}
    try:
        yield
    finally:
        for host, handle in handles.items():
            lab.run(host, f"nft delete rule inet nexus input handle {handle}")


WRONG_KEY = "Tk9UIFRIRSBLRVksIEpVU1QgMzIgQllURVMgTE9ORyE="


def test_agent_cannot_join_without_the_gossip_key(lab: Lab, intruder: Intruder) -> None:
    """A missing or wrong key is rejected even if the firewall is open."""
    for settings in ({}, {"encrypt": WRONG_KEY}):
        intruder.start(**settings)
        with firewall_opened(lab, "m1"):
            since = lab.run("m1", "date +%s").strip()
            assert scan(lab, "spare", (8301,), ("m1",), mesh=True)  # the firewall no longer blocks it
            assert not intruder.joins(within=4)
            lab.eventually("m1", f"journalctl -u consul -o cat --since @{since} | grep {ADDRESS['spare']} | grep crypt")
        intruder.stop()


def assert_rpcs_fail(lab: Lab, log: Callable[[], str], pattern: str) -> None:
    """Assert that the intruder's RPCs fail, and repeat them until `log` matches `pattern`.

    The log has the reason only once an RPC has gone to m1. The three calls run in parallel because each waits for a timeout.
    """
    calls = "catalog nodes", f"kv get {keys.PRIMARY_LOCK}", f"kv put {keys.PRIMARY_LOCK} me"
    command = "unset CONSUL_HTTP_ADDR; "
    command += "".join(f"(/root/consul {args} >/dev/null 2>&1; echo code $?) & " for args in calls) + "wait"
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        assert lab.run("spare", command).split("\n") == ["code 1"] * len(calls) + [""]
        if re.search(pattern, log()):
            return
    raise AssertionError(log()[-2000:])


def test_gossip_key_without_a_certificate_allows_no_rpc(lab: Lab, intruder: Intruder) -> None:
    """The agent can join the gossip pool, but the servers reject all of its RPCs."""
    with firewall_opened(lab, *MANAGERS):
        intruder.start(encrypt=lab.secrets()["gossip"])
        assert intruder.joins(within=60)
        pattern = rf"RPC.*server={re.escape(lab.mesh_address('m1'))}:8300.*error"
        assert_rpcs_fail(lab, lambda: lab.run("spare", "journalctl -u intruder -o cat"), pattern)


def test_certificate_from_another_ca_allows_no_rpc(lab: Lab, intruder: Intruder) -> None:
    """The certificate has the right names, but the servers reject it in the TLS handshake."""
    pair = issue_certificate(create_authority("lab"), ["server.lab.consul", "intruder", "m1"])
    files = {"cert_file": pair.cert, "key_file": pair.key, "ca_file": lab.secrets()["trusted"][0]}
    with firewall_opened(lab, *MANAGERS):
        for name, text in files.items():
            lab.run("spare", f"umask 077; cat >/root/{name}.pem", stdin=text)
        intruder.start(
            encrypt=lab.secrets()["gossip"],
            verify_outgoing=True,
            **{name: f"/root/{name}.pem" for name in files},
        )
        assert intruder.joins(within=60)
        since = lab.run("m1", "date +%s").strip()
        read_log = f"journalctl -u consul -o cat --since @{since} | grep {ADDRESS['spare']}"
        pattern = "certificate signed by unknown authority|unknown certificate|bad certificate"
        assert_rpcs_fail(lab, lambda: lab.run("m1", read_log, check=False), pattern)


# --- Rules that lock the operator out -------------------------------------------------------------------------------

_WRAPPER = """#!/bin/sh
/usr/sbin/nft.real "$@" || exit
[ "$*" != "-f /etc/nexus/firewall.nft" ] || /usr/sbin/nft.real insert rule inet nexus input tcp dport 22 ct state new drop
"""
_RULES = "nft list table inet nexus; sha256sum /etc/nexus/firewall.nft"


def test_rules_that_lock_the_operator_out_are_reverted(lab: Lab, tmp_path: Path) -> None:
    """The deploy fails and the host reverts the rules. Other hosts are not affected, and the next deploy succeeds."""
    changed = with_admin_from(lab, tmp_path, OPERATOR)
    before = lab.run("w1", _RULES)
    lab.run("w1", "mv /usr/sbin/nft /usr/sbin/nft.real; cat >/usr/sbin/nft; chmod 0755 /usr/sbin/nft", stdin=_WRAPPER)
    try:
        with ThreadPoolExecutor(2) as pool:
            deploy = pool.submit(changed.inv, "deploy", "--hosts", "w1", "--yes")
            lab.eventually("w1", "nft.real list table inet nexus | grep -q 'tcp dport 22 ct state new drop'")
            assert not deploy.done()
            # An intruder of the earlier tests may have reported a host as failed, until that host refutes it.
            eventually(lambda: lab.run("m1", "consul members").count("alive") == len(HOSTS))
            assert not is_ssh_reachable("w1")
            result = deploy.result()
        assert result.returncode == 1, result.stderr
        assert "block new SSH connections" in result.stderr
        eventually(lambda: is_ssh_reachable("w1"), 120)
        eventually(lambda: lab.run("w1", _RULES) == before, describe=lambda: lab.run("w1", _RULES))
    finally:
        lab.run("w1", "mv /usr/sbin/nft.real /usr/sbin/nft")
    assert lab.run("m1", "consul members").count("alive") == len(HOSTS)
    assert changed.inv("plan", "--hosts", "w1").returncode == 2
    changed.inv_ok("deploy", "--hosts", "w1", "--yes")
    assert "admin4" in lab.run("w1", "nft list table inet nexus")
    lab.eventually("w1", "! systemctl is-active nexus-firewall-undo.timer")
