"""Locally built images and password-protected registries on the lab."""

from __future__ import annotations

import base64
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget
from fabfile.console.inputs import load_inventory
from fabfile.deploy.uploads.registry_images import _query_registry
from fabfile.lab import demo_services
from fabfile.lab.compose import container_name
from fabfile.ssh.fleet import Fleet
from tests.e2e.containers.test_containers import _REGISTRY, WORKERS, is_serving, start_registry
from tests.e2e.support.instances import instance, instances
from tests.e2e.support.lab import Lab, eventually, service_hosts

TOKEN = "lab-token-5b1f"
LOGIN = base64.b64encode(f"me:{TOKEN}".encode()).decode()
_WITH_PASSWORD = _REGISTRY.replace(
    "    def do_GET(self):\n",
    "    def do_GET(self):\n"
    f"        if self.headers['Authorization'] != 'Basic {LOGIN}':\n"
    "            self.send_response(401)\n"
    "            self.send_header('WWW-Authenticate', 'Basic realm=\"lab\"')\n"
    "            self.send_header('Content-Length', '0')\n"
    "            return self.end_headers()\n",
)
_DOCKERFILE = """\
FROM scratch AS tools
COPY busybox /tools/busybox
FROM scratch
COPY busybox /bin/busybox
COPY www /www
CMD ["/bin/busybox", "httpd", "-f", "-p", "8093", "-h", "/www"]
"""
MINE = LoadTarget("127.0.7.6", "mine.lab.test")


@pytest.fixture
def services_yml(services_lab: Lab) -> Iterator[Path]:
    """The path of services.yml. The file and the cluster are restored afterwards."""
    file = services_lab.inventory.parent / "services.yml"
    before = file.read_text()
    yield file
    for host in WORKERS:  # a test may have stopped Docker
        services_lab.run(host, "systemctl start docker.socket docker")
    file.write_text(before)
    services_lab.deploy()


def index_pages(lab: Lab, service: str) -> set[str]:
    """Return the index pages of the service's instances."""
    return {
        lab.run(target.host, f"docker exec {target.container} /bin/busybox cat /www/index.html").strip()
        for target in instances(lab, service)
    }


def image_id(lab: Lab, service: str) -> str:
    """Return the ID of the image that all instances of the service run."""
    inspect = "docker container inspect -f '{{.Image}}' "
    [found] = {lab.run(target.host, inspect + target.container).strip() for target in instances(lab, service)}
    return found


def test_built_image_is_uploaded_and_rolled_out(services_lab: Lab, services_yml: Path) -> None:
    """Later uploads skip existing layers, no request fails, and each host retains only the last two versions.

    The release command exists only in another build stage. On some workers, Docker is installed but stopped.
    """
    directory = services_yml.parent / "mine"
    (directory / "www").mkdir(parents=True)
    subprocess.run(
        ["docker", "cp", "--follow-link", f"{container_name('w1')}:/bin/busybox", str(directory / "busybox")], check=True
    )
    (directory / "Dockerfile").write_text(_DOCKERFILE)
    (directory / "www/health").write_text("ok\n")
    (directory / "www/index.html").write_text("one\n")
    definition = {
        "build": "mine",
        "port": 8093,
        "check": "/health",
        "replicas": 2,
        "domain": MINE.domain,
        "release": ["/tools/busybox", "true"],
        "release_target": "tools",
    }
    services_yml.write_text(services_yml.read_text() + f"  mine: {json.dumps(definition)}\n")
    for idle in set(WORKERS) - set(service_hosts(services_lab, "boxed")):
        services_lab.run(idle, "systemctl stop docker.socket docker")
    services_lab.deploy()
    eventually(lambda: index_pages(services_lab, "mine") == {"one"})
    eventually(lambda: is_serving(MINE))
    assert services_lab.inv("plan").returncode == 0
    images = {"one": image_id(services_lab, "mine")}
    with LoadGenerator(MINE, rate=10) as load:
        for text in ("two", "three"):
            (directory / "www/index.html").write_text(f"{text}\n")
            plan = services_lab.inv("plan")
            assert (plan.returncode, "local image mine is nexus.invalid/mine:" in plan.stdout) == (2, True)
            assert ", reusing " in services_lab.deploy()
            eventually(lambda text=text: index_pages(services_lab, "mine") == {text})  # type: ignore[misc]
            images[text] = image_id(services_lab, "mine")
    assert load.failed() == []
    for host in WORKERS:
        assert len(services_lab.run(host, "docker image ls -q nexus.invalid/mine").split()) == 2
        stored = services_lab.run(host, "docker image ls --all --quiet --no-trunc").split()  # includes untagged images
        assert [text for text, image in images.items() if image in stored] == ["two", "three"], host
        assert services_lab.run(host, f"docker image inspect -f ok {demo_services.DEMO_IMAGE}").strip() == "ok"


