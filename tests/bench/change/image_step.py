"""Compare the upload of a changed image with `docker push` and `docker pull` through Debian's docker-registry."""

from __future__ import annotations

import json
import secrets
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from fabfile.artifacts import docker
from fabfile.common.errors import NexusError
from fabfile.config.model.cluster import Cluster
from fabfile.delivery.images import upload_image
from fabfile.delivery.model import parse_local_image
from fabfile.deploy.progress_views import ConsoleProgress
from fabfile.lab.compose import container_name
from fabfile.ssh.fleet import Fleet
from tests.bench.change import django_site
from tests.bench.change.report import ImageResult
from tests.bench.harness.measure import Progress
from tests.bench.harness.targets import Target, ssh_argv
from tests.bench.network.density import run_on_node
from tests.support.polling import wait_for

_REPOSITORY = "bench-site"
_DOCKERFILE = "FROM {base}\nCOPY lib /site/lib\nCOPY app /site/app\n"


def measure(
    cluster: Cluster, host: Target, site: Path, runs: int, uploaded: Callable[[], int], progress: Progress
) -> ImageResult:
    """Send `runs` one-line changes of the site in each way, alternately. Raises NexusError if a step fails.

    Args:
        uploaded: Returns the total bytes that the host has received over SSH.
    """
    base = _docker("inspect", "--format", "{{.Config.Image}}", container_name(host.name)).strip()
    (site / "Dockerfile").write_text(_DOCKERFILE.format(base=base))
    run_on_node(host.name, "systemctl start docker")
    own: list[tuple[float, int]] = []
    peer: list[tuple[float, int]] = []

    def timed(results: list[tuple[float, int]], send: Callable[[str], None]) -> None:
        django_site.set_version(site, secrets.token_hex(4))
        image_id = _docker("build", "--quiet", "--tag", _REPOSITORY, str(site)).strip()
        before, started_at = uploaded(), time.monotonic()
        send(image_id)
        results.append((time.monotonic() - started_at, uploaded() - before))

    with Fleet(cluster) as fleet, _registry(host) as (address, ssh):

        def upload(image_id: str) -> None:
            image = parse_local_image(_REPOSITORY, docker.inspect_image(image_id))
            upload_image(fleet, image, [host.name], ConsoleProgress())

        def push_and_pull(image_id: str) -> None:
            _docker("tag", image_id, name := f"{address}/{_REPOSITORY}")
            _docker("push", name)
            subprocess.run([*ssh, "docker", "pull", "--quiet", name], check=True, capture_output=True)

        try:
            for _ in range(runs + 1):  # the first round sends the base layers
                timed(own, upload)
                timed(peer, push_and_pull)
                progress(f"  image step: {own[-1][0]:.2f} s; registry: {peer[-1][0]:.2f} s")
            return ImageResult(int(docker.inspect_image(_REPOSITORY)["Size"]), own[1:], peer[1:])
        finally:
            remove = f"docker images | awk '/{_REPOSITORY}/ {{print $3}}' | sort -u | xargs -r docker rmi --force"
            subprocess.run(["sh", "-c", remove], capture_output=True, check=False)
            run_on_node(host.name, f"{remove} || true")


@contextmanager
def _registry(host: Target) -> Iterator[tuple[str, list[str]]]:
    """Run a local registry that the host reaches through an open SSH connection. Yield its address and that `ssh`."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nxb")))
        # Installing the package would start a registry on all interfaces.
        unpack = "apt-get download -qq docker-registry && dpkg-deb -x docker-registry_*.deb ."
        subprocess.run(["sh", "-c", unpack], cwd=directory, capture_output=True, check=True)
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        address, storage = f"127.0.0.1:{port}", {"filesystem": {"rootdirectory": str(directory / "data")}}
        (directory / "config.yml").write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": address}}))
        program, *arguments = ssh_argv(host)
        ssh = [program, "-S", str(directory / "ssh"), *arguments]
        for argv in (
            [str(directory / "usr/bin/docker-registry"), "serve", str(directory / "config.yml")],
            [program, "-M", "-N", "-R", f"{address}:{address}", *ssh[1:]],
        ):
            process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            stack.enter_context(process)
            stack.callback(process.terminate)
        wait_for((directory / "ssh").exists)
        yield address, ssh


def _docker(*arguments: str) -> str:
    result = subprocess.run(["docker", *arguments], capture_output=True, text=True, check=False)
    if result.returncode:
        raise NexusError(f"docker {arguments[0]}: {result.stderr.strip()}")
    return result.stdout
