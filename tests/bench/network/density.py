"""Start many services on the lab's spare node, with Nexus Ops and with Nomad."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from fabfile.common.errors import NexusError
from fabfile.config.model.cluster import Cluster, Role
from fabfile.lab.compose import NODES, SPARE
from tests.bench.harness import tools
from tests.bench.harness.measure import Progress, run
from tests.bench.harness.targets import Target, lab_targets, nexus_inventory
from tests.bench.lab.project import check_exit_code
from tests.e2e.support.namespaces import exec_argv

NOMAD, NOMAD_VERSION = "Nomad", "1.11.3"
SPARE_NODE = next(node for node in NODES if node.name == SPARE)
_HERE = Path(__file__).parent
_NOMAD_UNIT = "nexus-bench-nomad"
NOMAD_DIRECTORY = f"/var/tmp/{_NOMAD_UNIT}"
_NOMAD = f"{NOMAD_DIRECTORY}/nomad"
_PLATFORM_UNITS = r"/(consul|nexus-(orchestrator|worker|router|dns|alerts|metrics|netns@.*))\.service$"
_TIMEOUT = 300  # seconds
_SECOND = 10**9  # Nomad's durations are nanoseconds
_CHECK_PATH = "/passwd"


@dataclass(frozen=True, slots=True)
class Startup:
    """The seconds until a tool reported all services as healthy, and the PSS of the tool's own processes then, in MB."""

    seconds: float
    megabytes: float


def find_nomad(progress: Progress) -> Path:
    """Return Nomad from PATH, or install it from conda-forge. Raises NexusError if neither works."""
    prefix = tools.WORK / f"nomad-{NOMAD_VERSION}"
    program = Path(shutil.which("nomad") or prefix / "bin/nomad")
    if not program.exists() and shutil.which("micromamba"):
        progress(f"bench: installing Nomad {NOMAD_VERSION}")
        argv = ["micromamba", "create", "-y", "-q", "-p", os.fspath(prefix), "-c", "conda-forge", f"nomad={NOMAD_VERSION}"]
        subprocess.run(argv, check=False)
    if not program.exists():
        raise NexusError("Nomad is not installed", "put `nomad` or `micromamba` on PATH")
    return program


def run_on_node(node: str, script: str, stdin: bytes = b"") -> str:
    """Run a shell script as root, and return its stdout. Raises NexusError if it fails."""
    argv = [*exec_argv(node), "timeout", str(_TIMEOUT), "sh", "-ec", script]
    result = subprocess.run(argv, input=stdin, capture_output=True, check=False)
    if problem := check_exit_code(result.returncode, (result.stdout + result.stderr).decode(errors="replace")):
        raise NexusError(f"{node}: {script.splitlines()[0][:80]}: {problem}")
    return result.stdout.decode()


