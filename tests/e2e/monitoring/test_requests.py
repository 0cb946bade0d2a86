"""Find slow requests and an application's errors, and serve a customer's domain, on real hosts."""

from __future__ import annotations

import json
import ssl
import subprocess
from collections.abc import Iterator

import pytest

from tests.e2e.support.lab import ROOT, Lab, eventually
from tests.e2e.support.workloads import python_command, set_services
from tests.support.caddy.server import Response, send_request

_PROGRAM = """
import http.server, os, time
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        time.sleep(1.2 * self.path.startswith("/slow"))
        is_unknown = self.path.startswith("/check") and "customer" not in self.path
        status = 500 if self.path == "/broken" else 404 if is_unknown else 200
        print("ERROR" if status == 500 else "INFO no ERROR in", self.headers["X-Request-Id"], flush=True)
        self.send_response(status)
        self.end_headers()
    def log_message(self, *args): pass
http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""


def get(path: str, domain: str = "links.lab.test") -> Response:
    return send_request("127.0.7.6", 443, domain, path)


@pytest.fixture(scope="module")
def links(cluster: Lab) -> Iterator[Lab]:
    file = cluster.inventory.with_name("services.yml")
    before, route = file.read_text(), {"domain": ["links.lab.test", "*"], "tls": {"ask": "/check"}}
    set_services(cluster, {"links": {"command": python_command(_PROGRAM), "port": 8097, **route}})
    cluster.deploy()
    yield cluster
    file.write_text(before)
    cluster.deploy()


def test_failed_request_leads_to_the_applications_error(links: Lab) -> None:
    get("/fine")
    request_id = get("/broken").headers["X-Request-Id"]
    [request] = map(json.loads, links.inv("requests", "links", "--status", "5xx", "--json").stdout.splitlines())
    assert (request["path"], request["id"], request["service"]) == ("/broken", request_id, "links")
    [error] = map(json.loads, links.inv("logs", "links", "--priority", "err", "--json").stdout.splitlines())
    assert (error["message"], error["priority"]) == (f"ERROR {request_id}", "err")
    assert request["instance"] in ("", None) or request["instance"].startswith(error["host"])
    assert request_id not in links.inv_ok("logs", "links", "--priority", "err", "--grep", "absent")


def test_slow_request_is_listed_without_its_query(links: Lab) -> None:
    get("/slow/17?token=hidden")
    listed, top = links.inv_ok("requests", "--slower-than", "1s"), links.inv_ok("requests", "links", "--top")
    print(listed, top)
    assert "GET links.lab.test/slow/17 " in listed
    assert "/slow/:id" in top.splitlines()[3]
    assert "hidden" not in listed + top


def test_follow_shows_each_new_request_once(links: Lab) -> None:
    get("/before")
    argv = links.argv("requests", "links", "--follow", "--lines", "1")
    with subprocess.Popen(argv, cwd=ROOT, env=links.env(), stdout=subprocess.PIPE) as follower:
        try:
            assert b"/before" in follower.stdout.readline()
            for path in ("/first", "/second"):
                get(path)
                assert path.encode() in follower.stdout.readline()
        finally:
            follower.terminate()


def test_customers_domain_gets_a_certificate(links: Lab) -> None:
    assert get("/", "customer.example").status == 200
    with pytest.raises(ssl.SSLError):
        get("/", "stranger.example")
    eventually(lambda: "customer.example/" in links.inv_ok("requests", "links"))
