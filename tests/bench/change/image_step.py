"""Time deploys to three hosts: a large image against Debian's docker-registry, no change, and many replicas."""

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

from fabfile.chaos.runner.load import LoadTarget
from fabfile.common.errors import NexusError
from fabfile.config.model.cluster import ROLES, Cluster
from fabfile.lab.compose import container_name
from fabfile.session.artifacts import docker
from tests.bench.change import django_site, report
from tests.bench.change.benchmark import wait_until_serving
from tests.bench.change.report import FIRST_DEPLOY, IMAGE_NOTES, ImageRun, Run
from tests.bench.harness import machine, tools
from tests.bench.harness.measure import Progress, run
from tests.bench.harness.targets import Target, lab_targets, nexus_inventory, ssh_argv
from tests.bench.harness.wipe import wipe
from tests.bench.lab.project import check_exit_code
from tests.bench.network.density import run_on_node
from tests.support import versioned_server
from tests.support.mixed_load import MixedLoad
from tests.support.polling import wait_for

_REPOSITORY = "bench-site"
_WORK = tools.WORK / "image"
# The copy of /usr stands for the compilers and libraries of a full base image.
_DOCKERFILE = """FROM {base}
LABEL bench-site=1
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
    for directory in ("state", "source", "many"):
        shutil.rmtree(_WORK / directory, ignore_errors=True)
    wipe(everything := lab_targets(lab, _WORK))
    (_WORK / "hosts.yml").write_text(nexus_inventory(cluster, targets := lab_targets(cluster, _WORK)))
    try:
        _deploy({})
        with _registry(targets) as push_and_pull:
            results = _compare(site, targets, push_and_pull, runs, progress)
        size = int(docker.inspect_image(_REPOSITORY)["Size"])
        unchanged = _measure_unchanged(runs, progress)
        rollouts = _measure_replicas(hosts[0].ssh, runs, progress)
    finally:
        wipe(everything)
        _remove_from(targets)
        subprocess.run(["sh", "-c", _REMOVE], capture_output=True, check=False)
    head = f"{machine.size()}. Image: {size / 1e6:,.0f} MB. Site: {django_site.describe(site)}. Runs per change: {runs}."
    return [head, report.image_section(results), unchanged, rollouts, IMAGE_NOTES]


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


def _measure_unchanged(runs: int, progress: Progress) -> str:
    """Compare deploys of the unchanged image, without a build cache, with those of the same site as a `source`."""
    as_source = {"code": {"source": "../site", "command": ["python3", "app/serve.py"], "port": 8080, "replicas": 3}}
    deploys = {"image": partial(_deploy, {"site": _SERVICE}), "source": partial(_deploy, as_source, app="source")}
    seconds: dict[str, list[float]] = {name: [] for name in deploys}
    deploys["source"]()
    for number in range(runs):
        subprocess.run(["sh", "-c", _REMOVE], capture_output=True, check=False)
        _docker("image", "prune", "--force", "--filter", "label=bench-site")  # the classic builder's cache
        for name in sorted(deploys, reverse=bool(number % 2)):
            seconds[name].append(deploys[name]()[0])
            progress(f"  unchanged {name}: {seconds[name][-1]:.1f} s")
    return report.unchanged_section(seconds["image"], seconds["source"])


def _measure_replicas(balancer: str, runs: int, progress: Progress) -> str:
    """Time the rollout of a changed variable to many replicas under load."""
    (source := _WORK / "many/server").mkdir(parents=True)
    shutil.copy(versioned_server.__file__, source)
    target, results = LoadTarget(balancer, "many.lab.test"), []
    command = ["python3", "versioned_server.py"]
    entry = {"source": "./server", "command": command, "port": 8080, "replicas": report.REPLICAS, "domain": target.domain}

    def deploy(version: str) -> float:
        env = {"VERSION": version, "START_DELAY": str(report.START_SECONDS)}
        return _deploy({"web": {**entry, "env": env}}, app="many")[0]

    deploy("first")
    for number in range(runs):
        with MixedLoad(target) as load:
            started_at, seconds = time.monotonic(), deploy(f"v{number}")
            wait_until_serving(load, f"v{number}")
        results.append(Run(started_at, seconds, uploaded=0, exit_code=0, responses=load.responses))
        progress(f"  {report.REPLICAS} replicas: {seconds:.1f} s; {report.failures(load.responses)} requests failed")
    return report.replicas_section(results)


def _timed(work: Callable[[], object]) -> float:
    started_at = time.monotonic()
    work()
    return time.monotonic() - started_at


def _deploy(services: Mapping[str, object], app: str = "") -> tuple[float, list[Any]]:
    """Return the command's seconds, and its progress events. An application with a name has its own directory."""
    if app:
        (_WORK / app).mkdir(exist_ok=True)
        shutil.copy(_WORK / "hosts.yml", _WORK / app)
    project, name = _WORK / app, {"app": app} if app else {}
    (project / "services.yml").write_text(json.dumps({**name, "services": services}))
    tool = tools.inv("deploy", ("deploy", "--yes", "--json"), project / "hosts.yml", check_exit_code, project / "state")
    seconds, lines = run(tool, project).wall, (project / "deploy.log").read_text().splitlines()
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
