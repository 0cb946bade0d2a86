"""Run the distribution's Knot DNS on loopback, with zones that accept signed dynamic updates."""

from __future__ import annotations

import base64
import fcntl
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import dns.message
import dns.query
import dns.tsig
import dns.update
import pytest

from fabfile.session.artifacts.binaries import cache_dir
from nexus_agents.protocol.dns import DnsProvider, DnsSettings, zone_of
from tests.support.local_servers import TIMEOUT, free_ports, wait

ZONES = ("shop.test", "eu.shop.test", "other.test")
_ZONE_FILE = "@ 60 SOA ns.invalid. admin.invalid. 1 60 60 600 60\n@ 60 NS ns.invalid.\n"
_CONFIG = """\
server:
  listen: 127.0.0.1@{port}
  rundir: {directory}
database:
  storage: {directory}
log:
  - target: stderr
    any: info
key:
  - id: nexus
    algorithm: hmac-sha256
    secret: {secret}
acl:
  - id: update
    key: nexus
    action: update
template:
  - id: default
    file: {directory}/zone
    zonefile-sync: -1
    journal-content: none
    acl: update
zone:
"""


@dataclass(frozen=True)
class Knot:
    """A running server. `settings` lets an agent update it."""

    settings: DnsSettings

    def lookup(self, name: str, kind: str = "A") -> list[str]:
        """Return the sorted values in the answer."""
        response = dns.query.tcp(dns.message.make_query(name, kind), "127.0.0.1", TIMEOUT, self.settings.port)
        return sorted(record.to_text().strip('"') for rrset in response.answer for record in rrset)

    def set(self, name: str, kind: str, value: str) -> None:
        """Replace an RRset, as the zone's administrator would."""
        update = dns.update.UpdateMessage(zone_of(name, ZONES), keyring=dns.tsig.Key("nexus", self.settings.secret))
        update.replace(f"{name}.", 3600, kind, value)
        assert dns.query.tcp(update, "127.0.0.1", TIMEOUT, self.settings.port).rcode() == 0

    def is_ready(self) -> bool:
        try:
            return all(self.lookup(zone, "SOA") for zone in ZONES)
        except OSError:
            return False


@contextmanager
def running_knot() -> Iterator[Knot]:
    """Serve the empty ZONES while the block runs. Skips the test if Knot is neither installed nor available from apt."""
    if not (command := _knotd()):
        pytest.skip("knotd is not installed, and apt cannot download it")
    (port,), secret = free_ports(1), base64.b64encode(os.urandom(32)).decode()
    settings = DnsSettings(
        provider=DnsProvider.RFC2136,
        owner="prod",
        zones=ZONES,
        server="127.0.0.1",
        port=port,
        key_name="nexus",
        secret=secret,
    )
    with tempfile.TemporaryDirectory() as directory:  # tmp_path can be too long for the control socket
        Path(directory, "zone").write_text(_ZONE_FILE)
        config = _CONFIG.format(port=port, directory=directory, secret=secret)
        Path(directory, "knot.conf").write_text(config + "".join(f"  - domain: {zone}\n" for zone in ZONES))
        with subprocess.Popen([*command, "-c", f"{directory}/knot.conf"]) as process:
            try:
                knot = Knot(settings)
                wait(lambda: process.poll() is not None or knot.is_ready())
                yield knot
            finally:
                process.kill()


@cache
def _knotd() -> list[str]:
    """Return the command that runs the server, or an empty list."""
    if installed := shutil.which("knotd") or shutil.which("/usr/sbin/knotd"):
        return [installed]
    root = cache_dir(os.environ) / "test-binaries" / "knot"
    root.parent.mkdir(parents=True, exist_ok=True)
    with root.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        try:
            if not root.exists():
                _unpack(root)
        except FileNotFoundError, subprocess.SubprocessError:
            return []
    libraries = ":".join({str(path.parent) for path in root.rglob("lib*.so.*")})
    return ["env", f"LD_LIBRARY_PATH={libraries}", str(root / "usr/sbin/knotd")]


def _unpack(root: Path) -> None:
    """Unpack the package and its missing dependencies. This needs no privileges and installs nothing."""
    with tempfile.TemporaryDirectory(dir=root.parent) as work:
        for name in ("lists", "archives"):
            Path(work, name, "partial").mkdir(parents=True)
        apt = ["apt-get", "-qq", f"-oDir::State::lists={work}/lists", f"-oDir::Cache={work}", "-oDebug::NoLocking=1"]
        subprocess.run([*apt, "update"], check=False, timeout=300)  # an unrelated source may fail
        subprocess.run([*apt, "install", "--download-only", "--no-install-recommends", "knot"], check=True, timeout=300)
        for package in Path(work, "archives").glob("*.deb"):
            subprocess.run(["dpkg-deb", "--extract", package, f"{work}/root"], check=True)
        Path(work, "root").rename(root)
