"""Every kind of change to a service is rolled out without failed requests, on reused and new connections."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget, RequestSample, fetch, make_tls_context
from fabfile.workspace.vault import pki
from tests.e2e.containers.test_containers import is_serving
from tests.e2e.support.lab import Lab, eventually, service_hosts, services

SHOP = LoadTarget("127.0.7.6", "shop.lab.test")
RATE = 60  # requests per second
# Responds with its source, environment, secret and file, so that a test can see which version is serving.
_PROGRAM = """
import http.server as h, os, pathlib
body = " ".join([pathlib.Path("word").read_text().strip(), os.environ["MOOD"], os.environ["SHOP_KEY"],
                 pathlib.Path("/etc/shop.conf").read_text().strip()]).encode()
class C(h.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(s):
        s.send_response(200)
        s.send_header("Content-Length", str(len(body)))
        s.end_headers()
        s.wfile.write(body)
    def log_message(s, *a): pass
h.ThreadingHTTPServer(("", int(os.environ["PORT"])), C).serve_forever()
"""


@dataclass
class Shop:
    """A service with two instances. `before` is services.yml without it, and `keys` is its current definition."""

    lab: Lab
    before: str
    keys: dict[str, Any] = field(default_factory=dict)

    @property
    def directory(self) -> Path:
        return self.lab.inventory.parent

    def write(self, name: str, text: str) -> None:
        (self.directory / name).parent.mkdir(exist_ok=True)
        (self.directory / name).write_text(text)

    def deploy(self, **changed: Any) -> None:
        """Deploy the service with these keys changed. A value of None removes the key."""
        self.keys = {name: value for name, value in {**self.keys, **changed}.items() if value is not None}
        (self.directory / "services.yml").write_text(f"{self.before}\n  shop: {json.dumps(self.keys)}\n")
        self.lab.inv_ok("service.deploy", "--yes")

    def set_key(self, value: str) -> None:
        self.write("key.txt", value)
        self.lab.inv_ok("secrets.set", "SHOP_KEY", "--file", str(self.directory / "key.txt"))

    def is_rolled_out(self) -> bool:
        """Return whether the desired number of instances are passing, and all serve the current version."""
        word, key, conf = ((self.directory / name).read_text() for name in ("shop/word", "key.txt", "shop.conf"))
        text = " ".join([word, self.keys["env"]["MOOD"], key, conf]).encode()
        context, state = make_tls_context(SHOP), services(self.lab)["shop"]
        return state["passing"] == state["desired"] and {fetch(SHOP, context) for _ in range(20)} == {(200, text)}


@pytest.fixture
def shop(services_lab: Lab) -> Iterator[Shop]:
    file = services_lab.inventory.parent / "services.yml"
    service = Shop(services_lab, file.read_text())
    service.write("shop/__main__.py", _PROGRAM)
    service.write("shop/word", "one")
    service.write("shop.conf", "plain")
    service.set_key("k1")
    try:
        service.deploy(
            source="./shop",
            command=["python3", "__main__.py"],
            port=8097,
            replicas=2,
            domain=SHOP.domain,
            check={"http": "/", "interval": "1s"},
            env={"MOOD": "calm"},
            secrets=["SHOP_KEY"],
            files=["shop.conf:/etc/shop.conf"],
        )
        eventually(lambda: is_serving(SHOP))  # TLS handshakes fail until Caddy has issued the certificate
        eventually(service.is_rolled_out)
        yield service
    finally:
        file.write_text(service.before)
        services_lab.inv_ok("service.deploy", "--yes")
        for name in ("SHOP_KEY", "SHOP_TLS", "ALICE"):
            services_lab.inv("secrets.unset", name)


def change_source(shop: Shop) -> None:
    shop.write("shop/word", "two")
    shop.deploy()


def change_secret(shop: Shop) -> None:
    shop.set_key("k2")
    shop.deploy()


def change_file(shop: Shop) -> None:
    shop.write("shop.conf", "fancy")
    shop.deploy()


def change_placement(shop: Shop) -> None:
    """Exclude one of the service's workers with a label selector, and then allow it again."""
    [_, second] = service_hosts(shop.lab, "shop")
    shop.deploy(labels={"host": second}, replicas=1)
    eventually(lambda: service_hosts(shop.lab, "shop") == [second])
    shop.deploy(labels=None, replicas=2)


def add_routes(shop: Shop) -> None:
    """Add a redirect, a stripped path and basic authentication, none of which covers the path under load."""
    shop.write("alice", "correct horse")
    shop.lab.inv_ok("secrets.set", "ALICE", "--file", str(shop.directory / "alice"))
    api = {"domain": SHOP.domain, "path": "/api", "strip": True}
    admin = {"domain": SHOP.domain, "path": "/admin", "basic_auth": {"alice": "ALICE"}}
    shop.deploy(redirect=True, routes=[api, admin])


def add_certificate(shop: Shop) -> None:
    pair = pki.issue_certificate(pki.create_authority("lab"), (SHOP.domain, f"www.{SHOP.domain}"))
    shop.write("shop.pem", pair.cert)
    shop.write("shop.key", pair.key)
    shop.lab.inv_ok("secrets.set", "SHOP_TLS", "--file", str(shop.directory / "shop.key"))
    shop.deploy(tls={"certificate": "shop.pem", "key": "SHOP_TLS"})


_CHANGES: dict[str, Callable[[Shop], object]] = {
    "source": change_source,
    "env": lambda s: s.deploy(env={"MOOD": "brisk"}),
    "secret": change_secret,
    "file": change_file,
    "resource limits": lambda s: s.deploy(memory="128M", cpu=0.9),
    "health check": lambda s: s.deploy(check={"exec": ["/bin/true"]}),
    "port": lambda s: s.deploy(port=8098, check="/"),
    "release command": lambda s: s.deploy(release=["/bin/true"]),
    "placement": change_placement,
    "scale up": lambda s: s.deploy(replicas=3),
    "scale down": lambda s: s.deploy(replicas=2),
    "restart": lambda s: s.lab.inv_ok("service.restart", "shop", "--yes"),
    "domain": lambda s: s.deploy(domain=[SHOP.domain, "www.shop.lab.test"]),
    "headers and body limit": lambda s: s.deploy(headers={"X-Shop": "1"}, max_body="1M"),
    "routes": add_routes,
    "certificate": add_certificate,
    "rollback": lambda s: s.lab.inv_ok("service.rollback", "shop", "--yes"),
}


def failed_requests(shop: Shop, change: str) -> list[RequestSample]:
    """Apply one change under load and return the requests that failed."""
    with LoadGenerator(SHOP, rate=RATE) as load:
        _CHANGES[change](shop)
        eventually(shop.is_rolled_out, describe=lambda: (change, services(shop.lab)["shop"]))
        eventually(lambda: len(load.samples) > RATE)
    return load.failed()


def test_service_changes_lose_no_request(shop: Shop) -> None:
    """The changes form one scenario because they build on each other: a rollback needs an earlier version, for example."""
    assert {change: failed for change in _CHANGES if (failed := failed_requests(shop, change))} == {}
