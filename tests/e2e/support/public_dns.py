"""Debian's Knot and Pebble on the lab's spare node, in place of a DNS provider and a public CA."""

from __future__ import annotations

import base64
import json
import secrets
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from tests.e2e.support.lab import Lab

NODE, ZONE, SECRET_NAME = "spare", "lab.test", "DNS_KEY"
_KNOT_DIRECTORY, _PEBBLE_DIRECTORY = "/root/lab-knot", "/root/lab-pebble"
_TRUSTED_FILE = "/usr/local/share/ca-certificates/lab-pebble.crt"
_KNOT_CONFIG = """\
server:
  rundir: {directory}
  listen: {address}@53
database:
  storage: {directory}
key:
  - id: nexus
    algorithm: hmac-sha256
    secret: {key}
acl:
  - id: nexus
    key: nexus
    action: update
zone:
  - domain: {zone}
    file: {directory}/zone
    acl: nexus
"""


@dataclass(frozen=True)
class DnsServer:
    """The authoritative server of ZONE, on port 53 of `address`. `key` is its TSIG secret."""

    lab: Lab
    address: str
    key: str

    def inventory_line(self, **options: object) -> str:
        """Return the `dns` line for hosts.yml, with further keys such as `ttl`."""
        provider = {"server": self.address, "key": "nexus", "secret": f"${{secret:{SECRET_NAME}}}"}
        return f"dns: {json.dumps({'rfc2136': provider, 'zones': [ZONE], **options})}\n"

    def store_key(self) -> None:
        """Set the secret that `inventory_line` refers to."""
        file = self.lab.inventory.with_name("dns.key")
        file.touch(0o600)
        file.write_text(self.key)
        self.lab.inv_ok("secrets.set", SECRET_NAME, "--yes", "--file", str(file))
        file.unlink()

    def lookup(self, name: str, kind: str = "A") -> set[str]:
        return set(self.lab.run(NODE, f"kdig +short @{self.address} {name} {kind}").split())


@contextmanager
def _installed(lab: Lab, packages: str, unit: str, directory: str) -> Iterator[None]:
    apt = "DEBIAN_FRONTEND=noninteractive apt-get -y -qq --no-install-recommends"
    lab.run(
        NODE, f"{{ {apt} install {packages} || {{ {apt} update && {apt} install {packages}; }}; }} && mkdir -p {directory}"
    )
    try:
        yield
    finally:
        lab.run(NODE, f"systemctl stop {unit}; rm -rf {directory}", check=False)


@contextmanager
def dns_server(lab: Lab, address: str, records: Iterable[str] = ()) -> Iterator[DnsServer]:
    """Run Knot at the spare's `address`, as the unit lab-knot. `records` are further lines of the zone file."""
    key, directory = base64.b64encode(secrets.token_bytes(32)).decode(), _KNOT_DIRECTORY
    zone = ["$TTL 5", "@ SOA ns admin 1 60 60 600 1", "@ NS ns", f"ns A {address}", *records, ""]
    with _installed(lab, "knot knot-dnsutils", "lab-knot", directory):
        config = _KNOT_CONFIG.format(directory=directory, address=address, key=key, zone=ZONE)
        lab.run(NODE, f"cat >{directory}/knot.conf", stdin=config)
        lab.run(NODE, f"cat >{directory}/zone", stdin="\n".join(zone))
        lab.run(NODE, f"systemctl stop knot; systemd-run -q --collect --unit=lab-knot knotd -c {directory}/knot.conf")
        lab.eventually(NODE, f"kdig +tcp +short @{address} {ZONE} SOA | grep -q admin")
        yield DnsServer(lab, address, key)


@dataclass(frozen=True)
class AcmeServer:
    """An ACME CA that validates challenges at the addresses in DNS."""

    lab: Lab
    address: str

    def inventory_line(self) -> str:
        return f"https: {{authority: 'https://{self.address}:14000/dir'}}\n"

    def verifies(self, domain: str, balancer: str) -> bool:
        """Return whether the address serves the domain with a valid certificate from this CA."""
        curl = f"curl -sf -m 5 -o /dev/null --cacert {_PEBBLE_DIRECTORY}/root.pem --resolve {domain}:443:{balancer}"
        return bool(self.lab.run(NODE, f"{curl} https://{domain}/ && echo ok", check=False))


@contextmanager
def acme_server(dns: DnsServer, balancers: tuple[str, ...]) -> Iterator[AcmeServer]:
    """Run Pebble beside the DNS server, and make the nodes in `balancers` trust its API."""
    lab, address, directory = dns.lab, dns.address, _PEBBLE_DIRECTORY
    config = {
        "listenAddress": f"{address}:14000",
        "managementListenAddress": f"{address}:15000",
        "certificate": f"{directory}/api.pem",
        "privateKey": f"{directory}/api.key",
        "httpPort": 80,
        "tlsPort": 443,
    }
    # By default, Pebble delays validations, rejects nonces and skips challenges at random.
    environment = "-E PEBBLE_VA_NOSLEEP=1 -E PEBBLE_WFE_NONCEREJECT=0 -E PEBBLE_AUTHZREUSE=0"
    with _installed(lab, "pebble", "lab-pebble", directory):
        certificate = lab.run(
            NODE,
            f"cd {directory} && cat >pebble.json && openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes "
            f"-subj /CN=pebble -addext subjectAltName=IP:{address} -keyout api.key -out api.pem && cat api.pem",
            stdin=json.dumps({"pebble": config}),
        )
        command = f"pebble -config {directory}/pebble.json -dnsserver {address}:53"
        lab.run(NODE, f"systemd-run -q --collect --unit=lab-pebble {environment} {command}")
        lab.eventually(NODE, f"cd {directory} && curl -sf --cacert api.pem -o root.pem https://{address}:15000/roots/0")
        try:
            for node in balancers:
                lab.run(node, f"cat >{_TRUSTED_FILE} && update-ca-certificates", stdin=certificate)
                lab.run(node, "systemctl try-restart caddy", check=False)  # it reads the trust store only at startup
            yield AcmeServer(lab, address)
        finally:
            for node in balancers:
                lab.run(node, f"rm -f {_TRUSTED_FILE}; update-ca-certificates --fresh", check=False)
