"""Put the lab into a known state."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from fabfile.lab import compose, demo_services, nodes
from fabfile.lab.keys import key_file, known_hosts_file
from fabfile.session.artifacts.binaries import load_pins
from tests.e2e.support.lab import RELEASES, ROOT, Lab, plain_services
from tests.support.caddy.binaries import CURRENT, caddy_binary

_RECOVERY_SECONDS = 20  # how long the cluster may take to recover without a deploy
# Ends a `check` line. With the defaults, a test would wait 60 s for a held request or the restart of a hung instance.
_SHORT_TIMEOUTS = "timeout: 1s, restart_after: 10s}\n    timeout: 10s\n"


def log(text: str) -> None:
    print(f"lab: {text}", file=sys.stderr, flush=True)


def remove_nodes() -> None:
    """Remove the lab's nodes, if there are any. The engine keeps running."""
    if (file := compose.compose_file(nodes.STATE_DIRECTORY)).exists():
        subprocess.run([*nodes.compose_command(), "down", "--volumes", "--timeout", "0"], check=True, capture_output=True)
        file.unlink()  # while it exists, lab.up refuses another topology or Debian release


def program_settings(directory: Path, *, current_caddy: bool) -> str:
    """Return the lines of hosts.yml that select Consul and Caddy.

    Without them, a deploy uses the upstream releases, or Debian's older packages if those cannot be downloaded.
    NEXUS_TEST_CONSUL and NEXUS_TEST_CADDY name binaries. NEXUS_TEST_RELEASED=1 forbids the fallback.

    Args:
        directory: where a Caddy binary may be unpacked.
        current_caddy: also look for the newest Caddy release on conda-forge.
    """
    lines = []
    for program in ("consul", "caddy"):
        version = load_pins(program).default
        if binary := os.environ.get(f"NEXUS_TEST_{program.upper()}"):
            lines.append(f"{program}: {{binary: {binary}}}")
        elif os.environ.get("NEXUS_TEST_RELEASED"):
            lines.append(f'{program}: {{version: "{version}"}}')
        elif program == "caddy" and current_caddy:
            try:
                lines.append(f"caddy: {{binary: {caddy_binary(CURRENT, directory)}}}")
            except pytest.skip.Exception:
                log(f"Caddy {version} is not available; using Debian's package")
    return "".join(f"\n{line}\n" for line in lines)


@dataclass
class Baseline:
    """Tracks what is on the nodes, and restores them with as little work as is safe.

    Attributes:
        lab: the handle that all tests share.
        settings: lines to append to hosts.yml.
        first_deploy: the output of the most recent deploy to new nodes.
        destroyed: set by a test that removes the cluster, so that a later test gets a new one.
        versions: the Consul and Caddy versions that were seen on the hosts.
    """

    lab: Lab
    settings: str
    first_deploy: str = ""
    versions: set[str] = field(default_factory=set)
    destroyed: bool = False
    _used: bool = False  # pytest-docker has just created the nodes
    _has_services: bool | None = None  # None unless the cluster can be reused

    def discard(self) -> None:
        """Make the next module start from new nodes."""
        self._has_services = None

    def new_nodes(self, *, clouds: bool = False) -> Lab:
        """Replace all nodes and the operator's files. Nothing is deployed. `clouds` is the option of `lab.up`."""
        self.discard()
        if self._used or clouds:
            remove_nodes()
        self._used, self.destroyed = True, False
        shutil.rmtree(self.lab.inventory.parent)
        self.lab.inventory.parent.mkdir(mode=0o700)
        self._start_nodes(clouds=clouds)
        return self.lab

    def cluster(self, *, services: bool) -> Lab:
        """Return the deployed, healthy cluster, with the services hello and boxed if `services` is set.

        The modules of one run share a cluster. A module without services starts from new nodes after one with them, which
        leave accounts and a running Docker behind.
        """
        if not self.destroyed and self._has_services in (False, services):
            self._start_nodes()
            self._deploy(services)
        else:
            self.new_nodes()
            self.first_deploy = self._deploy(services)
            self.versions.add("Consul " + self.lab.run("m1", "consul version").split()[1].lstrip("v"))
            self.versions.add("Caddy " + self.lab.run("lb1", "caddy version").split()[0].lstrip("v"))
        self._has_services = services
        return self.lab

    def check_health(self) -> None:
        """Wait until the cluster is healthy. Deploy if the previous test left something stopped or changed."""
        try:
            self.lab.wait_healthy(_RECOVERY_SECONDS)
        except AssertionError as unhealthy:
            log(f"deploying, because the previous test left the cluster unhealthy: {unhealthy}")
            self.lab.deploy_accepting_risks()
            self.lab.wait_healthy()

    def _start_nodes(self, *, clouds: bool = False) -> None:
        """Start any stopped node, and write the original hosts.yml and known_hosts."""
        nodes.up(log, desired=RELEASES, clouds=clouds)
        shutil.copy(known_hosts_file(nodes.STATE_DIRECTORY), self.lab.inventory.with_name("known_hosts"))
        text = (ROOT / "hosts.yml").read_text().replace(".nexus/lab-nodes/known_hosts", "known_hosts")
        self.lab.inventory.write_text(
            text.replace(".nexus/lab-nodes/id_ed25519", str(key_file(nodes.STATE_DIRECTORY))) + self.settings
        )

    def _deploy(self, services: bool) -> str:
        self.discard()  # a failure below must not leave the cluster marked as reusable
        file = self.lab.inventory.with_name("services.yml")
        if services:
            demo_services.ensure_demo_image()
            file.write_text(plain_services().replace("timeout: 1s}\n", _SHORT_TIMEOUTS))
        else:
            file.unlink(missing_ok=True)
        output = self.lab.deploy_accepting_risks()
        self.lab.wait_healthy()
        return output
