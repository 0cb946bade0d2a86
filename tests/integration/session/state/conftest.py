"""Managers that are directories, and operators who each have a state directory."""

from __future__ import annotations

import subprocess
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import HostError
from fabfile.config.inventory.parser import parse_inventory
from fabfile.config.model.cluster import Cluster
from fabfile.session.ssh import fleet
from fabfile.session.ssh.execute import CommandResult
from fabfile.session.ssh.remote import Remote
from fabfile.session.state import operations
from fabfile.session.state.model import STATE_FILE
from fabfile.session.workspace.vault.store import Vault
from tests.support.platforms import skip_unless_linux

MANAGERS = ("m1", "m2", "m3")


@dataclass
class Site:
    """The hosts m1, m2, m3 and w1. Those in `down` are unreachable, and those in `full` cannot write."""

    root: Path
    down: set[str] = field(default_factory=set)
    full: set[str] = field(default_factory=set)

    def operator(self, name: str, managers: Iterable[str] = MANAGERS, settings: str = "", network: int = 0) -> Cluster:
        """Return a project. Each `network` has its own machines, named like `m1@1`."""
        hosts = "".join(
            f"  {host}: {{ssh: 198.18.{network}.{n}, roles: [{'manager' if host in managers else 'worker'}]}}\n"
            for n, host in enumerate((*MANAGERS, "w1"), 1)
        )
        text, project = f"cluster: prod\n{settings}hosts:\n{hosts}", self.root / name
        return parse_inventory(text, project / "hosts.yml", state_root=project / ".nexus", home=project)[0]

    def deploy(self, cluster: Cluster) -> None:
        """Do to the state what a deploy does."""
        operations.pull_state(cluster)
        operations.push_state(cluster, Vault(cluster.state).ensure(cluster))
        assert operations.push_inventory(cluster, cluster.hosts) == []

    def file(self, host: str) -> Path:
        return self.root / host / STATE_FILE.lstrip("/")

    def versions(self) -> dict[str, bytes]:
        return {host: self.file(host).read_bytes()[:16] for host in (*MANAGERS, "w1") if self.file(host).exists()}


@pytest.fixture(autouse=True)
def _unreachable_managers() -> None:
    """Override the fixture that keeps other tests from reading the state."""


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    skip_unless_linux()
    site = Site(tmp_path)

    def run(remote: Remote, argv: Iterable[str], stdin: Iterable[bytes] = (), *_: Any, **__: Any) -> CommandResult:
        name = f"m{remote.host.ssh[-1]}".replace("m4", "w1")
        name += f"@{remote.host.ssh[-3]}".replace("@0", "")
        if name in site.down:
            raise HostError(name, "there is no route")
        limit = ["sh", "-c", 'trap "" XFSZ; ulimit -f 1; exec "$@"', "sh"] if name in site.full else []
        command = [*limit, *(word or str(tmp_path / name) for word in argv)]
        result = subprocess.run(command, input=b"".join(stdin), capture_output=True, check=False)
        return CommandResult(result.returncode, result.stdout, result.stderr.decode())

    monkeypatch.setattr(Remote, "run", run)
    monkeypatch.setattr(operations, "_SLOW_MANAGER_TIMEOUT", 60)
    yield site
    fleet.close_spare_remotes()
