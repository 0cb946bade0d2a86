"""Measure latency and throughput with and without the mesh, and compare the start of many services with Nomad."""

from __future__ import annotations

import subprocess
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path
from statistics import median

import yaml

from fabfile.config.model.cluster import Cluster
from fabfile.lab.compose import NODES
from tests.bench.harness import machine
from tests.bench.harness.measure import Progress
from tests.bench.harness.report import format_number, goal_line, table
from tests.bench.harness.tools import NEXUS, WORK
from tests.bench.harness.wipe import wipe
from tests.bench.lab.cluster import LabCluster
from tests.bench.lab.project import BenchProject
from tests.bench.network import density
from tests.bench.network.density import NOMAD, Startup, run_on_node

COUNTS = (40, 100)
MEMORY_GOAL = 150  # MB
SERVICE, PORT = "bench-network", 8095
CLIENT, SERVER = "w1", "w2"
TRAFFIC = Path(__file__).with_name("traffic.py")
_NODES = {node.name: node for node in NODES}
_PATH_ROUNDS, _TRANSFER_SECONDS = 3, 2
Startups = Mapping[tuple[int, str], Sequence[Startup]]  # by number of services and tool
NOTES = f"""\
- All paths lead from {CLIENT} to the same instance on {SERVER}, over one TCP connection at a time. The values are medians
  of {_PATH_ROUNDS} rounds. Both ends share this machine's cores, so the throughput shows the CPU cost, not a link's limit.
- Each service is one `busybox httpd` with an HTTP check. The time is that of `inv service.deploy` or `nomad job run`, on an
  empty one-host cluster on the spare node. Every service must then respond to a request.
- Nexus Ops connects over SSH, and gives each instance a sandbox, a network namespace and a DNS name. Nomad runs locally
  with `raw_exec`, host ports, its own service checks and `min_healthy_time = 0`, without TLS or ACLs.
- PSS excludes the services, systemd and its journal. For Nomad, it covers the agent and its helper processes.
  For Nexus Ops, it covers Consul, the agents, DNS and the processes that hold the namespaces. A single host has no mesh,
  so that of {CLIENT} before the transfers is added.
- The lab's nodes share the pages of Python and the system libraries, so a separate server needs somewhat more.
"""


def measure(cluster: Cluster, runs: int, progress: Progress) -> list[str]:
    """Return the parts of the Markdown section. Restores the lab's services and wipes the spare node.

    Raises:
        NexusError: Nomad is unavailable, the lab is not steady, or a command failed.
    """
    nomad = density.find_nomad(progress)
    with closing(LabCluster(cluster)) as lab:
        lab.wait_until_steady(120)
        mesh_megabytes = density.memory(CLIENT, "cgroup", r"/nexus-mesh\.service$")
        in_kernel = "DEVTYPE=wireguard" in lab.run(CLIENT, "cat /sys/class/net/nexus-wg/uevent")
        paths, consul = _measure_paths(lab, progress), lab.watcher().version()
    startups = _measure_startups(cluster, nomad, runs, progress)
    nomad_version = subprocess.run([nomad, "version"], capture_output=True, text=True, check=True).stdout.splitlines()[0]
    mesh = "kernel WireGuard" if in_kernel else "wireguard-go"
    head = f"{machine.size()}. Consul {consul}. {nomad_version}. Mesh: {mesh}. Runs per tool and size: {runs}.\n"
    return [head, paths, *startup_report(startups, mesh_megabytes), NOTES]


def services(shipped: str) -> str:
    """Add the server to the text of services.yml. Its published port is the path that bypasses the mesh."""
    document = yaml.safe_load(shipped)
    document["services"][SERVICE] = {
        "command": ["python3", "-c", f"exec({TRAFFIC.read_text()!r})", str(PORT)],
        "port": PORT,
        "publish": [str(PORT)],
        "labels": {"host": SERVER},
    }
    return yaml.safe_dump(document, sort_keys=False)


def _measure_paths(lab: LabCluster, progress: Progress) -> str:
    project = BenchProject(lab.cluster, WORK / "network")
    samples = defaultdict(list)
    try:
        project.deploy(services(project.shipped))
        entry = lab.watcher().service_entry(SERVICE)
        paths = {
            ("no", "published port"): _NODES[SERVER].cluster,
            ("yes", "instance address"): entry.endpoints[0].address,
            ("yes", "service address"): entry.address,
        }
        for path, address in list(paths.items()) * _PATH_ROUNDS:
            output = run_on_node(CLIENT, f"python3 - {PORT} {address} {_TRANSFER_SECONDS}", TRAFFIC.read_bytes())
            samples[path].append([float(word) for word in output.split()])
            progress(f"  {path[1]}: {samples[path][-1][0]:.2f} ms, {samples[path][-1][2]:.0f} Mbit/s")
    finally:
        project.deploy(project.shipped)
    rows = [[*path, *(format_number(median(v)) for v in zip(*rounds, strict=True))] for path, rounds in samples.items()]
    return table(("mesh", "destination", "round trip ms", "with a new connection ms", "Mbit/s"), rows)


def _measure_startups(cluster: Cluster, nomad: Path, runs: int, progress: Progress) -> Startups:
    inventory = WORK / "density/hosts.yml"
    target = density.write_spare_inventory(cluster, inventory.parent, "density", ("manager", "worker"))
    startups = defaultdict(list)
    try:
        for tool in (NEXUS, NOMAD) * runs:
            wipe([target])
            results = density.measure_nexus(inventory, COUNTS) if tool == NEXUS else density.measure_nomad(nomad, COUNTS)
            for count, startup in results:
                startups[count, tool].append(startup)
                progress(f"  {count} services, {tool}: {startup.seconds:.1f} s, {startup.megabytes:.0f} MB")
    finally:
        wipe([target])
    return startups


def startup_report(startups: Startups, mesh_megabytes: float) -> tuple[str, str]:
    """Return the table and the goals. `mesh_megabytes` is added to the memory of Nexus Ops."""
    rows, goals = [], ""
    for (count, tool), runs in sorted(startups.items()):
        seconds = [run.seconds for run in runs]
        megabytes = max(run.megabytes for run in runs) + (mesh_megabytes if tool == NEXUS else 0)
        rows.append([str(count), tool, *map(format_number, (median(seconds), min(seconds), max(seconds), megabytes))])
        if tool == NEXUS:
            faster = median(other.seconds / own for other, own in zip(startups[count, NOMAD], seconds, strict=True))
            goals += goal_line(f"{count} services, times faster than Nomad (at least 1)", 1, faster)
            memory_goal = f"{count} services, PSS in MB (at most {MEMORY_GOAL})"
            goals += goal_line(memory_goal, MEMORY_GOAL, megabytes, more_is_better=False)
    return table(("services", "tool", "median s", "min", "max", "PSS MB"), rows), goals
