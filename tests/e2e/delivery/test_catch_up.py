"""Hosts that missed a deploy fetch its artifacts unattended, and take over when the only other one fails."""

from __future__ import annotations

import http.client
import ssl
from collections.abc import Iterator

import pytest

from fabfile.session.workspace.vault import pki
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.built_images import create_context
from tests.e2e.support.lab import Lab, eventually, service_hosts, service_lines
from tests.e2e.support.workloads import set_secret
from tests.support.caddy.server import send_request

ORIGIN, ABSENT, BALANCER_ADDRESS = "w1", ("m1", "w2", "lb1"), "127.0.7.6"
SERVICES = {
    "code": {
        "source": "./code",
        "command": ["python3", "server.py"],
        "port": 8091,
        "domain": "code.lab.test",
        "secret_files": ["PASSWORD"],
    },
    "image": {"build": "image", "port": 8093, "check": "/index.html", "domain": "image.lab.test"},
    "site": {"static": "./site", "domain": "site.lab.test", "tls": {"certificate": "site.pem", "key": "KEY"}},
}
SERVER = """\
import http.server, os
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"VERSION " + open("/run/secrets/PASSWORD", "rb").read())
http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""
Served = tuple[list[str], bytes]  # each service's page, and the site's certificate


@pytest.fixture(scope="module", autouse=True)
def _discard_cluster(baseline: Baseline) -> Iterator[None]:
    yield
    baseline.discard()


def prepare_version(lab: Lab, version: str) -> Served:
    """Change the source, the image, the secret, the site and its certificate."""
    pair = pki.issue_certificate(pki.create_authority("lab"), ("site.lab.test",))
    files = {
        "code/server.py": SERVER.replace("VERSION", version),
        "image/www/index.html": version,
        "site/index.html": version,
        "site.pem": pair.cert,
    }
    for name, text in files.items():
        (lab.inventory.parent / name).parent.mkdir(exist_ok=True)
        (lab.inventory.parent / name).write_text(text)
    set_secret(lab, "KEY", pair.key)
    set_secret(lab, "PASSWORD", f"password-{version}")
    return [f"{version} password-{version}", version, version], ssl.PEM_cert_to_DER_cert(pair.cert)


def served() -> Served | None:
    try:
        responses = [send_request(BALANCER_ADDRESS, 443, f"{name}.lab.test", "/") for name in SERVICES]
    except OSError, http.client.HTTPException:
        return None
    return [response.text for response in responses], responses[-1].certificate


def runs_on_origin(lab: Lab) -> bool:
    try:
        return service_hosts(lab, "code") == service_hosts(lab, "image") == [ORIGIN]
    except ValueError, TypeError:  # Consul is electing a leader
        return False


def missing(lab: Lab) -> set[tuple[str, str, str]]:
    return {(gap["host"], gap["artifact"]["kind"], gap["cause"]) for gap in lab.status().get("missing_artifacts", ())}


def test_hosts_that_missed_a_deploy_catch_up_and_take_over(lab: Lab) -> None:
    lab.inventory.write_text(lab.inventory.read_text().replace("[worker]", "[worker, loadbalancer]", 1))
    create_context(lab, "image")
    prepare_version(lab, "one")
    lab.inventory.with_name("services.yml").write_text("services:\n" + service_lines(SERVICES))
    lab.inv_ok("deploy", "--yes", timeout=600)
    lab.inv_ok("status")

    # The deploy reaches one worker and load balancer, and that host's peers cannot fetch from it yet.
    second = prepare_version(lab, "two")
    lab.run(ORIGIN, "systemctl stop nexus-peer.socket")
    for host in ABSENT:
        lab.run(host, "systemctl stop ssh.socket; systemctl stop ssh", check=False)
    for host in ("m1", "w2"):
        lab.run(host, "systemctl stop nexus-delivery nexus-worker consul; rm -r /var/lib/nexus-releases")
    eventually(lambda: runs_on_origin(lab), 90)
    deploy = lab.inv("service.deploy", "--yes", timeout=300)
    assert (deploy.returncode, "waiting for lb1 to fetch a second copy" in deploy.stderr) == (1, True), deploy.stderr
    for host in ABSENT:
        lab.run(host, "systemctl start ssh consul nexus-delivery" + ("" if host == "lb1" else " nexus-worker"))
    expected = {(host, kind, "no-origin") for host in ("m1", "w2") for kind in ("source", "image")}
    eventually(lambda: missing(lab) == {*expected, ("lb1", "static", "no-origin")}, 90, lambda: lab.inv("status").stdout)
    for command in ("status", "doctor"):
        result = lab.inv(command)
        print(result.stdout)
        assert result.returncode != 0
        assert "no reachable host has a copy" in " ".join(result.stdout.split())

    lab.run(ORIGIN, "systemctl start nexus-peer.socket")
    lab.wait_healthy()
    assert len(lab.run("w2", "ls /var/lib/nexus-releases/code").split()) == 2  # with the rollback version
    assert runs_on_origin(lab)

    lab.run(ORIGIN, "systemctl stop nexus-peer.socket nexus-worker consul; systemctl stop 'nexus-svc-*' nexus-mesh")
    eventually(lambda: served() == second, 120, lambda: (served(), lab.inv("status").stdout))
