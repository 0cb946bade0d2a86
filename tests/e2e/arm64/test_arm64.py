"""An emulated arm64 worker in an amd64 cluster: it runs a command service, and takes over services with `build`."""

from __future__ import annotations

import hashlib
import json
import subprocess
import tarfile
from collections.abc import Iterator
from io import BytesIO

import pytest
import yaml

from fabfile.lab import compose
from tests.e2e.support.emulated_worker import ARM64, NODE, check_detection_and_service, emulated_worker
from tests.e2e.support.instances import instance
from tests.e2e.support.lab import Lab, eventually, service_hosts, service_lines
from tests.e2e.support.namespaces import exec_argv

_BASE = "127.0.0.1:1/busybox"  # a registry that does not exist
# TARGETARCH in the FROM line would select BuildKit, which this machine's Docker may lack.
_DOCKERFILE = """\
ARG TARGETARCH
ARG BASE={base}:$TARGETARCH
FROM $BASE
RUN ["/busybox", "sh", "-c", "/busybox uname -m >/index.html"]
CMD ["/busybox", "sh", "-c", "/busybox uname -m >>/index.html; exec /busybox httpd -f -p 8093 -h /"]
"""


@pytest.fixture(scope="module")
def arm64_lab(services_lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with emulated_worker(services_lab, tmp_path_factory.mktemp("arm64"), ARM64):
        yield services_lab


def test_arm64_worker_joins_and_runs_a_service(arm64_lab: Lab) -> None:
    check_detection_and_service(arm64_lab, ARM64)


def import_base(docker: list[str], node: str, tag: str) -> None:
    """Create a base image from a node's busybox. The tag is its architecture."""
    archive = subprocess.check_output([*exec_argv(node), "tar", "-chC", "/bin", "busybox"])
    layer = f"sha256:{hashlib.sha256(archive).hexdigest()}"
    config = {
        "os": "linux",
        "architecture": tag.rpartition(":")[2],
        "config": {},
        "rootfs": {"type": "layers", "diff_ids": [layer]},
    }
    manifest = [{"Config": "config", "RepoTags": [tag], "Layers": ["layer"]}]
    files = {"layer": archive, "config": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
    with tarfile.open(fileobj=(saved := BytesIO()), mode="w") as tar:  # `docker import` of 20.10 ignores the platform
        for name, content in files.items():
            header = tarfile.TarInfo(name)
            header.size = len(content)
            tar.addfile(header, BytesIO(content))
    subprocess.run([*docker, "load", "--quiet"], input=saved.getvalue(), check=True)


def test_built_images_fail_over_between_architectures(arm64_lab: Lab) -> None:
    """This machine builds `cross` for both architectures. Only a1 has the arm64 base of `split`, so a1 builds that."""
    lab, names = arm64_lab, ("cross", "split")
    services = lab.inventory.with_name("services.yml")
    lab.run(NODE.name, "systemctl start docker")
    for name in names:
        import_base(["docker"], "w1", f"{_BASE}-{name}:amd64")
        import_base(["docker"] if name == "cross" else [*exec_argv(NODE.name), "docker"], NODE.name, f"{_BASE}-{name}:arm64")
        services.with_name(name).mkdir(exist_ok=True)
        (services.with_name(name) / "Dockerfile").write_text(_DOCKERFILE.format(base=f"{_BASE}-{name}"))
        entry = {"build": name, "port": 8093, "check": {"http": "/", "timeout": "10s"}, "labels": {"pair": "a"}}
        services.write_text(services.read_text() + service_lines({name: entry}))

    def label(host: str) -> None:
        inventory = yaml.safe_load(lab.inventory.read_text())
        inventory["hosts"][host].setdefault("labels", {})["pair"] = "a"
        lab.inventory.write_text(yaml.safe_dump(inventory, sort_keys=False))

    def await_on(host: str, machine: str) -> None:
        """The page names the machine of the build, and that of the running program."""
        eventually(lambda: all(service_hosts(lab, name) == [host] for name in names), 120, lambda: lab.inv("status"))
        for name in names:
            assert lab.run("w1", f"curl -sf -m 20 {instance(lab, name, host).url()}").split() == [machine, machine]

    label("w2")
    lab.inv_ok("deploy", "--yes", timeout=900)
    await_on("w2", "x86_64")
    label("a1")
    plan = lab.inv("plan", timeout=300).stdout
    assert (plan.count("build for arm64 on a1"), "new version" in plan) == (1, False), plan
    lab.inv_ok("deploy", "--yes", timeout=900)
    assert lab.inv("plan", timeout=300).returncode == 0
    subprocess.run(["docker", "kill", compose.container_name("w2")], check=True)
    try:
        await_on("a1", "aarch64")
    finally:
        subprocess.run(["docker", "start", compose.container_name("w2")], check=True)
    lab.wait_active("w2", "nexus-worker")
    subprocess.run(["docker", "kill", compose.container_name(NODE.name)], check=True)
    await_on("w2", "x86_64")
