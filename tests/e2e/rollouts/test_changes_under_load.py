"""Every kind of change to a service is rolled out without failed requests, on reused and new connections."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget, fetch, make_tls_context
from fabfile.workspace.vault import pki
from tests.e2e.support.lab import Lab, eventually, service_hosts, services
from tests.e2e.support.workloads import is_serving, set_secret, set_services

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
    """A service with two instances. `keys` is its current definition, and `secret` the value of SHOP_KEY."""

    lab: Lab
    secret: str = ""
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
        set_services(self.lab, {"shop": self.keys})
        self.lab.inv_ok("service.deploy", "--yes")

    def set_key(self, value: str) -> None:
        self.secret = value
        set_secret(self.lab, "SHOP_KEY", value)

    def is_rolled_out(self) -> bool:
        """Return whether the desired number of instances are passing, and all serve the current version."""
        word, conf = ((self.directory / name).read_text() for name in ("shop/word", "shop.conf"))
        text = " ".join([word, self.keys["env"]["MOOD"], self.secret, conf]).encode()
        context, state = make_tls_context(SHOP), services(self.lab)["shop"]
        return state["passing"] == state["desired"] and {fetch(SHOP, context) for _ in range(20)} == {(200, text)}


@pytest.fixture(scope="module")
def shop(services_lab: Lab) -> Shop:
    service = Shop(services_lab)
    service.write("shop/__main__.py", _PROGRAM)
    service.write("shop/word", "one")
    service.write("shop.conf", "plain")
    service.set_key("k1")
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
    eventually(lambda: is_serving(SHOP))
    eventually(service.is_rolled_out)
    return service


def change_version(shop: Shop) -> None:
    """Change everything that replaces the instances."""
    shop.write("shop/word", "two")
    shop.write("shop.conf", "fancy")
    shop.set_key("k2")
    shop.deploy(
        env={"MOOD": "brisk"}, memory="128M", cpu=0.9, port=8098, check={"exec": ["/bin/true"]}, release=["/bin/true"]
    )


def change_placement(shop: Shop) -> None:
    """Exclude one of the service's workers with a label selector, and then allow it again."""
    [_, second] = service_hosts(shop.lab, "shop")
    shop.deploy(labels={"host": second}, replicas=1)
    eventually(lambda: service_hosts(shop.lab, "shop") == [second])
    shop.deploy(labels=None, replicas=2)


def change_routes(shop: Shop) -> None:
    """Add a domain, a certificate and route options, none of which restricts the path under load."""
    domains = (SHOP.domain, f"www.{SHOP.domain}")
    pair = pki.issue_certificate(pki.create_authority("lab"), domains)
    shop.write("shop.pem", pair.cert)
    set_secret(shop.lab, "SHOP_TLS", pair.key)
    set_secret(shop.lab, "ALICE", "correct horse")
    api = {"domain": SHOP.domain, "path": "/api", "strip": True}
    admin = {"domain": SHOP.domain, "path": "/admin", "basic_auth": {"alice": "ALICE"}}
    shop.deploy(
        domain=domains,
        redirect=True,
        routes=[api, admin],
        headers={"X-Shop": "1"},
        max_body="1M",
        tls={"certificate": "shop.pem", "key": "SHOP_TLS"},
    )


@pytest.mark.parametrize("change", [change_placement, change_version, change_routes])
def test_change_loses_no_request(shop: Shop, change: Callable[[Shop], None]) -> None:
    with LoadGenerator(SHOP, rate=RATE) as load:
        change(shop)
        eventually(shop.is_rolled_out, describe=lambda: services(shop.lab)["shop"])
        eventually(lambda: len(load.samples) > RATE)
    assert load.failed() == []
