"""The hosts refuse what a deploy key may not do, whatever its client sends. Each request goes straight to a gate."""

from __future__ import annotations

import hashlib
import json
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from nexus_agents.protocol import keys
from nexus_agents.protocol.access import EXIT_REFUSED
from nexus_agents.protocol.codec import from_data, to_data
from nexus_agents.protocol.spec import ServiceSpec
from tests.e2e.access.conftest import SECRET
from tests.e2e.support.deploy_keys import Gate, Relay, add_holder, published
from tests.e2e.support.lab import Lab
from tests.e2e.support.repositories import Repository

_OPERATOR_KEYS = (keys.DESIRED, keys.ROUTES, keys.APPLICATIONS, keys.SERVICE_FILES, keys.BACKUP_POLICIES, keys.DEPLOY_KEYS)
_FILES = "find /var/lib/nexus-releases /var/lib/nexus-static /etc/nexus -type f | sort; docker image ls --quiet | sort; :"


@pytest.fixture(scope="module")
def gate(operator: Repository, tmp_path_factory: pytest.TempPathFactory) -> Gate:
    gate = Gate(add_holder(operator, "ci", tmp_path_factory.mktemp("holder") / "shop"))
    assert gate.run("greet").returncode == 0
    return gate


@pytest.fixture(autouse=True)
def _healthy_cluster(gate: Gate, services_lab: Lab) -> Iterator[None]:
    """Replace the check before each test with one that nothing has changed afterwards."""

    def observe() -> list[str]:
        stored = json.loads(services_lab.consul("m1", "kv export nexus/"))
        values = [str(entry) for entry in stored if entry["key"].startswith(_OPERATOR_KEYS)]
        return [*values, *(services_lab.run(host, _FILES) for host in ("w1", "lb1"))]

    before = observe()
    yield
    assert observe() == before


@pytest.fixture
def relay(gate: Gate) -> Iterator[Relay]:
    """A connection that holds the application's lock."""
    with gate.open_relay() as relay:
        session = relay.lock("shop")
        yield relay
        relay.request("PUT", f"/v1/session/destroy/{session}")


def changed(name: str, **fields: object) -> Callable[[dict[str, Any]], None]:
    def change(specs: dict[str, Any]) -> None:
        specs[name] = to_data(from_data(ServiceSpec, {**specs[name], **fields}).with_computed_revision())

    return change


FORBIDDEN_SPECS = {
    "add the service shop_more": lambda specs: specs.update(shop_more={**specs["shop_api"], "name": "shop_more"}),
    "add the service hello": lambda specs: specs.update(hello={**specs["shop_api"], "name": "hello"}),
    "remove the service shop_api": lambda specs: specs.pop("shop_api"),
    "change volumes of shop_web": changed("shop_web", volumes=[{"source": "/", "target": "/host"}]),
    "change networks of shop_web": changed("shop_web", networks=["default"]),
    "change network of shop_web": changed("shop_web", network="host"),
    "change target_port of shop_web": changed("shop_web", target_port=1),
    "change memory_mb of shop_web": changed("shop_web", memory_mb=1 << 20),
    "change user of shop_api": changed("shop_api", user="root"),
    "change app of shop_api": changed("shop_api", app="default"),
    "change shop_db, which is a database": changed("shop_db", command=["sh"]),
    "change shop_edge, which has network: host": changed("shop_edge", command=["id"]),
    "change secrets of shop_api": changed("shop_api", secrets={"STOLEN": "TOKEN"}),
    "change the repository of the image of shop_web": changed("shop_web", image="evil.example/web:1"),
    "set an unusual program as the command of shop_api": changed("shop_api", command=["+id"]),
    "no host has confirmed an upload of shop_api": changed("shop_api", source_sha256="0" * 64),
}


@pytest.mark.parametrize("reason", FORBIDDEN_SPECS)
def test_specs_that_need_an_operator_are_refused(relay: Relay, reason: str) -> None:
    desired = relay.read(keys.DESIRED_SERVICES)[keys.DESIRED_SERVICES]
    FORBIDDEN_SPECS[reason](desired["services"])
    status, text = relay.request("PUT", f"/v1/kv/{keys.DESIRED_SERVICES}", desired)
    assert (status, reason in text) == (403, True), text


