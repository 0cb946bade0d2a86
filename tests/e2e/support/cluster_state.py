"""Read the state of the lab's cluster from systemd and Consul."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable, Collection, Iterable

from fabfile.chaos.runner.load import LoadTarget
from fabfile.config.model.network import BRIDGE_DEVICE, LAB_RANGE, MESH_DEVICE
from fabfile.health.history import from_first_election, parse_actions
from fabfile.lab.compose import SPARE
from nexus_agents.protocol import keys, naming
from nexus_agents.protocol.codec import decode
from nexus_agents.protocol.leadership import PrimaryLock
from tests.e2e.support.lab import HOSTS, MANAGERS, Lab, eventually
from tests.support.kv_views import logged_event
from tests.support.primary_history import check_history

WORKERS = ("m1", "w1", "w2")
HELLO = LoadTarget("127.0.7.6", "hello.lab.test")
PIDS = "for u in hello boxed; do systemctl show -P MainPID nexus-svc-$u.'*service'; done"


def is_settled(lab: Lab) -> bool:
    """Return True if every service is at its desired state."""
    return lab.inv("service.list").returncode == 0


def running_pids(lab: Lab, service: str) -> dict[str, str]:
    """Return the main PID by worker, for a service with at most one instance on each."""
    return {host: pid for (host, _), pid in running_instances(lab, service).items()}


def running_instances(lab: Lab, service: str, hosts: Iterable[str] = WORKERS) -> dict[tuple[str, str], str]:
    """Return the main PID of each running instance by (host, unit), as systemd reports it. Stopped workers are skipped."""
    patterns = shlex.join((naming.unit_name(service), naming.unit_name(f"{service}.[0-9]*")))
    pids = {}
    for host in hosts:
        for block in lab.run(host, f"systemctl show -p Id -p MainPID {patterns}", check=False).split("\n\n"):
            unit = dict(re.findall(r"^(\w+)=(.*)$", block, re.M))
            if unit.get("MainPID", "0") != "0":
                pids[host, unit["Id"]] = unit["MainPID"]
    return pids


def primary(lab: Lab, but: str = "") -> tuple[str, int]:
    """Return the host and epoch in the primary lock, or ("", 0) if it is not held.

    `but` names a manager to skip, because a partitioned manager has a stale copy of the lock.
    """
    for host in (m for m in MANAGERS if m != but):
        output = lab.consul(host, f"kv get -stale -detailed {keys.PRIMARY_LOCK}", check=False)
        if re.search(r"^Session\s+[0-9a-f-]{36}$", output, re.M):
            lock = decode(PrimaryLock, re.search(r"^Value\s+(\{.*\})$", output, re.M)[1])  # type: ignore[index]
            return lock.host, lock.epoch
    return "", 0


def other_primary(lab: Lab, than: str) -> Callable[[], bool]:
    """Return a condition that holds once a manager other than `than` is the primary."""
    return lambda: primary(lab, but=than)[0] not in ("", than)


def history_violations(lab: Lab) -> tuple[str, ...]:
    """Return the violations of "one acting primary" in the event log."""
    lines = lab.inv_ok("events", "--json", "--lines", "0").splitlines()
    events = [logged_event(json.loads(line)["order"], line) for line in lines if line.startswith("{")]
    assert len(events) > 3
    return check_history(from_first_election(parse_actions(events)))


def processes(lab: Lab) -> set[tuple[str, str]]:
    """Return (host, PID) of the instances on the hosts that have only the worker role."""
    return {(host, pid) for host in ("w1", "w2") for pid in lab.run(host, PIDS).split() if pid != "0"}


def voters(lab: Lab, host: str = "m1") -> set[str]:
    """Return the names of the Raft voters, as reported by `host`."""
    rows = lab.consul(host, "operator raft list-peers").splitlines()[1:]
    return {row.split()[0] for row in rows if row.split()[4] == "true"}


def fingerprint(lab: Lab, host: str) -> str:
    return lab.run(host, "ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub").split()[1]


def member_address(lab: Lab, name: str) -> str:
    """Return the address of a live Consul member."""
    rows = [line.split() for line in lab.run("m1", "consul members").splitlines()]
    return next(row[1].partition(":")[0] for row in rows if row[0] == name and row[2] == "alive")


def member_node(lab: Lab, name: str) -> str:
    """Return the only lab node that has the address of a live Consul member. A replacement takes over the address."""
    command = f"ip -o address show to {member_address(lab, name)}"
    [node] = (node for node in (*HOSTS, SPARE) if lab.run(node, command))
    return node


def mesh_peers(lab: Lab, node: str) -> set[str]:
    """Return the public keys that the node's WireGuard interface accepts."""
    return set(lab.run(node, f"wg show {MESH_DEVICE} peers").split())


def mesh_key(lab: Lab, node: str) -> str:
    """Return the public key that the node's WireGuard interface uses."""
    return lab.run(node, f"wg show {MESH_DEVICE} public-key").strip()


def members(lab: Lab) -> set[str]:
    """Return the names of Consul's members, alive or not."""
    return {line.split()[0] for line in lab.run("m1", "consul members").splitlines()[1:]}


def assert_members(lab: Lab, hosts: Collection[str]) -> None:
    """Wait until exactly these hosts are members of Consul, and assert that they have no other mesh peers."""
    eventually(lambda: members(lab) == set(hosts), describe=lambda: members(lab))
    public_keys = {host: mesh_key(lab, host) for host in hosts}
    for host, own in public_keys.items():
        assert mesh_peers(lab, host) == set(public_keys.values()) - {own}, host


def network_leftovers(lab: Lab, node: str) -> list[str]:
    """Return the node's interfaces, namespaces and routes that belong to the cluster network."""
    names = lab.run(node, "ls /sys/class/net; ip netns list").split()
    managed = [name for name in names if name.startswith((BRIDGE_DEVICE, MESH_DEVICE, "vethnx", "nexus-"))]
    return [*managed, *lab.run(node, f"ip route show root {LAB_RANGE}").splitlines()]


def consul_request(lab: Lab, host: str, token: str, action: tuple[str, str, str]) -> tuple[int, str]:
    """Send a (method, path, body) request to the host's Consul API socket. Return the status code and the body.

    The token is passed through stdin and a 0600 file, so that it never appears in a command line.
    """
    method, path, body = action
    output = lab.run(
        host,
        "umask 077; h=$(mktemp); cat >$h; curl -s -m 10 -o - -w '\\n%{http_code}' -H @$h -X "
        + method
        + (f" --data-binary {shlex.quote(body)}" if body else "")
        + " --unix-socket /run/consul/http.sock "
        + shlex.quote(f"http://localhost/v1/{path}")
        + "; rm $h",
        stdin=f"X-Consul-Token: {token}\n" if token else "",
    )
    response, _, code = output.rpartition("\n")
    return int(code), response.strip()


def manager_request(lab: Lab, method: str, path: str, body: str = "") -> str:
    """Send a request to Consul on m1 with the management token, and return the body. The status must be 200."""
    code, response = consul_request(lab, "m1", lab.secrets()["management"], (method, path, body))
    assert code == 200, (path, code, response)
    return response
