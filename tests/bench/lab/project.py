"""Deploy to the lab from a separate project directory, so that the shipped services.yml stays unchanged."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import yaml

from fabfile.common.errors import NexusError
from fabfile.config.model.cluster import Cluster
from fabfile.session.workspace.services_file import SERVICES_FILE
from tests.bench.harness import tools
from tests.bench.harness.measure import run
from tests.bench.harness.stats import Sample
from tests.bench.harness.targets import lab_targets, nexus_inventory

_UNRELATED = "unrelated:default"  # the risk of the first deploy, if the lab's services were deployed from Git


class BenchProject:
    """A directory with a benchmark's hosts.yml and services.yml.

    Args:
        hosts: The text of hosts.yml. By default it only lists the cluster's hosts.

    Attributes:
        shipped: The text of the cluster's original services.yml.
    """

    def __init__(self, cluster: Cluster, directory: Path, hosts: str = "") -> None:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.directory, self._state = directory, cluster.state.parent
        self._inventory = directory / "hosts.yml"
        self._inventory.write_text(hosts or nexus_inventory(cluster, lab_targets(cluster, directory), cluster.firewall))
        origin = cluster.source.parent
        self.shipped = (origin / SERVICES_FILE).read_text(encoding="utf-8")
        link_sources(self.shipped, origin, directory)

    def deploy(self, text: str) -> None:
        """Deploy `text` as services.yml. Raises NexusError if that fails."""
        (self.directory / SERVICES_FILE).write_text(text, encoding="utf-8")
        try:
            self.inv("service.deploy", "--yes")
        except NexusError as error:
            if _UNRELATED not in error.message:
                raise
            self.inv("service.deploy", "--yes", "--accept-risk", _UNRELATED)

    def inv(self, *arguments: str, check: Callable[[int, str], str] | None = None) -> Sample:
        """Run and measure an `inv` command. `check` is as in `measure.Tool`; by default the exit code must be 0."""
        tool = tools.inv(arguments[0], arguments, self._inventory, check or check_exit_code, self._state)
        # Inside the repository, this directory would count as a checkout that lacks the lab's uncommitted changes.
        outside_git = {"GIT_CEILING_DIRECTORIES": str(self.directory.parent)}
        return run(replace(tool, env={**tool.env, **outside_git}), self.directory)


def link_sources(text: str, origin: Path, directory: Path) -> None:
    """Symlink each `source` of the services.yml `text` from `origin` into `directory`."""
    for service in ((yaml.safe_load(text) or {}).get("services") or {}).values():
        if isinstance(service, dict) and "source" in service:
            link = directory / service["source"]
            link.parent.mkdir(parents=True, exist_ok=True)
            link.unlink(missing_ok=True)
            link.symlink_to(origin / service["source"])


def check_exit_code(code: int, output: str) -> str:
    """Return an error message unless the exit code is 0. For use as a `Tool.check`."""
    return f"exit code {code}: {tools.last_line(output)}" if code else ""