def test_worker_builds_the_image_without_a_local_docker(services_lab: Lab, services_yml: Path) -> None:
    """The other workers get a copy. A failed build changes no service, and a build runs in the services' slice."""
    lab, directory, env = services_lab, services_yml.parent / "remote", {"DOCKER_HOST": "unix:///nonexistent"}
    (directory / "www").mkdir(parents=True)
    subprocess.run(["docker", "cp", "--follow-link", f"{container_name('w1')}:/bin/busybox", directory], check=True)
    (directory / "www/index.html").write_text("one\n")
    services_yml.write_text(services_yml.read_text() + "  remote: {build: remote, port: 8093, replicas: all}\n")

    def set_step(command: str) -> None:
        (directory / "Dockerfile").write_text(f"{_DOCKERFILE}RUN {json.dumps(['/bin/busybox', 'sh', '-c', command])}\n")

    set_step("grep -E 'memory:/nexus.slice/|^0::/$' /proc/self/cgroup")  # cgroup v2 hides the path from a container
    assert "build for " in lab.inv("plan", env=env).stdout
    lab.inv_ok("deploy", "--yes", env=env)
    assert (sorted(service_hosts(lab, "remote")), index_pages(lab, "remote")) == (sorted(WORKERS), {"one"})
    first = image_id(lab, "remote")
    assert lab.inv("plan", env=env).returncode == lab.inv("plan").returncode == 0

    set_step("echo error $((40 + 2)); false")
    failed = lab.inv("deploy", "--yes", env=env)
    assert (failed.returncode, "error 42" in failed.stderr, image_id(lab, "remote")) == (1, True, first), failed.stderr

    (directory / "Dockerfile").write_text(_DOCKERFILE.replace("COPY www", "COPY --chmod=755 www"))  # needs BuildKit
    (directory / "www/index.html").write_text("two\n")
    lab.inv_ok("deploy", "--yes", env=env)
    eventually(lambda: index_pages(lab, "remote") == {"two"})
    lab.inv_ok("service.rollback", "remote", "--yes")
    eventually(lambda: index_pages(lab, "remote") == {"one"})
    assert lab.inv("plan", env=env).returncode == 0
    for host in WORKERS:
        assert "build." not in lab.run(host, "ls /var/lib/nexus-worker")


def test_private_registry_pull_pins_digest_and_hides_password(services_lab: Lab, services_yml: Path, tmp_path: Path) -> None:
    """`pull: always` resolves the tag to one digest. On the workers, the credentials are only in one root-only file."""
    saved = services_lab.run(WORKERS[0], f"systemctl start docker; docker save {demo_services.DEMO_IMAGE} | base64")
    for host in WORKERS:  # the same bytes in each registry, so the same digest
        unpack = "systemctl start docker; mkdir -p /run/lab-registry && cd /run/lab-registry && base64 -d | tar x"
        services_lab.run(host, unpack, stdin=saved)
        services_lab.run(host, "cat >/run/lab-registry/registry.py", stdin=_WITH_PASSWORD)
        start_registry(services_lab, host, 0)
    value = tmp_path / "value"
    value.write_text(TOKEN)
    before = services_yml.read_text()
    image = "127.0.0.1:5000/boxed:latest"
    login = "registries: {'127.0.0.1:5000': {username: me, password: LAB_TOKEN}}\n"
    lab = services_lab.variant(tmp_path, "cluster: lab\n", f"cluster: lab\n{login}")
    try:
        services_yml.write_text(before.replace(f"image: {demo_services.DEMO_IMAGE}", f"image: {image}\n    pull: always"))
        without_secret = lab.inv("plan")
        assert (without_secret.returncode, "the secret LAB_TOKEN is not set" in without_secret.stderr) == (1, True)
        without_login = services_lab.inv("plan")
        assert (without_login.returncode, f"cannot resolve {image} to a digest" in without_login.stderr) == (1, True)
        lab.inv_ok("secrets.set", "LAB_TOKEN", "--file", str(value))
        assert f"boxed: {image} is sha256:" in lab.inv("plan").stdout
        with Fleet(load_inventory(str(lab.inventory))) as fleet:
            architectures = _query_registry(fleet, WORKERS[0], image).architectures
        assert architectures == (lab.run(WORKERS[0], "dpkg --print-architecture").strip(),)
        lab.deploy()
        boxed = instance(lab, "boxed")
        assert f"{image}@sha256:" in lab.run(boxed.host, "docker inspect -f '{{.Config.Image}}' " + boxed.container)
        assert lab.inv("plan").returncode == 0
        for worker in WORKERS:
            paths = lab.run(worker, f"grep -rlsF {LOGIN} /run /root /etc --exclude-dir=lab-registry", check=False).split()
            assert paths == ["/etc/nexus/services/secret-registries.json"]
    finally:
        services_yml.write_text(before)
        services_lab.deploy()
        services_lab.inv("secrets.unset", "LAB_TOKEN")
        for host in WORKERS:
            remove = "docker image ls -q 127.0.0.1:5000/boxed | xargs -r docker rmi -f"
            services_lab.run(host, f"systemctl stop lab-registry; rm -rf /run/lab-registry; {remove}", check=False)
