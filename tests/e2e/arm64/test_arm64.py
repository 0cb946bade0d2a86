"""An emulated arm64 worker in an amd64 cluster: it gets the right Consul binary and runs a command service.

It takes several minutes and runs with `inv test --full arm64`. The emulator comes from Debian's packages. It does not
support netfilter's netlink protocol, so the node gets the amd64 builds of the network tools.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from fabfile.lab import apt, compose, engine, keys, node_image, nodes
from fabfile.lab.node_image import bootstrap_image
from tests.e2e.support.instances import instance
from tests.e2e.support.lab import Lab, eventually, service_hosts
from tests.e2e.support.namespaces import exec_argv

NODE = compose.Node("arm64", "127.0.7.8", "198.18.7.18", users=("root",))
IMAGE = f"{compose.PROJECT}-arm64:2"  # a separate repository, because the lab prunes the node image's
EMULATOR = ("qemu-user-static", "binfmt-support", "arch-test", "mmdebstrap")
_SETTLE = Path(nodes.__file__).parent / "node" / "settle.sh"


def enable_emulation() -> None:
    """Register the emulator with this machine's kernel, which also applies to containers."""
    apt.install_packages(EMULATOR, print)
    if not Path("/proc/sys/fs/binfmt_misc/register").exists():
        subprocess.run(["mount", "-t", "binfmt_misc", "binfmt_misc", "/proc/sys/fs/binfmt_misc"], check=True)
    subprocess.run(["update-binfmts", "--enable", "qemu-aarch64"], check=True)


def build_image(docker: engine.Engine) -> None:
    """Build the lab's node image for arm64. This takes about five minutes on two cores."""
    if docker.run("images", "--quiet", IMAGE).strip():
        return
    suite = apt.read_os_release()["VERSION_CODENAME"]
    program, *rest = node_image.bootstrap_command(suite)
    command = [program, "--architectures=arm64", *rest]
    bootstrap_image(
        docker,
        "arm64 image",
        command,
        node_image._RECIPE_DIRECTORY,
        node_image._INIT_COMMAND,
        IMAGE,
        nodes.STATE_DIRECTORY / "image-arm64.log",
    )


def start_node(directory: Path) -> None:
    """Start the arm64 node on the lab's network."""
    document = yaml.safe_load(compose.render_compose(IMAGE))
    service = compose._compose_service(NODE, IMAGE)
    document |= {
        "name": f"{compose.PROJECT}-arm64",
        "services": {NODE.name: service},
        "volumes": {volume.partition(":")[0]: {} for volume in service["volumes"]},
        "networks": {"nodes": {"external": True, "name": f"{compose.PROJECT}_nodes"}},
    }
    (directory / "compose.yml").write_text(yaml.safe_dump(document))
    argv = ["docker", "compose", "--file", str(directory / "compose.yml"), "up", "--detach"]
    subprocess.run(argv, check=True, capture_output=True, env=engine.docker_environment(nodes.STATE_DIRECTORY))


def copy_native_tools() -> None:
    """Replace the node's network tools with those of w1. Their libraries have other paths than the arm64 ones."""
    tools = "$(realpath $(which nft conntrack ip wg wireguard-go))"
    pack = f"tar -ch --hard-dereference {tools} $(ldd {tools} | grep -o '/[^ ]* (' | tr -d '(' | sort -u)"
    archive = subprocess.run([*exec_argv("w1"), "sh", "-c", pack], capture_output=True, check=True).stdout
    subprocess.run([*exec_argv(NODE.name), "tar", "-x", "--keep-directory-symlink", "-C", "/"], input=archive, check=True)


@pytest.fixture(scope="module")
def arm64_lab(services_lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """The lab with an arm64 host that was added with `add-worker`."""
    lab, directory = services_lab, tmp_path_factory.mktemp("arm64")
    if not apt.can_install() or os.uname().machine != "x86_64":
        pytest.skip("installing the emulator requires root on Debian or Ubuntu, on x86_64")
    if not Path("/proc/sys/fs/binfmt_misc/qemu-aarch64").exists():
        enable_emulation()
    docker = engine.find_engine(nodes.STATE_DIRECTORY)
    assert docker is not None
    build_image(docker)
    services, known_hosts = (lab.inventory.with_name(name) for name in ("services.yml", "known_hosts"))
    before = {file: file.read_text() for file in (lab.inventory, services, known_hosts)}
    try:
        lab.inventory.write_text(f"firewall: false\n{before[lab.inventory]}")
        start_node(directory)
        copy_native_tools()
        settle = [*exec_argv(NODE.name), "sh", "-s", "--", keys.ensure_key(nodes.STATE_DIRECTORY), "root"]
        output = subprocess.run(settle, input=_SETTLE.read_text(), text=True, capture_output=True, check=True).stdout
        (directory / "key.pub").write_text(output.splitlines()[1])
        nodes.wait_for_ssh(NODE)
        keygen = subprocess.run(["ssh-keygen", "-lf", directory / "key.pub"], text=True, capture_output=True, check=True)
        lab.inv_ok("add-worker", NODE.ssh, "--name", "a1", "--yes", "--fingerprint", keygen.stdout.split()[1], timeout=900)
        yield lab
    finally:
        docker.run("rm", "--force", "--volumes", compose.container_name(NODE.name))
        services.write_text(before[services])
        try:
            if NODE.ssh in lab.inventory.read_text():
                lab.eventually("m1", "consul members | grep '^a1 .* failed '")
                lab.inv_ok("host.remove", "a1", "--dead", "--yes", timeout=300)
        finally:
            for file, text in before.items():
                file.write_text(text)
        lab.deploy()  # enables the firewalls again


def test_arm64_worker_joins_and_runs_a_service(arm64_lab: Lab) -> None:
    lab = arm64_lab
    detected = {host["name"]: host for host in json.loads(lab.inv("detect", "--json", timeout=300).stdout)["hosts"]}
    assert detected["a1"]["arch"] == "arm64"
    assert lab.run(NODE.name, "uname -m").strip() == "aarch64"
    services = lab.inventory.with_name("services.yml")
    line = "  a1: {ssh: 127.0.7.8, roles: [worker]}"
    text = lab.inventory.read_text()
    assert line in text
    lab.inventory.write_text(text.replace(line, line[:-1] + ", labels: {cpu: arm}}"))
    command = 'command: [python3, -m, http.server, "8092"], port: 8092, check: {http: /, timeout: 10s}'
    services.write_text(services.read_text() + f"\n  on-arm: {{{command}, labels: {{cpu: arm}}}}\n")
    lab.inv_ok("deploy", "--hosts", "all", "--yes", timeout=900)
    eventually(lambda: service_hosts(lab, "on-arm") == ["a1"], 120)
    assert "Directory listing" in lab.run("m1", f"curl -sf -m 20 {instance(lab, 'on-arm').url()}")
    assert lab.inv("plan", timeout=300).returncode == 0
