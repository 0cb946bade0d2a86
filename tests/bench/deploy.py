"""bench.deploy: time for three tools to reach the same end state, from wiped hosts and with nothing to change."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from fabfile.config.model.cluster import Cluster
from fabfile.session.workspace.hosts_file import load_hosts_file
from tests.bench.harness import machine, tools
from tests.bench.harness.end_state import EndState, prepare
from tests.bench.harness.measure import Progress, Tool, run, run_rounds
from tests.bench.harness.report import COLUMNS, comparison_rows, goal_line, table
from tests.bench.harness.stats import Sample, ratio
from tests.bench.harness.targets import Target, lab_targets, nexus_inventory
from tests.bench.harness.tools import ANSIBLE, NEXUS, PYINFRA, WORK
from tests.bench.harness.wipe import wipe

Samples = Mapping[str, Sequence[Sample]]
COLD, NO_OP = "cold", "no-op"
_PAUSE = 2.0  # seconds before each run, so that the previous run's processes can exit

NOTES = """Each tool deploys the same files: the Consul binary, its configuration and `consul.service` as Nexus Ops renders
them, and the `consul` user, with the unit enabled and running. *cold*: the hosts are wiped before every run, outside the
measured time. *no-op*: each tool starts from the state that a Nexus Ops deploy has left, and a run counts only if the tool
reports no changes.

- Nexus Ops does more in the measured time. It installs its agents on every host, Caddy on the load balancer and the
  recovery unit, and validates files before installing them (`consul validate`, …). It waits for a leader and a quorum,
  sets up ACLs (bootstrap, policies, a token per host and role), waits for each host to join the cluster, and verifies
  with a second probe that nothing is left to do. The other tools start all hosts at once and finish when systemd has
  started the unit. With `default_policy = "deny"` and no tokens in Consul, their cluster does not work yet.
- Nexus Ops also sets up its WireGuard mesh, tests every link, and runs Consul on the mesh. The other tools create no mesh,
  so in a cold run their `consul.hcl` has the hosts' own addresses instead. The lab's hosts have WireGuard preinstalled.
- The firewall (`firewall: false`) and `services.yml` are disabled, because the other tools deploy nothing comparable.
- Nexus Ops uploads the binary compressed, as it always does. The other tools get the plain file, their usual input.
- Ansible: pipelining, 50 forks, ControlPersist, no fact gathering; the previous run's connections are closed first.
  pyinfra: `-y` (no dry run) and its default parallelism.
- CPU is user + system time on the operator's side, excluding Ansible's ssh master processes. Memory is the peak of the
  largest single process over all runs. The hosts run on the same machine and share its cores.
"""


@dataclass(frozen=True, slots=True)
class Setup:
    """The inputs of every run. `sockets` must be short, because a Unix socket path is limited to 108 bytes."""

    cluster: Cluster
    targets: tuple[Target, ...]
    state: EndState
    binaries: Path
    sockets: Path


def measure(cluster: Cluster, count: int, progress: Progress) -> tuple[str, list[str]]:
    """Run both scenarios and leave the cluster deployed. Return the Consul version and the section's Markdown parts."""
    WORK.mkdir(mode=0o700, parents=True, exist_ok=True)
    binaries = tools.environment(progress)
    targets = lab_targets(cluster, WORK / "files")
    comparable = _without_extras(cluster, targets)
    with tempfile.TemporaryDirectory(prefix="nxb") as sockets:
        _redeploy(comparable, targets, progress)  # first, because the files are rendered from the state after a cold deploy
        setup = Setup(comparable, targets, prepare(comparable, WORK, progress), binaries, Path(sockets))
        progress(f"bench.deploy: {COLD}, {len(targets)} hosts")
        cold = run_rounds(_tools(setup, True), count, WORK, progress, lambda: _wipe_and_pause(targets))
        progress(f"bench.deploy: {NO_OP}")
        _redeploy(comparable, targets, progress)
        no_op = run_rounds(_tools(setup, False), count, WORK, progress, lambda: time.sleep(_PAUSE))
    _redeploy(cluster, targets, progress)
    head = _head(setup, count)
    return setup.state.version, [head, _table({COLD: cold, NO_OP: no_op}), _goals(cold, no_op)]


def _without_extras(cluster: Cluster, targets: Sequence[Target]) -> Cluster:
    """Limit the cluster to what the other tools also deploy. It keeps its state directory, and so its identity."""
    path = WORK / "hosts.yml"
    path.write_text(nexus_inventory(cluster, targets))
    return load_hosts_file(str(path), {**os.environ, "NEXUS_STATE": str(cluster.state.parent)}, WORK)[0]


def _wipe_and_pause(targets: Sequence[Target]) -> None:
    wipe(targets)
    time.sleep(_PAUSE)


def _nexus(cluster: Cluster, expected: str) -> Tool:
    arguments = ("deploy", "--hosts", "all", "--yes")
    return tools.inv(NEXUS, arguments, cluster.source, tools.output_check(expected), cluster.state.parent)


def _tools(setup: Setup, cold: bool) -> list[Tool]:
    targets, state, binaries = setup.targets, setup.state, setup.binaries
    if cold:  # a wiped host has no mesh address that Consul could bind to
        targets = tuple(replace(t, files=state.meshless_directory / t.name) for t in targets)
    return [
        _nexus(setup.cluster, "deployed: " if cold else "nothing changed: "),
        tools.pyinfra(targets, state, binaries, WORK, changing=cold),
        tools.ansible(targets, state, binaries, WORK, setup.sockets, changing=cold),
    ]


def _redeploy(cluster: Cluster, targets: Sequence[Target], progress: Progress) -> None:
    """Wipe and deploy the hosts, which leaves the state in which all three tools must report no changes."""
    wipe(targets)
    sample = run(_nexus(cluster, "deployed: "), WORK)
    progress(f"  wiped, and deployed in {sample.wall:.1f} s")


def _head(setup: Setup, count: int) -> str:
    roles = ", ".join(f"{h.name} [{', '.join(h.roles)}]" for h in setup.cluster.hosts)
    return (
        f"{machine.size()}. Consul {setup.state.version}. {tools.versions(setup.binaries)}. {count} runs per tool "
        f"and scenario.\nHosts: {roles}.\n"
    )


def _table(scenarios: Mapping[str, Samples]) -> str:
    return table(COLUMNS, [row for name, samples in scenarios.items() for row in comparison_rows(name, samples, NEXUS)])


def _goals(cold: Samples, no_op: Samples) -> str:
    def times_faster(samples: Samples, peer: str) -> float:
        return ratio(samples[peer], samples[NEXUS]).median

    no_op_goal = goal_line(f"{NO_OP}, times faster than Ansible (at least 20)", 20, times_faster(no_op, ANSIBLE))
    cold_goal = goal_line(f"{COLD}, times faster than pyinfra (at least 1.5)", 1.5, times_faster(cold, PYINFRA))
    return no_op_goal + cold_goal
