"""Compare deploys of a large image to three hosts with `docker push` and `docker pull` through Debian's docker-registry."""

from __future__ import annotations

import json
import secrets
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from fabfile.artifacts import docker
from fabfile.common.errors import NexusError
from fabfile.config.model.cluster import ROLES, Cluster
from fabfile.lab.compose import container_name
from tests.bench.change import django_site
from tests.bench.change.report import FIRST_DEPLOY, IMAGE_NOTES, ImageRun, image_section
from tests.bench.harness import machine, tools
from tests.bench.harness.measure import Progress, run
from tests.bench.harness.targets import Target, lab_targets, nexus_inventory, ssh_argv
from tests.bench.harness.wipe import wipe
from tests.bench.lab.project import check_exit_code
from tests.bench.network.density import run_on_node
from tests.support.polling import wait_for

_REPOSITORY = "bench-site"
_WORK = tools.WORK / "image"
# The copy of /usr stands for the compilers and libraries of a full base image.
_DOCKERFILE = """FROM {base}
RUN cp -a /usr /opt/toolchain
COPY lib /site/lib
COPY app /site/app
STOPSIGNAL SIGTERM
CMD ["python3", "/site/app/serve.py"]
"""
_SERVICE = {"image": _REPOSITORY, "build": "./site", "port": 8080, "replicas": 3, "check": {"http": django_site.URL_PATH}}
_CHANGES = {"one line in a small layer": django_site.VERSION_FILE, "one line in a large layer": "lib/version_note.py"}
_REMOVE = f"docker images | awk '/{_REPOSITORY}/ {{print $3}}' | sort -u | xargs -r docker rmi --force"


def measure(lab: Cluster, runs: int, progress: Progress) -> list[str]:
    """Return the parts of the Markdown section. Wipes the lab's hosts before and after. Raises NexusError."""
    progress("bench.change: a large image on three hosts")
    hosts = tuple(replace(host, roles=ROLES) for host in lab.hosts[:3])
    cluster, site = replace(lab, name="image", hosts=hosts, network_range=lab.network), _WORK / "site"
    django_site.build(site, hosts[0].name, progress)
    base = _docker("inspect", "--format", "{{.Config.Image}}", container_name(hosts[0].name)).strip()
    (site / "Dockerfile").write_text(_DOCKERFILE.format(base=base))
    shutil.rmtree(_WORK / "state", ignore_errors=True)
    wipe(everything := lab_targets(lab, _WORK))
    (_WORK / "hosts.yml").write_text(nexus_inventory(cluster, targets := lab_targets(cluster, _WORK)))
    try:
        _deploy({})
        with _registry(targets) as push_and_pull:
            results = _compare(site, targets, push_and_pull, runs, progress)
        size = int(docker.inspect_image(_REPOSITORY)["Size"])
    finally:
        wipe(everything)
        _remove_from(targets)
        subprocess.run(["sh", "-c", _REMOVE], capture_output=True, check=False)
    head = f"{machine.size()}. Image: {size / 1e6:,.0f} MB. Site: {django_site.describe(site)}. Runs per change: {runs}."
    return [head, image_section(results), IMAGE_NOTES]


def _compare(
    site: Path, hosts: Sequence[Target], push_and_pull: Callable[[], None], runs: int, progress: Progress
) -> dict[str, list[ImageRun]]:
    results: dict[str, list[ImageRun]] = {}
    _remove_from(hosts)
    for case, file in [(FIRST_DEPLOY, django_site.VERSION_FILE), *list(_CHANGES.items()) * runs]:
        (site / file).write_text(f"VERSION = {secrets.token_hex(4)!r}\n")
        build = _timed(partial(_docker, "build", "--quiet", "--tag", _REPOSITORY, str(site)))
        registry = _timed(push_and_pull)
        if case == FIRST_DEPLOY:
            _remove_from(hosts)
        else:
            (site / file).write_text(f"VERSION = {secrets.token_hex(4)!r}\n")
        command, events = _deploy({"site": _SERVICE})
        started = next(event["seconds"] for event in events if event["event"] == "wave")
        delivered = max(event["seconds"] for event in events if event["event"] == "done")
        rollout = events[-1]["seconds"] - delivered
        results.setdefault(case, []).append(ImageRun(command, delivered - started, rollout, build, registry))
        progress(f"  {case}: {command:.1f} s, of which delivery {delivered - started:.1f} s; registry {registry:.1f} s")
        push_and_pull()  # so that the next change is the only difference for the registry too
    return results


def _timed(work: Callable[[], object]) -> float:
    started_at = time.monotonic()
    work()
    return time.monotonic() - started_at


def _deploy(services: Mapping[str, object]) -> tuple[float, list[Any]]:
    """Return the command's seconds, and its progress events."""
    (_WORK / "services.yml").write_text(json.dumps({"services": services}))
    tool = tools.inv("deploy", ("deploy", "--yes", "--json"), _WORK / "hosts.yml", check_exit_code, _WORK / "state")
    seconds, lines = run(tool, _WORK).wall, (_WORK / "deploy.log").read_text().splitlines()
    return seconds, [json.loads(line) for line in lines if line.startswith('{"event"')]


def _remove_from(hosts: Sequence[Target]) -> None:
    for host in hosts:
        run_on_node(host.name, f"systemctl start docker; {_REMOVE} || true")


@contextmanager
def _registry(hosts: Sequence[Target]) -> Iterator[Callable[[], None]]:
    """Run a local registry that the hosts reach over SSH. Yield a function that pushes the image, and pulls it on all."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nxb")))
        # Installing the package would start a registry on all interfaces.
        unpack = "apt-get download -qq docker-registry && dpkg-deb -x docker-registry_*.deb ."
        subprocess.run(["sh", "-c", unpack], cwd=directory, capture_output=True, check=True)
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        address, storage = f"127.0.0.1:{port}", {"filesystem": {"rootdirectory": str(directory / "data")}}
        (directory / "config.yml").write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": address}}))
        clients = [["ssh", "-S", str(directory / host.name), *ssh_argv(host)[1:]] for host in hosts]
        for argv in (
            [str(directory / "usr/bin/docker-registry"), "serve", str(directory / "config.yml")],
            *(["ssh", "-M", "-N", "-R", f"{address}:{address}", *ssh[1:]] for ssh in clients),
        ):
            process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            stack.enter_context(process)
            stack.callback(process.terminate)
        wait_for(lambda: all((directory / host.name).exists() for host in hosts))

        def push_and_pull() -> None:
            _docker("tag", _REPOSITORY, name := f"{address}/{_REPOSITORY}")
            _docker("push", name)
            pulls = [subprocess.Popen([*ssh, "docker", "pull", name], stdout=subprocess.DEVNULL) for ssh in clients]
            if {pull.wait() for pull in pulls} != {0}:
                raise NexusError("docker pull failed")

        yield push_and_pull


def _docker(*arguments: str) -> str:
    result = subprocess.run(["docker", *arguments], capture_output=True, text=True, check=False)
    if result.returncode:
        raise NexusError(f"docker {arguments[0]}: {result.stderr.strip()}")
    return result.stdout
