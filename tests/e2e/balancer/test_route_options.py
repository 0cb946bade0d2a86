"""Route options and static files, deployed to the load balancer and tested from outside the cluster."""

from __future__ import annotations

import http.client
import json
from collections.abc import Callable

import pytest

from fabfile.chaos.runner.load import LoadTarget
from fabfile.session.state.model import STATE_FILE
from fabfile.session.workspace.vault import pki
from tests.e2e.balancer.test_keep_alive import KeepAliveClients
from tests.e2e.support.instances import instance, instances
from tests.e2e.support.lab import MANAGERS, Lab, eventually, service_hosts
from tests.e2e.support.workloads import python_command, set_secret, set_services
from tests.support.caddy.server import Response, basic_auth, send_request

BALANCER, PORT = "127.0.7.6", 8096
PAGES, APP = "pages.lab.test", "files.lab.test"
PASSWORD = "correct horse"
_OPEN = {"allow_from": ["0.0.0.0/0", "::/0"], "basic_auth": False, "forward_auth": False}

# Responds with the request's path.
_PROGRAM = """
import http.server, os
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length") or 0))
        self.send_response(200)
        self.send_header("Content-Type", "text/plain")
        self.send_header("Content-Length", len(self.path))
        self.end_headers()
        self.wfile.write(self.path.encode())
    do_POST = do_GET
    def log_message(self, *args): pass
http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""
SITE = {
    "command": python_command(_PROGRAM),
    "port": PORT,
    "check": "/",
    "domain": ["site.lab.test", "www.site.lab.test"],
    "redirect": True,
    "max_body": "64K",
    "tls": {"certificate": "site.pem", "key": "SITE_KEY"},
    "routes": [
        {"domain": "site.lab.test", "path": "/api", "strip": True, **_OPEN},
        {"domain": "site.lab.test", "path": "/admin", "basic_auth": {"alice": "ALICE"}},
        {"domain": "site.lab.test", "path": "/yes", "forward_auth": {"service": "boxed", "uri": "/health"}},
        {"domain": "site.lab.test", "path": "/no", "forward_auth": {"service": "boxed", "uri": "/not-there"}},
        {"domain": "site.lab.test", "path": "/far", "allow_from": ["192.0.2.0/24"]},
        {"domain": "site.lab.test", "path": "/near", "allow_from": ["198.18.0.0/15"], "compress": True},
        {"domain": "*.many.lab.test"},
    ],
}

# Accepts only HTTP/2 without TLS (RFC 9113), and responds with its own address.
_H2C_PROGRAM = """
import os, socketserver
DATA, HEADERS, SETTINGS, ACK, END_STREAM, END_HEADERS, STATUS_200 = 0, 1, 4, 1, 1, 4, bytes([0x88])
class Handler(socketserver.StreamRequestHandler):
    def send(self, kind, flags, stream=bytes(4), payload=b""):
        self.wfile.write(len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream + payload)
    def handle(self):
        if not self.rfile.read(24).startswith(b"PRI * HTTP/2.0"):
            return
        self.send(SETTINGS, 0)
        while head := self.rfile.read(9):
            self.rfile.read(int.from_bytes(head[:3], "big"))
            if head[3] == SETTINGS and head[4] != ACK:
                self.send(SETTINGS, ACK)
            if head[3] == HEADERS:
                self.send(HEADERS, END_HEADERS, head[5:], STATUS_200)
                self.send(DATA, END_STREAM, head[5:], self.request.getsockname()[0].encode())
socketserver.ThreadingTCPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""
RPC = {
    "command": python_command(_H2C_PROGRAM),
    "port": PORT,
    "check": "/",
    "replicas": 2,
    "domain": "rpc.lab.test",
    "scheme": "h2c",
    "sticky": True,
}
# A static site, and a program with the same files in front of it.
STATIC = {
    "pages": {"static": "./public", "domain": PAGES},
    "files": {"static": "./public", "domain": APP, "command": python_command(_PROGRAM), "port": PORT, "check": "/"},
}


def request_site(path: str, domain: str = "site.lab.test", method: str = "GET", **options: object) -> Response | None:
    """Send an HTTPS request to the load balancer. Returns None if there is no response."""
    try:
        return send_request(BALANCER, 443, domain, path, method, **options)  # type: ignore[arg-type]
    except OSError, http.client.HTTPException:
        return None


