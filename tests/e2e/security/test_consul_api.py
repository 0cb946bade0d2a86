"""Consul's API: who can use its socket, each ACL token's permissions, and the commands of docs/reference/api.md."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator

import pytest

from nexus_agents.protocol import keys
from tests.e2e.support.cluster_state import consul_request, manager_request
from tests.e2e.support.lab import MANAGERS, ROOT, Lab

# Token name -> the host that holds the token, from which the requests are sent.
TOKEN_HOSTS = {
    "none": "w1",
    "agent/w1": "w1",
    "worker/w1": "w1",
    "orchestrator/m1": "m1",
    "balancer/lb1": "lb1",
    "router/w1": "w1",
}
ACTIONS: dict[str, tuple[str, str, str]] = {
    "read the catalog": ("GET", "catalog/nodes", ""),
    "register a service": ("PUT", "agent/service/register", '{"Name": "attack", "Port": 1}'),
    "write the primary key": ("PUT", f"kv/{keys.PRIMARY_LOCK}", "me"),
    "lock the primary key": ("PUT", f"kv/{keys.PRIMARY_LOCK}?acquire=SESSION", "me"),
    "delete the primary key": ("DELETE", f"kv/{keys.PRIMARY_LOCK}", ""),
    "write w1's assignments": ("PUT", f"kv/{keys.ASSIGNMENTS}w1/x", "attack"),
    "read w1's assignments": ("GET", f"kv/{keys.ASSIGNMENTS}w1/x", ""),
    "read w2's assignments": ("GET", f"kv/{keys.ASSIGNMENTS}w2/x", ""),
    "report for w1": ("PUT", f"kv/{keys.REPORTS}w1/x", "attack"),
    "report for w2": ("PUT", f"kv/{keys.REPORTS}w2/x", "attack"),
    "write elsewhere": ("PUT", "kv/elsewhere", "attack"),
    "read the tokens": ("GET", "acl/tokens", ""),
    "create a token": ("PUT", "acl/token", '{"Policies": [{"Name": "global-management"}]}'),
    "bootstrap again": ("PUT", "acl/bootstrap", ""),
    "session on its own node": ("PUT", "session/create", '{"TTL": "10s", "NodeChecks": []}'),
    "session on another manager": ("PUT", "session/create", '{"Node": "m2", "TTL": "10s", "NodeChecks": []}'),
    "session on w2": ("PUT", "session/create", '{"Node": "w2", "TTL": "10s", "NodeChecks": []}'),
    "deregister w2": ("PUT", "catalog/deregister", '{"Node": "w2"}'),
    "control the agent": ("PUT", "agent/reload", ""),  # needs agent:write, as agent/leave does
    "read raft": ("GET", "operator/raft/configuration", ""),
    "list the keyring": ("GET", "operator/keyring", ""),
    "take a snapshot": ("GET", "snapshot", ""),
    "fire an event": ("PUT", "event/fire/attack", ""),
}
ALLOWED_ACTIONS = {
    "none": {"read the catalog"},
    "agent/w1": {"read the catalog", "control the agent"},
    "worker/w1": {"read the catalog", "read w1's assignments", "report for w1"},
    "orchestrator/m1": {
        "read the catalog",
        "register a service",
        "write the primary key",
        "lock the primary key",
        "delete the primary key",
        "write w1's assignments",
        "read w1's assignments",
        "read w2's assignments",
        "report for w1",
        "report for w2",
        "session on its own node",
        "session on another manager",
    },
    "balancer/lb1": {"read the catalog"},
    "router/w1": {"read the catalog"},
}
EMPTY = ("", "[]", "null", "false")
CURL = "curl -sS --unix-socket /run/consul/http.sock"
_IMPOSTOR = "systemd-run --quiet --collect --unit=impostor --uid=daemon python3 -u -m http.server -b 127.0.0.1 8500"


@pytest.fixture
def session_id(lab: Lab) -> Iterator[str]:
    """Create keys to read and yield a session to lock with. Both are removed afterwards."""
    for host in MANAGERS:
        lab.run(host, "systemctl stop nexus-orchestrator")  # releases the primary lock
    for host in ("w1", "w2"):
        manager_request(lab, "PUT", f"kv/{keys.ASSIGNMENTS}{host}/x", "task")
    session = json.loads(manager_request(lab, "PUT", "session/create", '{"TTL": "60s", "LockDelay": "1ms"}'))["ID"]
    yield session
    manager_request(lab, "PUT", f"session/destroy/{session}")
    # Only the keys that the tests write: the epoch and the history must stay consistent with the managers' own records.
    written = [f"{prefix}{host}/x" for prefix in (keys.ASSIGNMENTS, keys.REPORTS) for host in ("w1", "w2")]
    for key in (keys.PRIMARY_LOCK, "elsewhere", *written):
        manager_request(lab, "DELETE", f"kv/{key}")
    for host in MANAGERS:
        lab.run(host, "systemctl reset-failed nexus-orchestrator; systemctl start nexus-orchestrator")


def allowed_actions(lab: Lab, session_id: str, kind: str) -> set[str]:
    """Attempt every action with the token. Each must either succeed or be refused."""
    token = lab.secrets()["tokens"][kind]["secret"] if kind != "none" else ""
    allowed, unexpected = set(), {}
    for name, (method, path, body) in ACTIONS.items():
        code, response = consul_request(lab, TOKEN_HOSTS[kind], token, (method, path.replace("SESSION", session_id), body))
        if code == 200 and (response not in EMPTY or name == "control the agent"):
            allowed.add(name)
        elif code == 200 and method == "PUT" and name != "lock the primary key" and not response:
            allowed.add(name)  # some writes, such as a registration, return 200 with an empty body
        elif code not in (401, 403, 404, 200):
            unexpected[name] = (code, response[:80])
    if "register a service" in allowed:
        consul_request(lab, TOKEN_HOSTS[kind], token, ("PUT", "agent/service/deregister/attack", ""))
    refusals = "Permission denied", "denied by ACLs", "must run against a server", "failed to decode response"
    assert not {n: o for n, o in unexpected.items() if not any(r in o[1] for r in refusals)}, kind
    return allowed


def test_token_allows_exactly_the_expected_actions(lab: Lab, session_id: str) -> None:
    assert {kind: allowed_actions(lab, session_id, kind) for kind in TOKEN_HOSTS} == ALLOWED_ACTIONS


def test_worker_token_cannot_access_the_primary_lock(lab: Lab, session_id: str) -> None:
    token = lab.secrets()["tokens"]["worker/w1"]["secret"]
    manager_request(lab, "PUT", f"kv/{keys.PRIMARY_LOCK}", "the real one")
    txn = json.dumps([{"KV": {"Verb": "set", "Key": keys.PRIMARY_LOCK, "Value": "bWU="}}])
    attempts = [
        ("PUT", f"kv/{keys.PRIMARY_LOCK}", "me"),
        ("PUT", f"kv/{keys.PRIMARY_LOCK}?acquire={session_id}", "me"),
        ("PUT", f"kv/{keys.PRIMARY_LOCK}?cas=0", "me"),
        ("DELETE", f"kv/{keys.PRIMARY_LOCK}", ""),
        ("PUT", "txn", txn),
        ("DELETE", f"kv/{keys.ROOT}?recurse", ""),
        ("GET", f"kv/{keys.PRIMARY_LOCK}", ""),
    ]
    for action in attempts:
        code, response = consul_request(lab, "w1", token, action)
        assert code in (403, 409), (action, code, response)
        assert "ermission denied" in response, (action, code, response)
    assert manager_request(lab, "GET", f"kv/{keys.PRIMARY_LOCK}?raw") == "the real one"


def test_consul_command_receives_the_operators_stdin(lab: Lab) -> None:
    """The token must not end up in the command's stdin. w2 is reached with sudo and is not a manager."""
    argv = lab.argv("consul", "--host", "w2", "--", "kv", "put", "mine/piped", "-")
    refused = subprocess.run(argv, cwd=ROOT, env=lab.env(), input="x", text=True, capture_output=True, check=False)
    assert "403" in refused.stderr, "a worker gets its own token, which cannot write this key"
    argv = lab.argv("consul", "--", "kv", "put", "mine/piped", "-")
    result = subprocess.run(argv, cwd=ROOT, env=lab.env(), input="two\nlines", text=True, capture_output=True, check=False)
    assert result.returncode == 0, result.stderr
    assert lab.consul("m1", "kv get mine/piped") == "two\nlines\n"
    lab.consul("m1", "kv delete mine/piped")


