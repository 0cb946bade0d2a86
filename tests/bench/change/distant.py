"""Measure the round trips and the upload of deploys by an operator who is far from three hosts."""

from __future__ import annotations

import gzip
import json
import secrets
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from statistics import median

from fabfile.config.model.cluster import ROLES, Cluster
from fabfile.lab.compose import container_name
from tests.bench.change.uplink import Uplink
from tests.bench.harness import machine, tools
from tests.bench.harness.measure import Progress, run
from tests.bench.harness.report import format_number, goal_line, table
from tests.bench.harness.targets import lab_targets, nexus_inventory
from tests.bench.harness.wipe import wipe
from tests.bench.lab.project import check_exit_code
from tests.bench.network.density import run_on_node

NEAR, FAR = 0.1, 0.3  # seconds per round trip
_RATE = 20e6  # bits per second
_IMAGE, _IMAGE_BYTES = "bench-distant", 20_000_000
_WORK = tools.WORK / "distant"
_CHANGE, _NO_CHANGE = "one-line change to two replicas", "no change"
_MAX_ROUND_TRIPS = {_CHANGE: 30, _NO_CHANGE: 15}
_WEB = {
    "source": "./site",
    "command": ["/bin/busybox", "httpd", "-f", "-p", "8080"],
    "port": 8080,
    "replicas": 2,
    "domain": "web.lab.test",
}
_NOTES = """\
- Three hosts have all roles. A TCP relay delays the operator's SSH connections, and limits their total upload to
  20 Mbit/s. The deploy's final request for the URL is not delayed.
- The command is `inv service.deploy`, from its start to its exit. Times are medians. Round trips are the difference of the
  two times, divided by the difference of the delays, so they include the SSH handshake.
- The image is BusyBox with random data. One compressed copy is `docker save` through gzip.
"""


def measure(lab: Cluster, runs: int, progress: Progress) -> list[str]:
    """Return the parts of the Markdown section. Wipes the lab's hosts before and after. Raises NexusError."""
    progress("bench.change: three distant hosts")
    seconds: dict[str, dict[float, list[float]]] = {name: {NEAR: [], FAR: []} for name in _MAX_ROUND_TRIPS}
    with distant_cluster(lab) as uplink:
        for delay in (NEAR, FAR) * runs:
            uplink.round_trip = delay
            change_line()
            for name, samples in seconds.items():
                samples[delay].append(_deploy({"web": _WEB}))
                progress(f"  {name} at {delay * 1000:.0f} ms: {samples[delay][-1]:.1f} s")
        uplink.round_trip = NEAR
        uploaded, compressed = _measure_image(uplink, lab.hosts[0].name)
    return [f"{machine.size()}. Runs per delay: {runs}.", render(seconds, uploaded, compressed), _NOTES]


def render(seconds: Mapping[str, Mapping[float, Sequence[float]]], uploaded: int, compressed: int) -> str:
    """Render the table and the goals. `seconds` has the samples by kind of deploy and by delay; sizes are in bytes."""
    rows, goals = [], []
    for name, samples in seconds.items():
        near, far, limit = median(samples[NEAR]), median(samples[FAR]), _MAX_ROUND_TRIPS[name]
        rows.append([name, format_number(near), format_number(far)])
        count = round((far - near) / (FAR - NEAR))
        goals.append(goal_line(f"{name}, round trips (at most {limit})", limit, count, more_is_better=False))
    goal = f"new image, upload relative to one compressed copy of {compressed / 1e6:.0f} MB (at most 1.1)"
    goals.append(goal_line(goal, 1.1, uploaded / compressed, more_is_better=False))
    return table(("", *(f"at {delay * 1000:.0f} ms, s" for delay in (NEAR, FAR))), rows) + "\n" + "".join(goals)


@contextmanager
def distant_cluster(lab: Cluster) -> Iterator[Uplink]:
    """Deploy the service to three of the lab's hosts, and yield the link to them."""
    shutil.rmtree(_WORK, ignore_errors=True)
    (_WORK / "site").mkdir(parents=True)
    hosts = tuple(replace(host, roles=ROLES) for host in (lab.hosts[-1], *lab.hosts[:2]))
    cluster, known_hosts = replace(lab, name="distant", hosts=hosts, network_range=lab.network), _WORK / "known_hosts"
    wipe(everything := lab_targets(lab, _WORK))
    with Uplink() as uplink:
        uplink.callback(wipe, everything)
        targets = [
            replace(t, port=uplink.relay(t.ssh, t.port), known_hosts=known_hosts) for t in lab_targets(cluster, _WORK)
        ]
        keys = (f"[{t.ssh}]:{t.port} {run_on_node(t.name, 'cat /etc/ssh/ssh_host_ed25519_key.pub')}" for t in targets)
        known_hosts.write_text("".join(keys))
        (_WORK / "hosts.yml").write_text(nexus_inventory(cluster, targets))
        for command in ("deploy", "service.deploy"):  # from the third version on, a deploy also prunes one
            change_line()
            _deploy({"web": _WEB}, command)
        uplink.rate = _RATE
        yield uplink


def change_line() -> None:
    (_WORK / "site/index.html").write_text(secrets.token_hex(4))


def _deploy(services: Mapping[str, object], command: str = "service.deploy") -> float:
    (_WORK / "services.yml").write_text(json.dumps({"services": services}))
    return run(tools.inv(command, (command, "--yes"), _WORK / "hosts.yml", check_exit_code, _WORK / "state"), _WORK).wall


def _measure_image(uplink: Uplink, node: str) -> tuple[int, int]:
    """Return the bytes that the deploy of a new image uploads, and the size of one compressed copy."""
    (context := _WORK / "image").mkdir()
    _docker("cp", "--follow-link", f"{container_name(node)}:/bin/busybox", context)
    (context / "data").write_bytes(secrets.token_bytes(_IMAGE_BYTES))
    (context / "Dockerfile").write_text('FROM scratch\nCOPY busybox data /\nCMD ["/busybox", "sleep", "9999"]\n')
    before = uplink.uploaded
    _deploy({"web": _WEB, "boxed": {"image": _IMAGE, "build": "./image", "replicas": 2}})
    compressed = len(gzip.compress(_docker("save", f"{_IMAGE}:latest")))
    _docker("image", "rm", _IMAGE)
    return uplink.uploaded - before, compressed


def _docker(*arguments: str | Path) -> bytes:
    return subprocess.run(["docker", *arguments], capture_output=True, check=True).stdout
