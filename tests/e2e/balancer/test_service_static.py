"""Static files on the load balancer: a static site, and static files in front of a program."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from fabfile.chaos.runner.load import LoadTarget
from tests.e2e.balancer.test_keep_alive import KeepAliveClients
from tests.e2e.balancer.test_route_options import request_site
from tests.e2e.support.lab import Lab, eventually, service_hosts, service_lines

BALANCER, PAGES, APP = "127.0.7.6", "pages.lab.test", "files.lab.test"
_PROGRAM = """
import http.server, os
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"program " + self.path.encode())
    def log_message(self, *args): pass
http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""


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
    eventually(lambda: fetch_text(APP, "/x") == "200 program /x", describe=lambda: fetch_text(APP, "/x"))


def fetch_text(domain: str, path: str = "/") -> str:
    response = request_site(path, domain)
    return f"{response.status} {response.text}" if response else ""


@pytest.fixture(scope="module")
def static_lab(services_lab: Lab) -> Iterator[Lab]:
    """The lab with a static site and a program with static files, which use the same directory."""
    file = services_lab.inventory.parent / "services.yml"
    before = file.read_text()
    program = ["python3", "-c", f"exec({_PROGRAM!r})"]
    entries = {
        "pages": {"static": "./public", "domain": PAGES},
        "files": {"static": "./public", "domain": APP, "command": program, "port": 8097, "check": "/"},
    }
    file.write_text(before + service_lines(entries))
    write_site(services_lab, "one")
    try:
        services_lab.deploy()
        wait_until_served(services_lab)
        yield services_lab
    finally:
        file.write_text(before)
        services_lab.deploy()
        services_lab.run("lb1", "rm -rf /var/lib/nexus-static /var/lib/nexus-balancer/static")


def test_static_files_are_served_and_other_paths_reach_the_program(static_lab: Lab) -> None:
    """Only Caddy can read the files on the host, and a second plan has no changes."""
    wait_until_served(static_lab)
    assert fetch_text(PAGES, "/x") == fetch_text(PAGES, "/.env") == "404 Page not found.\n"
    assert static_lab.run("lb1", "stat -c '%a %U %G' /var/lib/nexus-static") == "750 root caddy\n"
    assert static_lab.inv("plan").returncode == 0
    listed = {s["name"]: s for s in json.loads(static_lab.inv("service.list", "--json").stdout)}
    assert (listed["pages"]["static"], listed["pages"]["desired"]) == (True, 0)


def test_updating_files_needs_no_reload_and_fails_no_request(static_lab: Lab) -> None:
    """The previous version's files stay available, and the program is not restarted."""
    [host] = service_hosts(static_lab, "files")
    count_reloads = "journalctl -u caddy -o cat | grep -c 'admin endpoint started'"  # logged for each configuration load
    probes = {"lb1": count_reloads, host: "systemctl show -P MainPID nexus-svc-files"}
    before = {name: static_lab.run(name, command) for name, command in probes.items()}
    with (
        KeepAliveClients(LoadTarget(BALANCER, PAGES), 4) as pages,
        KeepAliveClients(LoadTarget(BALANCER, APP, "/one.9f3c.js"), 4) as old,
    ):
        write_site(static_lab, "two")
        static_lab.inv_ok("service.deploy", "--yes")
        eventually(
            lambda: fetch_text(PAGES) == fetch_text(APP) == "200 two", describe=lambda: (fetch_text(PAGES), fetch_text(APP))
        )
        eventually(lambda: pages.sent > 100)
    assert (pages.failures, old.failures) == ([], [])
    assert fetch_text(PAGES, "/one.9f3c.js") == fetch_text(PAGES, "/two.9f3c.js") == "200 x"
    assert {name: static_lab.run(name, command) for name, command in probes.items()} == before


def test_missing_files_are_reported_and_restored_by_deploy(static_lab: Lab) -> None:
    static_lab.run("lb1", "rm -rf /var/lib/nexus-static/pages")
    expected = "cannot serve the files of pages"
    try:
        eventually(lambda: expected in static_lab.inv("status").stdout, describe=lambda: static_lab.inv("status").stdout)
    finally:
        static_lab.deploy()
    wait_until_served(static_lab)
