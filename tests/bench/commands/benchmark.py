"""Time each command beside its job by hand, on the small and the large cluster, from nearby and from far away."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from statistics import median

from fabfile.config.model.cluster import Cluster
from tests.bench.commands import cluster as setup
from tests.bench.commands.cases import CASES, Case
from tests.bench.harness import machine, tools
from tests.bench.harness.measure import Progress, run
from tests.bench.harness.report import format_number, goal_line, table

DELAYS = {"near": 0.0, "far": 0.1}  # seconds per round trip
SIZES = ("small", "large")
_MAX_GROWTH = 1.5
_STOPPED = " (its service is stopped)"
_NOTES = f"""\
- Times are medians in seconds, of the installed `nexus` from its start to its exit. Each is followed by the same job by
  hand, in parentheses: one `ssh` to one worker, which runs the script in `tests/bench/commands/cases.py`. That script
  handles one plain unit on one host, so it is a lower bound.
- Small is the demo's cluster, with one more service, whose volume has one byte. Large adds {setup.APPLICATIONS} applications
  of {setup.SERVICES_EACH} services and {setup.VOLUMES_EACH} volumes each, and that volume has {setup.BACKUPS} backups.
- All connections pass a TCP relay. Far adds 100 ms to each round trip.
- A stop is as long as the command reports: from its request to stop until it has seen the service ready.
"""
Seconds = Mapping[tuple[str, str], Sequence[tuple[float, float]]]  # (row, column) -> (Nexus Ops, by hand) in each round


def measure(lab: Cluster, runs: int, progress: Progress) -> list[str]:
    """Return the parts of the Markdown section. Wipes the lab's hosts before and after. Raises NexusError."""
    seconds: dict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)
    with setup.demo_cluster(lab, setup.install(tools.ROOT)) as cluster:
        for size in SIZES:
            if size == "large":
                cluster.uplink.round_trip = 0
                cluster.grow()
            for distance in [*DELAYS] * runs:
                cluster.uplink.round_trip = DELAYS[distance]
                for name, pair in run_round(cluster, CASES, progress).items():
                    seconds[name, f"{size}, {distance}"].append(pair)
    return [f"{machine.size()}. Rounds: {runs}.", render(seconds), _NOTES]


def run_round(cluster: setup.BenchCluster, cases: Sequence[Case], progress: Progress) -> dict[str, tuple[float, float]]:
    """Run each command and then its job by hand, and return both times by row."""
    pairs = {}
    for case in cases:
        cluster.prepare(case)
        own = run(cluster.tool(case.command, case.project), setup.WORK).wall
        pairs[case.name] = own, run(cluster.by_hand(case.by_hand), setup.WORK).wall
        if stopped := re.search(r"was stopped for ([\d.]+) s", cluster.last_output):
            pairs[case.name + _STOPPED] = float(stopped[1]), 0.0
        progress(f"  {case.name:<42} {own:5.1f} s, by hand {pairs[case.name][1]:4.1f} s  {stopped[0] if stopped else ''}")
    return pairs


def render(seconds: Seconds) -> str:
    """Render the table, and the goal for the commands about one service."""
    rows, columns = ([*dict.fromkeys(key[index] for key in seconds)] for index in (0, 1))
    medians = {key: [median(values) for values in zip(*pairs, strict=True)] for key, pairs in seconds.items()}

    def cell(row: str, column: str) -> str:
        own, by_hand = medians.get((row, column), (0.0, 0.0))
        return f"{format_number(own)} ({format_number(by_hand)})" if by_hand else format_number(own) if own else ""

    growth = {
        case.name: medians[case.name, "large, near"][0] / medians[case.name, "small, near"][0]
        for case in CASES
        if case.is_about_one_service and (case.name, "large, near") in medians
    }
    goals = (
        goal_line(f"`{name}`, large against small (at most {_MAX_GROWTH})", _MAX_GROWTH, ratio, more_is_better=False)
        for name, ratio in growth.items()
    )
    return table(("", *columns), [[row, *(cell(row, column) for column in columns)] for row in rows]) + "\n" + "".join(goals)