def responds_with(text: str, status: int = 200, path: str = "/x") -> Callable[[], bool]:
    def check() -> bool:
        response = request_site(path)
        return response is not None and response.status == status and text in response.text

    return check


def fetch_text(domain: str, path: str = "/") -> str:
    response = request_site(path, domain)
    return f"{response.status} {response.text}" if response else ""


def write_site(lab: Lab, version: str) -> None:
    """Replace the site with an index page, a script that only this version has, and a dotfile."""
    directory = lab.inventory.parent / "public"
    directory.mkdir(exist_ok=True)
    for old in directory.iterdir():
        old.unlink()
    for name, content in {"index.html": version, f"{version}.9f3c.js": "x", ".env": "secret"}.items():
        (directory / name).write_text(content)


def wait_until_served(lab: Lab) -> None:
    """Wait until both services serve the version that was written last, and the program answers other paths."""
    page = f"200 {(lab.inventory.parent / 'public/index.html').read_text()}"
    eventually(lambda: fetch_text(PAGES) == fetch_text(APP) == page, describe=lambda: (fetch_text(PAGES), fetch_text(APP)))
    eventually(lambda: fetch_text(APP, "/x") == "200 /x", describe=lambda: fetch_text(APP, "/x"))


@pytest.fixture(scope="module")
def site_lab(services_lab: Lab) -> Lab:
    lab = services_lab
    pair = pki.issue_certificate(pki.create_authority("lab"), ("site.lab.test", "www.site.lab.test"))
    lab.inventory.with_name("site.pem").write_text(pair.cert)
    set_secret(lab, "SITE_KEY", pair.key)
    set_secret(lab, "ALICE", PASSWORD)
    write_site(lab, "one")
    set_services(lab, {"site": SITE, "rpc": RPC, **STATIC})
    lab.deploy()
    eventually(responds_with("/x"), describe=lambda: request_site("/x"))
    wait_until_served(lab)
    return lab


def test_redirect_strip_auth_body_limit_and_certificate_apply(site_lab: Lab) -> None:
    www = request_site("/x?y=1", "www.site.lab.test", "POST")
    assert www is not None
    assert (www.status, www.headers["Location"]) == (308, "https://site.lab.test/x?y=1")
    api, anonymous, authenticated = (
        request_site("/api/x"),
        request_site("/admin"),
        request_site("/admin", headers=basic_auth("alice", PASSWORD)),
    )
    assert [response and (response.status, response.text) for response in (api, anonymous, authenticated)] == [
        (200, "/x"),
        (401, "Authentication required.\n"),
        (200, "/admin"),
    ]
    large, small = (request_site("/", method="POST", body=b"x" * size) for size in (65537, 65536))
    assert [response and response.status for response in (large, small)] == [413, 200]
    response = request_site("/")
    assert response is not None
    assert b"Nexus lab CA" in response.certificate


def test_forward_auth_allows_and_denies_requests(site_lab: Lab) -> None:
    """`boxed` acts as the authentication service: it serves /health but not /not-there."""
    assert responds_with("/yes", 200, "/yes")()
    assert responds_with("Not Found", 404, "/no")()


def test_allow_from_compression_and_wildcard_domain_apply(site_lab: Lab) -> None:
    assert responds_with("your IP address is not allowed", 403, "/far")()
    near = request_site("/near/" + 2000 * "x", headers={"Accept-Encoding": "gzip"})
    assert near is not None
    assert (near.status, near.headers["Content-Encoding"], len(near.text)) == (200, "gzip", 2006)
    eventually(lambda: (response := request_site("/x", "any.many.lab.test")) is not None and response.text == "/x")
    far = request_site("/far", "any.many.lab.test")
    assert far is not None
    assert far.status == 403


def test_sticky_sessions_stay_on_their_h2c_instance(site_lab: Lab) -> None:
    """New sessions reach both instances. The health check also has to use h2c, or the deploy would have failed."""
    addresses = {target.address for target in instances(site_lab, "rpc")}
    assert len(addresses) == 2
    cookies: dict[str, str] = {}

    def visit(cookie: str = "") -> tuple[str, str]:
        response = request_site("/", "rpc.lab.test", headers={"Cookie": cookie})
        assert response is not None
        assert response.status == 200
        return response.text, response.headers.get("Set-Cookie", "").partition(";")[0]

    def has_session_on_each_instance() -> bool:
        cookies.update([visit()])
        return cookies.keys() == addresses

    eventually(has_session_on_each_instance, describe=lambda: (cookies, request_site("/", "rpc.lab.test")))
    for address, cookie in cookies.items():
        assert {visit(cookie) for _ in range(20)} == {(address, "")}