def test_other_writes_are_refused(relay: Relay) -> None:
    routes = relay.read(keys.ROUTES)[keys.ROUTES]
    routes["routes"][0]["domain"] = "hello.lab.test"
    writes = {
        keys.ROUTES: routes,
        keys.DEPLOY_KEYS: {},
        keys.AUDIT.of("1-forged"): {"operator": "root@laptop"},
        keys.STOPS.of("shop_web"): {},
        keys.RESTART_REQUESTS.of("hello"): {"id": "1"},
        keys.APPLICATIONS.of("default"): {},
        keys.KEY_SCOPES.of("shop"): {},
        keys.KEY_RECEIPTS.of("w1", "shop"): {},
        f"{keys.SERVICE_FILES}shop/secrets/0": "x",
    }
    for key, value in writes.items():
        assert (relay.request("PUT", f"/v1/kv/{key}", value)[0], relay.request("DELETE", f"/v1/kv/{key}")[0]) == (403, 403)
    assert relay.request("DELETE", "/v1/kv/nexus/?recurse")[0] == 403
    for path in ("/v1/snapshot", "/v1/acl/tokens", "/v1/agent/self", "/v1/catalog/services", "/v1/session/list"):
        assert (relay.request("GET", path)[0], relay.request("PUT", path)[0]) in ((403, 403), (403, 404))


def test_no_answer_has_a_secret_or_another_application(gate: Gate, relay: Relay, services_lab: Lab) -> None:
    answers = json.dumps(relay.read("nexus/")) + gate.run("greet").stdout.decode()
    answers += "".join(
        Gate(gate.holder, "w1").run(c).stdout.decode() for c in ("summarize", "worker-stats", "images layers")
    )
    assert "shop_web" in answers
    vault = services_lab.secrets()
    hidden = (SECRET, "$2b$", vault["management"], vault["gossip"], *(token["secret"] for token in vault["tokens"].values()))
    assert [text for text in (*hidden, "hello", "boxed") if text in answers] == []
    assert published(services_lab).keys() >= {"hello", "boxed"}


@pytest.mark.parametrize("host", ["m1", "w1"])
def test_other_calls_are_refused(gate: Gate, host: str) -> None:
    commands = (
        "",
        "sh",
        "cat /etc/nexus/secret-gate-token",
        "greet; id",
        "exec shop_web - - id",
        "run shop_web - - id",
        "run-attached - - root id",
        "install-files",
        "access-install",
        "journal --unit=consul.service",
        "journal NEXUS_SERVICE=hello",
        "journal NEXUS_SERVICE=shop_web + _UID=0",
        "requests",
        "restart hello",
        "restart shop_web",
        "inspect-image postgres:1/../x",
        "images pull evil.example/web:1 evil.example",
        "images load nexus.local/other:1 {}",
        f"source install /etc/cron.d {'0' * 64} {hashlib.sha256().hexdigest()} - - shop",
        f"source install /var/lib/nexus-releases/hello {'0' * 64} {'0' * 64} - - default",
    )
    for command in commands:
        ended = Gate(gate.holder, host).run(command, b"{}\n")
        assert (command, ended.returncode, ended.stdout) == (command, EXIT_REFUSED, b"")


def test_there_is_no_tunnel_terminal_or_file_transfer(gate: Gate) -> None:
    def attempt(*options: str, after: tuple[str, ...] = ()) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run([*gate.argv(*options), *after], input=b"", capture_output=True, timeout=30, check=False)

    assert b"administratively prohibited" in attempt("-W", "127.0.0.1:22").stderr
    assert b"forwarding failed" in attempt("-N", "-oExitOnForwardFailure=yes", "-R", "9999:127.0.0.1:22").stderr
    assert b"PTY allocation request failed" in attempt("-tt").stderr
    assert attempt("-s", after=("sftp",)).returncode == EXIT_REFUSED


@pytest.mark.parametrize("request_", [b"", b'{"grants": [', b"[" * 100_000 + b"\n", b"\xff\n", b"0" * (8 << 20)], ids=len)
def test_malformed_requests_are_refused(gate: Gate, request_: bytes) -> None:
    ended = Gate(gate.holder, "w1").run("grant", request_)
    assert (ended.returncode, ended.stderr[:22]) == (EXIT_REFUSED, b"the request is invalid")
    for size in (len(request_), len(request_) + 1):
        response = gate.run("consul", b"PUT /v1/txn HTTP/1.1\r\nContent-Length: %d\r\n\r\n%s" % (size, request_))
        assert response.stdout.startswith(b"+HTTP/1.1 400 ")
