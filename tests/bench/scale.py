"""bench.scale: how the time and memory of a no-op run grow with the fleet, simulated by one node at N addresses."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from fabfile.workspace.hosts_file import load_hosts_file
from tests.bench.harness import machine, tools
from tests.bench.harness.end_state import EndState, prepare
from tests.bench.harness.measure import Progress, run, run_rounds
from tests.bench.harness.report import COLUMNS, comparison_rows, goal_line, table
from tests.bench.harness.stats import Sample, ratio, spread
from tests.bench.harness.targets import Target
from tests.bench.harness.tools import NEXUS, PYINFRA, WORK
from tests.bench.harness.wipe import wipe
from tests.bench.lab import endpoints

_PAUSE = 2.0  # seconds before each run, so that the previous run's sshd sessions can exit
Samples = Mapping[str, Sequence[Sample]]

NOTES = """The first endpoint is a real node, the lab's spare. The others are served by a caching SSH server on the same
machine, which runs each command on that node once and returns the same result to all endpoints for 10 s. Otherwise the
benchmark would measure one machine doing the work of N hosts. A small TCP forwarder exposes them at N addresses and adds
the round-trip delay. CPU and memory are for the operator's side only. A 2 s pause before each run lets the previous run's
sessions end.

- Nexus Ops runs `inv plan --json --brief`: it probes every endpoint, renders every host's files, and prints the
  differences. `inv deploy` does the same before it reports that nothing changed. Here there is slightly more work: one
  machine can match only one host, so the other N - 1 endpoints differ in about a dozen small files, including certificates.
  The node is deployed as a single host, so for N > 1 every endpoint also lacks the mesh's key, peer list and unit.
  These are listed without diffs, because pyinfra prints none either. A run counts only if all N endpoints differ, or none
  for N = 1. The firewall is disabled (`firewall: false`), because pyinfra deploys nothing comparable.
- pyinfra runs the operations for Consul (user, directory, binary, configuration, unit, service) with `-y`, its default
  parallelism, and the same files for all endpoints. A run counts only if no operation changed anything. pyinfra hashes
  the binary on every endpoint in every run (68 MB for Consul 1.8.7). With Nexus Ops, the host reads the ledger of the
  last deploy and hashes only files whose inode, size or timestamps have changed.
- CPU is user + system time on the operator's side, excluding the forwarder. Memory is the peak of the largest single
  process over all runs.
"""


def measure(counts: Sequence[int], delays: Sequence[int], count: int, progress: Progress) -> list[str]:
    """Deploy to the spare node, measure each size and delay, and wipe the node. Return the section's Markdown parts."""
    work = WORK / "scale"
    work.mkdir(mode=0o700, parents=True, exist_ok=True)
    binaries = tools.environment(progress)
    node = endpoints.spare_node(work / "known_hosts")
    try:
        wipe([node])
        with endpoints.caching_server(node, binaries / "python", work / "ssh-server.log") as server:
            with endpoints.forwarding(node, server, max(counts), 0, work / "forward.log"):
                state = _deploy(node, work, progress)
            results: dict[tuple[int, int], Samples] = {}
            for ms in delays:
                with endpoints.forwarding(node, server, max(counts), ms, work / "forward.log"):
                    for size in counts:
                        progress(f"bench.scale: {size} endpoints, {ms} ms round trip")
                        results[size, ms] = _measure_size(size, count, node, state, binaries, work, progress)
    finally:
        wipe([node])
    head = f"{machine.size()}. Consul {state.version}. {tools.versions(binaries)}. {count} runs per tool and size.\n"
    rows = [row for (size, ms), samples in results.items() for row in comparison_rows(f"{size}, {ms} ms", samples, NEXUS)]
    return [head, table(("endpoints, round trip", *COLUMNS[1:]), rows), goals(results), NOTES]


def _inventory(count: int, node: Target, work: Path) -> Path:
    path = work / f"hosts-{count}.yml"
    path.write_text(endpoints.inventory(count, node.key, node.known_hosts))
    return path


def _deploy(node: Target, work: Path, progress: Progress) -> EndState:
    """Deploy the first endpoint with Nexus Ops. Both tools must then report no changes there."""
    path = _inventory(1, node, work)
    arguments = ("deploy", "--hosts", "all", "--yes")
    run(tools.inv("deploy", arguments, path, tools.output_check("deployed: "), work / "state"), work)
    cluster, _ = load_hosts_file(str(path), {**os.environ, "NEXUS_STATE": str(work / "state")}, work)
    return prepare(cluster, work, progress)


def _measure_size(
    size: int, count: int, node: Target, state: EndState, binaries: Path, work: Path, progress: Progress
) -> dict[str, list[Sample]]:
    changes = size if size > 1 else 0  # with peers, the real node lacks the mesh too
    check = tools.output_check(f'"changes": {changes},', codes=(2,) if changes else (0,))
    arguments = ("plan", "--hosts", "all", "--json", "--brief")
    nexus = tools.inv(NEXUS, arguments, _inventory(size, node, work), check, work / "state")
    run(nexus, work)  # certificates of new hosts are created once, outside the measured runs
    targets = endpoints.endpoints(node, size)
    peer = tools.pyinfra(targets, state, binaries, work, changing=False)
    return run_rounds([nexus, peer], count, work, progress, lambda: time.sleep(_PAUSE))


def goals(results: Mapping[tuple[int, int], Samples]) -> str:
    """Return the goal lines for the results at 100 and 1,000 endpoints. `results` is keyed by (endpoints, ms)."""
    lines = ""
    for (size, ms), samples in results.items():
        nexus, label = samples[NEXUS], f"{size} endpoints, {ms} ms"
        if size == 100:
            faster = ratio(samples[PYINFRA], nexus).median
            lines += goal_line(f"{label}, times faster than pyinfra (at least 12)", 12, faster)
            memory = max(s.memory for s in nexus)
            lines += goal_line(f"{label}, Nexus Ops memory in MB (at most 200)", 200, memory, more_is_better=False)
        if size == 1000:
            cpu = spread([s.cpu for s in nexus]).median
            lines += goal_line(f"{label}, Nexus Ops CPU in s (at most 10)", 10, cpu, more_is_better=False)
    return lines