def test_other_users_can_neither_open_nor_replace_the_socket(lab: Lab) -> None:
    for user in ("daemon", "caddy"):
        for attempt in (f"{CURL} http://localhost/v1/status/leader", "touch /run/consul/x", "mv /run/consul /run/x"):
            assert lab.run("lb1", f"runuser -u {user} -- {attempt} >/dev/null 2>&1 || echo denied").strip() == "denied"
    assert lab.run("lb1", "stat -c '%a %U:%G' /run/consul /run/consul/http.sock").splitlines() == [
        "750 consul:consul-api",
        "660 consul:consul-api",
    ]


def test_impostor_on_port_8500_receives_no_request(lab: Lab) -> None:
    lab.run("m1", _IMPOSTOR)
    try:
        lab.eventually("m1", "curl -s -o /dev/null http://127.0.0.1:8500/control")
        lab.run("m1", "systemctl stop consul; systemctl restart nexus-worker nexus-metrics")
        assert lab.inv("consul", "--host", "m1", "--", "members").returncode != 0
        assert "socket is unreachable" in lab.inv("consul-ui", "--host", "m1").stderr
        lab.run("m1", "systemctl start consul")
        lab.wait_healthy()
        log = lab.run("m1", "journalctl -o cat _SYSTEMD_INVOCATION_ID=$(systemctl show -P InvocationID impostor)")
        assert "GET /control" in log
        assert "/v1/" not in log
    finally:
        lab.run("m1", "systemctl stop impostor; systemctl start consul")


def test_documented_manual_commands_work(lab: Lab) -> None:
    members = "env -u CONSUL_HTTP_ADDR consul members -http-addr=unix:///run/consul/http.sock"
    assert "alive" in lab.run("w1", members)
    lab.inv_ok("consul", "--host", "m1", "--", "services", "register", "-name=manual", "-address=198.18.7.99", "-port=9000")
    try:
        lab.eventually("w1", f"{CURL} http://localhost/v1/catalog/service/manual | grep -q 9000")
    finally:
        lab.consul("m1", "services deregister -id=manual")
