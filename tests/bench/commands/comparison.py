"""Time the slowest commands with two releases, in alternating rounds on the small cluster."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median

from fabfile.config.model.cluster import Cluster
from tests.bench.commands import cluster as setup
from tests.bench.commands.benchmark import run_round
from tests.bench.commands.cases import CASES
from tests.bench.harness import machine, tools
from tests.bench.harness.measure import Progress
from tests.bench.harness.report import format_number, table

_COMMANDS = {"doctor", "verify", "deploy", "service.restart", "volume.restore", "volume.move", "service.deploy"}
_COMMANDS |= {"app.remove", "add-worker", "host.remove"}
_NOTES = "- Times are medians in seconds, from nearby. Each round sets up a new cluster, and the releases alternate.\n"


def measure(lab: Cluster, other: Path, runs: int, progress: Progress) -> list[str]:
    """Return the parts of the Markdown section. Wipes the lab's hosts before and after. Raises NexusError."""
    cases = [case for case in CASES if case.command.split()[0] in _COMMANDS]
    programs = {"other": setup.install(other, "other"), "this": setup.install(tools.ROOT)}
    seconds: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for release in [*programs] * runs:
        progress(f"bench.commands: {release} release")
        with setup.demo_cluster(lab, programs[release]) as cluster:
            for name, (own, _) in run_round(cluster, cases, progress).items():
                seconds[name][release].append(own)
    return [f"{machine.size()}. Rounds: {runs}.", render(seconds), _NOTES]


def render(seconds: Mapping[str, Mapping[str, Sequence[float]]]) -> str:
    """Render the medians of each command by release, and their ratio."""
    medians = {name: (median(by_release["other"]), median(by_release["this"])) for name, by_release in seconds.items()}
    rows = [[name, *map(format_number, (other, this, this / other))] for name, (other, this) in medians.items()]
    return table(("", "other release", "this release", "ratio"), rows)