def test_tls_key_and_password_are_not_exposed_on_hosts(site_lab: Lab) -> None:
    """Only Caddy can read the key, only the managers have the password, and a second plan has no changes."""
    path = "/etc/nexus/certificates/default/site.lab.test.secret-*"
    assert site_lab.run("lb1", f"stat -c '%a %U %G' {path}") == "440 root caddy\n"
    assert site_lab.run("lb1", f"setpriv --reuid=nobody --clear-groups cat {path} && echo read", check=False) == ""
    for host in ("lb1", *service_hosts(site_lab, "site")):
        search = f"grep -rlF '{PASSWORD}' /etc /run /var/lib/caddy /var/lib/nexus* 2>/dev/null"
        assert site_lab.run(host, search, check=False).split() == ([STATE_FILE] if host in MANAGERS else [])
    assert site_lab.inv("plan").returncode == 0


def test_maintenance_page_is_served_without_restarting_instances(site_lab: Lab) -> None:
    directory = site_lab.inventory.parent
    (directory / "soon.html").write_text("<p>{soon}</p>")
    site = instance(site_lab, "site")
    pid = site_lab.run(site.host, f"systemctl show -P MainPID {site.unit}")
    site_lab.inv_ok("service.maintenance", "site", "on", "--page", "soon.html", "--yes")
    try:
        eventually(responds_with("<p>{soon}</p>", 503), describe=lambda: request_site("/x"))
        assert "soon.html" not in (directory / "services.yml").read_text()
    finally:
        site_lab.inv_ok("service.maintenance", "site", "off", "--yes")
    eventually(responds_with("/x"), describe=lambda: request_site("/x"))
    assert site_lab.run(site.host, f"systemctl show -P MainPID {site.unit}") == pid


def test_static_files_are_served_and_other_paths_reach_the_program(site_lab: Lab) -> None:
    """Only Caddy can read the files on the host."""
    assert fetch_text(PAGES, "/x") == fetch_text(PAGES, "/.env") == "404 Page not found.\n"
    assert site_lab.run("lb1", "stat -c '%a %U %G' /var/lib/nexus-static") == "750 root caddy\n"
    listed = {s["name"]: s for s in json.loads(site_lab.inv("service.list", "--json").stdout)}
    assert (listed["pages"]["static"], listed["pages"]["desired"]) == (True, 0)


def test_updating_files_needs_no_reload_and_fails_no_request(site_lab: Lab) -> None:
    """The previous version's files stay available, and the program is not restarted."""
    [host] = service_hosts(site_lab, "files")
    count_reloads = "journalctl -u caddy -o cat | grep -c 'admin endpoint started'"  # logged for each configuration load
    probes = {"lb1": count_reloads, host: "systemctl show -P MainPID nexus-svc-files"}
    before = {name: site_lab.run(name, command) for name, command in probes.items()}
    with (
        KeepAliveClients(LoadTarget(BALANCER, PAGES), 4) as pages,
        KeepAliveClients(LoadTarget(BALANCER, APP, "/one.9f3c.js"), 4) as old,
    ):
        write_site(site_lab, "two")
        site_lab.inv_ok("service.deploy", "--yes")
        eventually(
            lambda: fetch_text(PAGES) == fetch_text(APP) == "200 two", describe=lambda: (fetch_text(PAGES), fetch_text(APP))
        )
        eventually(lambda: pages.sent > 100)
    assert (pages.failures, old.failures) == ([], [])
    assert fetch_text(PAGES, "/one.9f3c.js") == fetch_text(PAGES, "/two.9f3c.js") == "200 x"
    assert {name: site_lab.run(name, command) for name, command in probes.items()} == before


def test_missing_files_are_reported_and_restored_by_deploy(site_lab: Lab) -> None:
    site_lab.run("lb1", "rm -rf /var/lib/nexus-static/pages")
    expected = "files of pages"
    try:
        eventually(lambda: expected in site_lab.inv("status").stdout, describe=lambda: site_lab.inv("status").stdout)
    finally:
        site_lab.deploy()
    wait_until_served(site_lab)
