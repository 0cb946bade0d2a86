"""Tests of ACME challenges across load balancers without shared storage, using real Caddys and Caddy's ACME server."""

from __future__ import annotations

import json
import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from nexus_agents.balancer.caddy import config
from nexus_agents.balancer.caddy.acme import FORWARDED_HEADER
from tests.support.caddy.binaries import caddy_binary, free_ports
from tests.support.caddy.config_reader import SETTINGS, route
from tests.support.caddy.server import Balancer, running_balancer
from tests.support.local_servers import wait

pytestmark = pytest.mark.slow
CHALLENGE = "/.well-known/acme-challenge"
UNREACHABLE_CA = {"ca": "http://127.0.0.1:1/directory"}
CA_DIRECTORY = "127.0.0.1-1-directory"  # Caddy's storage directory for that CA
DEAD_PEER = "127.0.0.1:1"


@pytest.fixture(scope="module", params=["2.6.2", "2.11.2"])
def caddy_path(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> str:
    return caddy_binary(request.param, tmp_path_factory.mktemp("caddy"))


def test_challenge_is_forwarded_to_the_balancer_that_owns_it(caddy_path: str, tmp_path: Path) -> None:
    """Dead peers are skipped. An unknown token returns 404, even if two peers list each other."""
    with ExitStack() as stack:
        second_port, third_port = free_ports(2)

        def start_balancer(name: str, *peers: str, port: int = 0) -> Balancer:
            settings = {**SETTINGS, "peers": peers, "acme": UNREACHABLE_CA}
            balancer = stack.enter_context(running_balancer(caddy_path, tmp_path / name, settings, http_port=port))
            balancer.publish([route(domain="example.org")])
            return balancer

        third = start_balancer("c", DEAD_PEER, f"127.0.0.1:{second_port}", port=third_port)
        second = start_balancer("b", f"127.0.0.1:{third_port}", port=second_port)
        first = start_balancer("a", f"127.0.0.1:{second_port}", DEAD_PEER, f"127.0.0.1:{third_port}")
        store_challenge(third, "example.org", "token1")
        for entry_point in (first, second, third):
            response = entry_point.request("example.org", f"{CHALLENGE}/token1", tls=False)
            assert (response.status, response.text) == (200, "token1.thumbprint")
            assert entry_point.request("example.org", f"{CHALLENGE}/token2", tls=False).status == 404
        assert first.request("example.org", f"{CHALLENGE}/token1", headers={FORWARDED_HEADER: "1"}, tls=False).status == 404
        assert first.request("example.org", "/", tls=False).status == 308


def store_challenge(balancer: Balancer, domain: str, token: str) -> None:
    """Store a challenge token as Caddy does before it requests validation from the CA."""
    directory = balancer.directory / "caddy/acme" / CA_DIRECTORY / "challenge_tokens"
    directory.mkdir(parents=True)
    challenge = {
        "type": "http-01",
        "url": "http://127.0.0.1:1/1",
        "status": "pending",
        "token": token,
        "keyAuthorization": f"{token}.thumbprint",
        "identifier": {"type": "dns", "value": domain},
    }
    (directory / f"{domain}.json").write_text(json.dumps(challenge))


def can_listen(address: str) -> bool:
    try:
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # an earlier test's connections may be in TIME_WAIT
            probe.bind((address, 80))
            return True
    except OSError:
        return False


@contextmanager
def acme_server(caddy_path: str, directory: Path) -> Iterator[dict[str, Any]]:
    """Run Caddy's `acme_server` and yield the issuer settings for its clients."""
    [port] = free_ports(1)
    acme_route = {"match": [{"host": ["localhost"]}], "handle": [{"handler": "acme_server"}]}
    server = {"listen": [f"127.0.0.1:{port}"], "routes": [acme_route]}
    apps = {
        "http": {"http_port": free_ports(1)[0], "https_port": port, "servers": {"acme": server}},
        "tls": {"automation": {"policies": [{"issuers": [{"module": "internal"}]}]}},
        "pki": {"certificate_authorities": {"local": {"install_trust": False}}},
    }
    directory.mkdir()
    (directory / "config.json").write_text(json.dumps({"admin": {"disabled": True}, "apps": apps}))
    home = {name: str(directory) for name in ("HOME", "XDG_DATA_HOME", "XDG_CONFIG_HOME")}
    with (directory / "log").open("w") as log:
        argv = [caddy_path, "run", "--config", str(directory / "config.json")]
        process = subprocess.Popen(argv, env={**os.environ, **home}, stdout=log, stderr=log)
    root = directory / "caddy/pki/authorities/local/root.crt"
    try:
        wait(lambda: root.exists() and any((directory / "caddy/certificates").rglob("*.crt")))
        yield {"ca": f"https://localhost:{port}/acme/local/directory", "trusted_roots_pem_files": [str(root)]}
    finally:
        process.kill()
        process.wait()


@pytest.mark.skipif(not can_listen("127.0.0.2"), reason="the CA connects to port 80, which cannot be bound here")
def test_two_balancers_get_a_certificate_for_one_name(
    caddy_path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The CA reaches only the first balancer, which forwards the second one's challenge.

    The name is the first balancer's IP address, so no DNS lookup is needed.
    """
    monkeypatch.setattr(config, "is_private", lambda *_: False)
    name, other = "127.0.0.2", "127.0.0.3"
    with acme_server(caddy_path, tmp_path / "ca") as issuer, ExitStack() as stack:
        for address, peer in ((name, other), (other, name)):
            settings = {**SETTINGS, "peers": [f"{peer}:80"], "acme": issuer}
            balancer = stack.enter_context(running_balancer(caddy_path, tmp_path / address, settings, address, 80))
            balancer.publish([route(domain=name)])
            certificates = balancer.directory / "caddy/certificates"
            wait(lambda c=certificates: list(c.rglob(f"*{name}*.crt")), 60)  # type: ignore[misc]
