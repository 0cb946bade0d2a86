"""Set up the demo's cluster behind a link with an adjustable delay, and grow it to the large one."""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

import yaml

from fabfile.config.model.cluster import Cluster
from fabfile.lab import demo_services
from fabfile.lab.compose import NODES, SPARE
from tests.bench.change.uplink import Uplink
from tests.bench.commands.cases import SET_UP, Case
from tests.bench.harness import tools
from tests.bench.harness.measure import Tool, run
from tests.bench.harness.targets import Target, lab_targets, nexus_inventory, ssh_argv
from tests.bench.harness.wipe import wipe
from tests.bench.lab.project import check_exit_code, link_sources
from tests.bench.network.density import run_on_node

WORK = tools.WORK / "commands"
APPLICATIONS, SERVICES_EACH, VOLUMES_EACH, BACKUPS = 10, 5, 2, 1000
_SERVER = {"command": ["/bin/busybox", "httpd", "-f", "-p", "8080"], "port": 8080, "check": {"tcp": True, "interval": "1s"}}
_STORE = {
    **_SERVER,
    "command": ["sh", "-c", "[ -e /srv/data/byte ] || printf x >/srv/data/byte; exec /bin/busybox httpd -f -p 8080"],
    "volumes": [{"source": "data", "target": "/srv/data", "backup": {"every": "1d", "keep": "30d"}}],
}
_BY_HAND = "set -e; mkdir -p /var/tmp/by-hand; cd /var/tmp/by-hand; export RESTIC_REPOSITORY=repo RESTIC_PASSWORD=x\n"
_BY_HAND += "PATH=$PATH:/usr/sbin:/usr/local/lib/nexus\n"
# Retagging replaces each snapshot with a new one, so putting the originals back doubles their number.
_MULTIPLY_BACKUPS = """
cd /var/lib/nexus-backups/volume-data; export RESTIC_REPOSITORY=.; PATH=$PATH:/usr/local/lib/nexus; owner=$(stat -c %u:%g .)
while count=$(ls snapshots | wc -l); [ "$count" -lt {total} ]; do
  cp -a snapshots /var/tmp/snapshots
  restic --no-cache tag -q --add "copy$count" $(ls snapshots | head -n $(({total} - count)))
  cp -an /var/tmp/snapshots/. snapshots; rm -r /var/tmp/snapshots
done; chown -R "$owner" .
"""


@dataclass(frozen=True)
class BenchCluster:
    """A deployed cluster. `spare` has the arguments that `add-worker` needs for the spare node."""

    program: Path
    uplink: Uplink
    worker: Target
    spare: str

    def tool(self, command: str, project: str = "demo") -> Tool:
        arguments = shlex.split(command.replace("SPARE", self.spare))
        env = {"NEXUS_STATE": str(WORK / "state"), "GIT_CEILING_DIRECTORIES": str(WORK)}
        return Tool("nexus", (str(self.program), *arguments), WORK / project, check_exit_code, env)

    def by_hand(self, script: str) -> Tool:
        return Tool("ssh", (*ssh_argv(self.worker), _BY_HAND + script), WORK, check_exit_code)

    def nexus(self, command: str, project: str = "demo") -> str:
        """Run a command, and return its output. Raises NexusError if it fails."""
        run(self.tool(command, project), WORK)
        return self.last_output

    @property
    def last_output(self) -> str:
        return (WORK / "nexus.log").read_text()

    def prepare(self, case: Case) -> None:
        (WORK / "snapshot").unlink(missing_ok=True)
        (WORK / "secret").write_text(str((WORK / "nexus.log").stat().st_mtime_ns))
        if case.project != "demo":
            write_application(case.project, 1, 1)

    def grow(self) -> None:
        """Add the applications, and multiply the backups of the volume `data`."""
        for number in range(APPLICATIONS):
            write_application(f"app{number}", SERVICES_EACH, VOLUMES_EACH)
            self.nexus("service.deploy --yes", f"app{number}")
        key = "".join(line for line in self.nexus("volume.key data").splitlines(True) if "RESTIC_PASSWORD" in line)
        run_on_node("m2", key + _MULTIPLY_BACKUPS.format(total=BACKUPS))


