"""Deploy the site of bench.change to the spare node with Docker Compose and with Nomad, both over SSH."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from fabfile.common.errors import NexusError
from fabfile.lab import engine
from fabfile.lab.nodes import STATE_DIRECTORY
from tests.bench.change.django_site import FILES, VERSION_FILE
from tests.bench.harness.measure import Tool, run
from tests.bench.harness.targets import Target, ssh_argv
from tests.bench.harness.tools import Check
from tests.bench.lab.project import check_exit_code
from tests.bench.network.density import NOMAD_DIRECTORY, nomad_agent, run_on_node

COMPOSE_PORT, NOMAD_PORT = 8099, 8098  # as in files/
Deploy = Callable[[Check], object]  # deploys the site as it is now; raises NexusError if the check rejects the result


@contextmanager
def compose(target: Target, site: Path, work: Path) -> Iterator[Deploy]:
    """Yield `docker compose up --build -d`. Afterwards, remove the container, its network and the images."""
    local, ssh = engine.find_engine(STATE_DIRECTORY), shutil.which("ssh")
    if local is None or ssh is None:
        raise NexusError("Docker and ssh are required on this machine", "inv lab.up; apt install openssh-client")
    for name in ("Dockerfile", "compose.yml"):
        shutil.copy(FILES / name, site)
    (work / "bin").mkdir(exist_ok=True)
    # Docker runs the first `ssh` on PATH and has no option for an identity file.
    (work / "bin/ssh").write_text(f'#!/bin/sh\nexec {ssh} -F "{work}/ssh_config" "$@"\n')
    (work / "bin/ssh").chmod(0o755)
    env = {
        "DOCKER_CONFIG": local.env["DOCKER_CONFIG"],
        "DOCKER_HOST": f"ssh://{target.user}@{target.ssh}:{target.port}",
        "PATH": f"{work}/bin:{os.environ.get('PATH', os.defpath)}",
    }

    def docker(log: str, check: Check, *arguments: str) -> None:
        run(Tool(log, ("docker", *arguments), site, check, env), work)

    run_on_node(target.name, "systemctl start docker")
    with tempfile.TemporaryDirectory(prefix="nxb") as sockets:
        (work / "ssh_config").write_text(ssh_config(target, Path(sockets)))
        try:
            yield lambda check: docker("compose", check, "compose", "up", "--build", "-d")
        finally:
            docker("cleanup", check_exit_code, "compose", "down", "--rmi", "local")
            docker("cleanup", check_exit_code, "image", "prune", "--force")


@contextmanager
def nomad(target: Target, site: Path, program: Path, *, watch: float) -> Iterator[Deploy]:
    """Yield `nomad job run`, with a `min_healthy_time` of `watch` seconds.

    Nomad does not upload code, so the command also copies `app` and writes the changed file.
    """

    def deploy(check: Check) -> None:
        content = (site / VERSION_FILE).read_bytes()
        name = hashlib.sha256(content).hexdigest()[:12]
        script = (
            f"set -e; cd {NOMAD_DIRECTORY}; "
            f"[ -d {name} ] || {{ mkdir {name}; cp -al app {name}; ln -s ../lib {name}; cat >{name}/{VERSION_FILE}; }}; "
            f"./nomad job run -var directory=$PWD/{name} -var watch={watch:g}s site.nomad.hcl 2>&1"
        )
        result = subprocess.run([*ssh_argv(target), script], input=content, capture_output=True, timeout=300, check=False)
        if error := check(result.returncode, (result.stderr + result.stdout).decode(errors="replace")):
            raise NexusError(f"nomad job run: {error}")

    with nomad_agent(program):
        pack = ["tar", "-c", f"--exclude={VERSION_FILE}", "-C", str(site), "app", "lib", "-C", str(FILES)]
        archive = subprocess.run([*pack, "site.nomad.hcl", "proxy.nomad.hcl"], capture_output=True, check=True).stdout
        run_on_node(target.name, f"cd {NOMAD_DIRECTORY}; tar -x; ./nomad job run -detach proxy.nomad.hcl", archive)
        yield deploy


def ssh_config(target: Target, sockets: Path) -> str:
    """Return an ssh_config that shares one connection, as Docker recommends. It expires before the next run."""
    return f"""Host *
  IdentityFile "{target.key}"
  IdentitiesOnly yes
  UserKnownHostsFile "{target.known_hosts}"
  BatchMode yes
  ControlMaster auto
  ControlPath "{sockets}/%C"
  ControlPersist 1
"""
