"""The cluster provides the secrets and certificates of its services, without the project that deployed them."""

from __future__ import annotations

import http.client
import ssl
from pathlib import Path

from fabfile.lab import compose
from fabfile.session.workspace.vault import pki
from tests.e2e.support.backups import write_project
from tests.e2e.support.lab import Lab, eventually
from tests.e2e.support.workloads import set_secret
from tests.support.caddy.server import send_request

HOST, DOMAIN = "lb1", "stored.lab.test"
DIRECTORIES = "/etc/nexus/services /etc/nexus/certificates"
WEB = {
    "command": ["sh", "-c", 'exec python3 -m http.server -d /run/secrets "$PORT"'],
    "port": 8091,
    "domain": DOMAIN,
    "secret_files": ["PASSWORD"],
    "tls": {"certificate": "site.pem", "key": "KEY"},
}


def prepare_version(lab: Lab, password: str) -> tuple[str, bytes]:
    """Set the password and a new certificate. Returns what `served` returns once they are deployed."""
    pair = pki.issue_certificate(pki.create_authority("lab"), (DOMAIN,))
    lab.inventory.with_name("site.pem").write_text(pair.cert)
    set_secret(lab, "KEY", pair.key)
    set_secret(lab, "PASSWORD", password)
    return password, ssl.PEM_cert_to_DER_cert(pair.cert)


def served() -> tuple[str, bytes] | None:
    address = next(node.ssh for node in compose.NODES if node.name == HOST)
    try:
        response = send_request(address, 443, DOMAIN, "/PASSWORD")
    except OSError, http.client.HTTPException:
        return None
    return response.text, response.certificate


def test_deployed_and_restored_versions_get_their_files_from_consul(fresh_lab: Lab, tmp_path: Path) -> None:
    lab, snapshot = fresh_lab, str(tmp_path / "first.snap")
    write_project(lab, roles={HOST: ["manager", "worker", "loadbalancer"]}, backups={}, services={"web": WEB})
    first = prepare_version(lab, "password-one")
    lab.deploy()
    eventually(lambda: served() == first, describe=served)
    lab.inv_ok("snapshot.save", snapshot)

    generation = lab.run(HOST, "readlink /var/lib/nexus/current")
    second = prepare_version(lab, "password-two")
    lab.deploy()
    eventually(lambda: served() == second, describe=served)
    assert lab.run(HOST, "readlink /var/lib/nexus/current") == generation
    assert lab.run(HOST, "stat -c '%a %U %G' /etc/nexus/certificates/*/*") == "440 root caddy\n"

    set_secret(lab, "PASSWORD", "password-undeployed")
    lab.inventory.with_name("services.yml").unlink()
    lab.run(HOST, f"rm -r {DIRECTORIES}")
    assert "web.secrets-" in lab.inv("doctor", "--json").stdout
    lab.deploy()
    found = lab.run(HOST, "grep -rhoE 'password-(two|undeployed)' /etc/nexus/services /var/lib/nexus/store /var/lib/consul")
    assert found.split() == ["password-two"]

    lab.run(HOST, f"rm -r {DIRECTORIES}")
    lab.inv_ok("snapshot.restore", snapshot, "--yes")
    eventually(lambda: served() == first, describe=served)