def install(checkout: Path, name: str = "installed") -> Path:
    """Install the checkout as a user would, in an environment of this name, and return its `nexus`."""
    subprocess.run([sys.executable, "-m", "venv", "--clear", WORK.with_name(name)], check=True)
    with TemporaryDirectory() as directory:  # pip leaves its build in the directory that it installs
        copy = shutil.copytree(checkout, f"{directory}/copy", ignore=shutil.ignore_patterns(".*", "build", "__pycache__"))
        subprocess.run([WORK.with_name(name) / "bin/pip", "install", "--quiet", copy], check=True)
    return WORK.with_name(name) / "bin/nexus"


def write_application(name: str, services: int, volumes: int) -> None:
    entries = {f"s{n}": {**_SERVER, **({"volumes": [f"v{n}:/srv/data"]} if n < volumes else {})} for n in range(services)}
    entries["s0"] |= {"domain": f"{name}.lab.test"}
    _write_project(name, (WORK / "demo/hosts.yml").read_text(), {"app": name, "services": entries})


def _write_project(name: str, hosts: str, services: Mapping[str, object]) -> None:
    (WORK / name).mkdir(parents=True, exist_ok=True)
    (WORK / name / "hosts.yml").write_text(hosts)
    (WORK / name / "services.yml").write_text(yaml.safe_dump(json.loads(json.dumps(services))))  # without aliases


@contextmanager
def demo_cluster(lab: Cluster, program: Path) -> Iterator[BenchCluster]:
    """Wipe the lab, deploy the demo's services and one with a volume of one byte, and wipe the lab again afterwards."""
    shutil.rmtree(WORK, ignore_errors=True)
    WORK.mkdir(parents=True)
    [node] = [node for node in NODES if node.name == SPARE]
    direct = lab_targets(lab, WORK)
    everything = (*direct, replace(direct[0], name=SPARE, ssh=node.ssh))
    with Uplink() as uplink:
        *targets, spare = (
            replace(t, port=uplink.relay(t.ssh, t.port), known_hosts=WORK / "known_hosts") for t in everything
        )
        public_key = "cat /etc/ssh/ssh_host_ed25519_key.pub"
        spare.known_hosts.write_text(
            "".join(f"[{t.ssh}]:{t.port} {run_on_node(t.name, public_key)}" for t in (*targets, spare))
        )
        wipe([*targets, spare])
        uplink.callback(wipe, [*targets, spare])
        demo_services.ensure_demo_image()
        hosts = yaml.safe_load(nexus_inventory(replace(lab, name="commands"), targets, firewall=True))
        hosts["defaults"] |= {"user": spare.user, "key": str(spare.key)}
        services = yaml.safe_load(shipped := (tools.ROOT / "services.yml").read_text())
        services["services"]["store"] = _STORE
        _write_project("demo", yaml.safe_dump(hosts | {"backups": {"nearby": {"host": "m2"}}}, sort_keys=False), services)
        link_sources(shipped, tools.ROOT, WORK / "demo")
        (WORK / "secret").write_text("password")
        cluster = BenchCluster(
            program, uplink, next(t for t in targets if t.name == "w1"), f"{spare.ssh} --port {spare.port}"
        )
        cluster.nexus(f"secrets.set {demo_services.DEMO_SECRET_NAME} --file ../secret --yes")
        # After a backup, no scheduled one stops the service during a round.
        for command in ("deploy --hosts all --yes", "volume.move data w1 --yes", "volume.backup data --yes"):
            cluster.nexus(command)
        run_on_node("w1", "rm -rf /var/tmp/by-hand")
        run(cluster.by_hand(SET_UP), WORK)
        uplink.callback(
            run_on_node, "w1", "systemctl stop by-hand; rm -r /var/tmp/by-hand /run/systemd/system/by-hand.service"
        )
        yield cluster
