"""Restore a volume away from a host that is hung, partitioned or dead. The tests build on each other."""

from __future__ import annotations

import json

import pytest

from nexus_agents.protocol import keys
from tests.e2e.support.backups import write_project
from tests.e2e.support.cluster_state import fingerprint
from tests.e2e.support.drills import power_off
from tests.e2e.support.lab import Lab, eventually, service_host
from tests.e2e.support.volumes import volumes

LOG = "/var/lib/nexus-volumes/notes/log"
IS_STOPPED = "[ $(systemctl show -P MainPID nexus-svc-store) = 0 ]"
SERVER = """
import socketserver
class Append(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            with open("/srv/notes/log", "ab") as log:
                log.write(line)
            self.wfile.write(line)
socketserver.ThreadingTCPServer(("", 7000), Append).serve_forever()
"""
# Arguments: ADDRESS TEXT COUNT. It never reconnects.
CLIENT = """
import socket, sys, time
connection = socket.create_connection((sys.argv[1], 7000))
for _ in range(int(sys.argv[3])):
    connection.sendall(sys.argv[2].encode() + b"\\n")
    assert connection.recv(100)
    time.sleep(0.1)
"""
STORE = {
    "command": ["python3", "/etc/lab/server.py"],
    "files": ["server.py:/etc/lab/server.py"],
    "port": 7000,
    "stop_timeout": "2s",
    "volumes": [{"source": "notes", "target": "/srv/notes", "backup": {"every": "1d", "keep": "7d", "live": True}}],
}


def client(lab: Lab, node: str, text: str, count: int = 1) -> str:
    """Install the client on the node, and return its command."""
    lab.run(node, "cat >/root/client.py", stdin=CLIENT)
    address = json.loads(lab.consul("m1", f"kv get {keys.NETWORK_TABLE}"))["services"]["store"]["address"]
    return f"python3 /root/client.py {address} {text} {count}"


def notes(lab: Lab, node: str) -> set[str]:
    return set(lab.run(node, f"cat {LOG}").split())


def workers(lab: Lab) -> tuple[str, str]:
    """Return the volume's host and the other worker."""
    return ("w1", "w2") if service_host(lab, "store") == "w1" else ("w2", "w1")


def drop(lab: Lab, node: str, rule: str) -> None:
    lab.run(node, "nft -f -", stdin=f"table inet cut {{ chain i {{ type filter hook input priority -200; {rule}; }}; }}\n")


def await_member(lab: Lab, host: str, state: str) -> None:
    lab.eventually("m1", f"consul members | grep '^{host} .* {state} '")


@pytest.fixture(scope="module")
def cluster(fresh_lab: Lab) -> Lab:
    lab, roles = fresh_lab, {"m1": ["manager"], "w1": ["worker"], "w2": ["worker"]}
    lab.inventory.with_name("server.py").write_text(SERVER)
    write_project(lab, roles=roles, backups={"nearby": {"host": "m1"}}, services={"store": STORE})
    lab.deploy()
    lab.eventually("w1", client(lab, "w1", "saved"))
    lab.inv_ok("volume.backup", "notes", "--yes")
    return lab


def test_a_live_host_without_ssh_or_a_worker_agent_loses_its_established_connections(cluster: Lab) -> None:
    lab, (old, new) = cluster, workers(cluster)
    for node in (old, new):
        lab.run(node, f"systemd-run --unit=client {client(lab, node, f'from-{node}', 10_000)}")
    eventually(lambda: notes(lab, old) == {"saved", "from-w1", "from-w2"})
    lab.run(old, "systemctl stop nexus-worker")
    drop(lab, old, "tcp dport 22 reject with tcp reset")
    assert f"{old} has not stopped its stale copy" in lab.inv_ok("volume.restore", "notes", "--host", new, "--yes")
    stale = lab.run(old, f"! {IS_STOPPED} && cat {LOG}")
    for node in (old, new):
        lab.eventually(node, "systemctl is-failed client")
        lab.eventually(node, client(lab, node, f"later-{node}"))
    assert notes(lab, new) == {"saved", "later-w1", "later-w2"}
    lab.run(old, "nft delete table inet cut; systemctl start nexus-worker")
    lab.eventually(old, IS_STOPPED)
    assert lab.run(old, f"cat {LOG}") == stale
    assert "leftover" in volumes(lab)["notes", old]["state"]


def test_a_partitioned_host_is_stopped_over_ssh(cluster: Lab) -> None:
    lab, (old, new) = cluster, workers(cluster)
    stale = lab.run(old, f"cat {LOG}")
    drop(lab, old, 'iifname "nexus-wg" drop')
    await_member(lab, old, "failed")
    assert "the stale copy is saved as notes.moved-" in lab.inv_ok("volume.restore", "notes", "--host", new, "--yes")
    lab.eventually(old, IS_STOPPED)
    assert lab.run(old, "cat /var/lib/nexus-volumes/notes.moved-*/log") == stale
    lab.run(old, "nft delete table inet cut")
    await_member(lab, old, "alive")
    lab.eventually(old, client(lab, old, "rejoined"))
    assert {"saved", "rejoined"} <= notes(lab, new)
    lab.run(old, f"[ ! -e {LOG} ]")


def test_remove_restores_on_another_worker(cluster: Lab) -> None:
    lab, (old, new) = cluster, workers(cluster)
    power_off(lab, old)
    await_member(lab, old, "failed")
    refused = lab.inv("host.remove", old, "--dead", "--yes")
    assert (refused.returncode, "--restore" in refused.stderr) == (1, True)
    arguments = ("host.remove", old, "--dead", "--restore", "--yes")
    lab.kill_at(f"{old} is fenced", *arguments)
    lab.inv_ok(*arguments)
    assert service_host(lab, "store") == new
    assert "saved" in notes(lab, new)


def test_replace_restores_on_the_new_machine_only_once(cluster: Lab) -> None:
    lab, host = cluster, service_host(cluster, "store")
    power_off(lab, host)
    await_member(lab, host, "failed")
    options = ("--dead", "--restore", "--yes", "--fingerprint", fingerprint(lab, "spare"))
    arguments = ("host.replace", host, "127.0.7.7", *options)
    lab.kill_at("and in service", *arguments)
    lab.inv_ok(*arguments)
    lab.eventually("spare", client(lab, "spare", "replaced"))
    assert "nothing to replace" in lab.inv(*arguments).stderr
    assert {"saved", "replaced"} <= notes(lab, "spare")