def write_spare_inventory(lab: Cluster, directory: Path, name: str, roles: tuple[Role, ...]) -> Target:
    """Write hosts.yml and known_hosts for a cluster that consists of the spare node, and return that node."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    host = replace(lab.hosts[0], name=SPARE, ssh=SPARE_NODE.ssh, roles=roles)
    single = replace(lab, name=name, hosts=(host,), network_range=lab.network)
    target = replace(lab_targets(single, directory)[0], known_hosts=directory / "known_hosts")
    target.known_hosts.write_text(f"{host.ssh} {run_on_node(SPARE, 'cat /etc/ssh/ssh_host_ed25519_key.pub')}")
    (directory / "hosts.yml").write_text(nexus_inventory(single, [target]))
    return target


def memory(node: str, file: str, pattern: str) -> float:
    """Return the total PSS in MB of the processes whose file in /proc matches the pattern."""
    return int(run_on_node(node, shlex.join(["sh", "-s", file, pattern]), (_HERE / "memory.sh").read_bytes())) * 1024 / 1e6


def _server(port: str) -> list[str]:
    return ["/bin/busybox", "httpd", "-f", "-p", port, "-h", "/etc"]


def nexus_services(count: int) -> str:
    """Return a services.yml with `count` services on the same port."""
    service = {"command": _server("8080"), "port": 8080, "check": {"http": _CHECK_PATH, "interval": "2s", "timeout": "2s"}}
    return json.dumps({"services": {f"s{number}": service for number in range(count)}})


def nomad_job(count: int) -> str:
    """Return the equivalent Nomad job. An allocation is healthy as soon as its check passes."""
    command, *arguments = _server("127.0.0.1:${NOMAD_PORT_http}")
    task = {
        "Name": "server",
        "Driver": "raw_exec",
        "Config": {"command": command, "args": arguments},
        "Resources": {"CPU": 10, "MemoryMB": 32},
        "LogConfig": {"MaxFiles": 1, "MaxFileSizeMB": 1},
    }
    check = {"Type": "http", "Path": _CHECK_PATH, "Interval": 2 * _SECOND, "Timeout": 2 * _SECOND}
    groups = [
        {
            "Name": f"s{number}",
            "Update": {"MinHealthyTime": 0},
            "EphemeralDisk": {"SizeMB": 10},
            "Networks": [{"DynamicPorts": [{"Label": "http"}]}],
            "Services": [{"Name": f"s{number}", "Provider": "nomad", "PortLabel": "http", "Checks": [check]}],
            "Tasks": [task],
        }
        for number in range(count)
    ]
    return json.dumps({"Job": {"ID": "bench", "TaskGroups": groups}})


def measure_nexus(inventory: Path, counts: Sequence[int]) -> Iterator[tuple[int, Startup]]:
    """Deploy a one-host cluster to the blank spare node, and start each number of services from none."""

    def deploy(command: str, count: int) -> float:
        inventory.with_name("services.yml").write_text(nexus_services(count))
        tool = tools.inv(command, (command, "--yes"), inventory, check_exit_code, inventory.with_name("state"))
        return run(tool, inventory.parent).wall

    shutil.rmtree(inventory.with_name("state"), ignore_errors=True)
    for count in counts:
        deploy("deploy", 0)
        _wait_for_no_servers()
        seconds = deploy("service.deploy", count)
        _require_responses("""awk '$2 ~ /^s[0-9]+$/ { print $1 ":8080" }' /run/nexus-router/dns/hosts""", count)
        yield count, Startup(seconds, memory(SPARE, "cgroup", _PLATFORM_UNITS))


def measure_nomad(program: Path, counts: Sequence[int]) -> Iterator[tuple[int, Startup]]:
    """Start each number of services with a new Nomad agent on the spare node."""
    for count in counts:
        with nomad_agent(program):
            started = time.monotonic()
            run_on_node(SPARE, f"{_NOMAD} job run -json -", nomad_job(count).encode())
            seconds = time.monotonic() - started
            _require_responses("ss -Hltnp | awk '/busybox/ { print $4 }'", count)
            yield count, Startup(seconds, memory(SPARE, "comm", "^nomad$"))


@contextmanager
def nomad_agent(program: Path) -> Iterator[None]:
    """Run a new Nomad agent on the spare node. Its binary is in NOMAD_DIRECTORY, which is removed afterwards."""

    def script(verb: str) -> None:
        run_on_node(SPARE, f"sh -s {verb} {_NOMAD_UNIT} {NOMAD_DIRECTORY}", (_HERE / "nomad.sh").read_bytes())

    script("stop")
    try:
        run_on_node(SPARE, f"install -D /dev/stdin {_NOMAD}", program.read_bytes())
        run_on_node(SPARE, f"cat >{_NOMAD}.hcl", (_HERE / "nomad.hcl").read_bytes())
        script("start")
        yield
    finally:
        script("stop")


def _wait_for_no_servers() -> None:
    run_on_node(SPARE, "while systemctl list-units --no-legend 'nexus-svc-*' 'nexus-netns@*' | grep -q .; do sleep 1; done")


def _require_responses(list_addresses: str, count: int) -> None:
    """Raise NexusError unless `count` of the ADDRESS:PORT lines that the command prints respond."""
    request = f"curl -s -m 5 -o /dev/null -w '%{{http_code}}\\n' http://$address{_CHECK_PATH} || :"
    responding = run_on_node(SPARE, f"for address in $({list_addresses}); do {request}; done").split().count("200")
    if responding != count:
        raise NexusError(f"{count} services were reported as healthy, but {responding} respond")
