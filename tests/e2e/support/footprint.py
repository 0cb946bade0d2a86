"""Measure the agents' memory and CPU usage."""

from __future__ import annotations

import os
import time
from typing import NamedTuple

from tests.e2e.support.lab import HOSTS, Lab

AGENTS = ("orchestrator", "worker", "router", "balancer", "alerts", "metrics", "delivery")
# Prints one line per running agent: name, CPU time in clock ticks (including exited children), and RSS in kB.
_COUNTS = f"""
for agent in {" ".join(AGENTS)}; do
  pid=$(systemctl show -P MainPID nexus-$agent)
  [ $pid = 0 ] || echo $agent $(awk '{{print $14+$15+$16+$17}}' /proc/$pid/stat) $(ps -o rss= $pid)
done
"""


class Footprint(NamedTuple):
    megabytes: float
    percent_of_core: float


def footprints(lab: Lab, seconds: float) -> dict[tuple[str, str], Footprint]:
    """Measure for `seconds`, and return the usage by (agent, host)."""
    before = _counts(lab)
    time.sleep(seconds)
    ticks_of_core = os.sysconf("SC_CLK_TCK") * seconds
    return {
        key: Footprint(kilobytes / 1000, 100 * (ticks - before[key][0]) / ticks_of_core)
        for key, (ticks, kilobytes) in _counts(lab).items()
    }


def _counts(lab: Lab) -> dict[tuple[str, str], tuple[int, int]]:
    lines = [(host, line.split()) for host in HOSTS for line in lab.run(host, _COUNTS).splitlines()]
    return {(agent, host): (int(ticks), int(kilobytes)) for host, (agent, ticks, kilobytes) in lines}
