"""An emulated ARM worker in an amd64 cluster.

The emulator comes from Debian's packages. It does not support netfilter's netlink protocol, so the node gets the amd64
builds of the network tools, Docker and systemd.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from fabfile.lab import apt, compose, engine, keys, node_image, nodes
from fabfile.lab.node_image import bootstrap_image
from fabfile.lab.os_releases import DEFAULT_RELEASE, SUITES
from tests.e2e.support.instances import instance
from tests.e2e.support.lab import Lab, eventually, service_hosts
from tests.e2e.support.namespaces import exec_argv


@dataclass(frozen=True)
class Architecture:
    """The names of one architecture in Nexus Ops, in Debian, in QEMU and in `uname -m`."""

    name: str
    debian: str
    qemu: str
    machine: str

    @property
    def image(self) -> str:
        return f"{compose.PROJECT}-{self.name}:2"  # a separate repository, because the lab prunes the node image's


ARM64 = Architecture("arm64", debian="arm64", qemu="qemu-aarch64", machine="aarch64")
ARMV7 = Architecture("armv7", debian="armhf", qemu="qemu-arm", machine="armv7l")
NODE = compose.Node("arm", "127.0.7.8", "198.18.7.18", users=("root",))
EMULATOR = ("qemu-user-static", "binfmt-support", "arch-test", "mmdebstrap")
_SETTLE = Path(nodes.__file__).parent / "node" / "settle.sh"
# The router agent opens a netfilter socket itself, so it alone gets the amd64 interpreter.
_SELECT_PYTHON = r"""
python=$(realpath /usr/bin/python3)
mv "$python" "$python-emulated"
rm /usr/bin/python3
cat >/usr/bin/python3 <<END
#!/bin/sh
if [ "\$3" = router ]; then exec $python "\$@"; fi
exec $python-emulated "\$@"
END
chmod +x /usr/bin/python3
"""
# A native systemd enforces the units' seccomp filters, and the emulator needs memory that is writable and executable.
_REEXECUTE_SYSTEMD = r"""
mkdir -p /etc/systemd/system/service.d
printf '[Service]\nMemoryDenyWriteExecute=no\n' >/etc/systemd/system/service.d/emulator.conf
systemctl daemon-reexec
"""


def enable_emulation(arch: Architecture) -> None:
    """Register the emulator with this machine's kernel, which also applies to containers."""
    apt.install_packages(EMULATOR, print)
    if not Path("/proc/sys/fs/binfmt_misc/register").exists():
        subprocess.run(["mount", "-t", "binfmt_misc", "binfmt_misc", "/proc/sys/fs/binfmt_misc"], check=True)
    subprocess.run(["update-binfmts", "--enable", arch.qemu], check=True)


def build_image(docker: engine.Engine, arch: Architecture) -> None:
    """Build the lab's node image for the architecture. This takes about five minutes on two cores."""
    if docker.run("images", "--quiet", arch.image).strip():
        return
    suite = SUITES[DEFAULT_RELEASE]
    program, *rest = node_image.bootstrap_command(suite)
    command = [program, f"--architectures={arch.debian}", *rest]
    bootstrap_image(
        docker,
        f"{arch.name} image",
        command,
        node_image._RECIPE_DIRECTORY,
        node_image._INIT_COMMAND,
        arch.image,
        nodes.STATE_DIRECTORY / f"image-{arch.name}.log",
    )


def start_node(directory: Path, arch: Architecture) -> None:
    """Start the emulated node on the lab's network."""
    document = yaml.safe_load(compose.render_compose(arch.image))
    service = compose._compose_service(NODE, arch.image)
    # Anonymous volumes are removed with the container. A named one would give the next run this run's images.
    service["volumes"] = [volume.partition(":")[2] for volume in service["volumes"]]
    document |= {
        "name": f"{compose.PROJECT}-arm",
        "services": {NODE.name: service},
        "volumes": {},
        "networks": {"nodes": {"external": True, "name": f"{compose.PROJECT}_nodes"}},
    }
    (directory / "compose.yml").write_text(yaml.safe_dump(document))
    argv = ["docker", "compose", "--file", str(directory / "compose.yml"), "up", "--detach"]
    subprocess.run(argv, check=True, capture_output=True, env=engine.docker_environment(nodes.STATE_DIRECTORY))


def copy_from_amd64(programs: str) -> None:
    """Replace the programs that these shell words name with those of w1. Their libraries have paths of their own."""
    pack = f"tar -ch --hard-dereference {programs} $(ldd {programs} | grep -o '/[^ ]* (' | tr -d '(' | sort -u)"
    archive = subprocess.run([*exec_argv("w1"), "sh", "-c", pack], capture_output=True, check=True).stdout
    subprocess.run([*exec_argv(NODE.name), "tar", "-x", "--keep-directory-symlink", "-C", "/"], input=archive, check=True)


def use_native_tools() -> None:
    """Replace the node's network tools and Docker."""
    docker = "docker dockerd docker-init containerd containerd-shim-runc-v2 runc iptables"
    tools = f"$(realpath $(which nft conntrack ip wg wireguard-go {docker})) /usr/lib/x86_64-linux-gnu/xtables/*"
    tools += " $(realpath /usr/bin/python3) /usr/lib/python3*/lib-dynload/*"
    subprocess.run([*exec_argv(NODE.name), "sh", "-ec", _SELECT_PYTHON], check=True)
    copy_from_amd64(tools)


def use_native_systemd() -> None:
    """Replace the running systemd. QEMU 7.2 ignores a recvmsg(2) without data buffers, which NetworkNamespacePath needs."""
    copy_from_amd64("$(realpath /lib/systemd/systemd)")
    subprocess.run([*exec_argv(NODE.name), "sh", "-ec", _REEXECUTE_SYSTEMD], check=True)


@contextmanager
def emulated_worker(lab: Lab, directory: Path, arch: Architecture) -> Iterator[None]:
    """Add the host a1 with `add-worker`, and remove it afterwards."""
    if not apt.can_install() or os.uname().machine != "x86_64":
        pytest.skip("installing the emulator requires root on Debian or Ubuntu, on x86_64")
    if not Path("/proc/sys/fs/binfmt_misc", arch.qemu).exists():
        enable_emulation(arch)
    docker = engine.find_engine(nodes.STATE_DIRECTORY)
    assert docker is not None
    build_image(docker, arch)
    services, known_hosts = (lab.inventory.with_name(name) for name in ("services.yml", "known_hosts"))
    before = {file: file.read_text() for file in (lab.inventory, services, known_hosts)}
    try:
        lab.inventory.write_text(f"firewall: false\n{before[lab.inventory]}")
        start_node(directory, arch)
        use_native_tools()
        settle = [*exec_argv(NODE.name), "sh", "-s", "--", keys.ensure_key(nodes.STATE_DIRECTORY), "root"]
        output = subprocess.run(settle, input=_SETTLE.read_text(), text=True, capture_output=True, check=True).stdout
        (directory / "key.pub").write_text(output.splitlines()[1])
        use_native_systemd()
        nodes.wait_for_ssh(NODE)
        keygen = subprocess.run(["ssh-keygen", "-lf", directory / "key.pub"], text=True, capture_output=True, check=True)
        lab.inv_ok("add-worker", NODE.ssh, "--name", "a1", "--yes", "--fingerprint", keygen.stdout.split()[1], timeout=900)
        yield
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


def check_detection_and_service(lab: Lab, arch: Architecture) -> None:
    """Assert that a1 is detected as this architecture, and that it serves a request after a deploy."""
    detected = {host["name"]: host for host in json.loads(lab.inv("detect", "--json", timeout=300).stdout)["hosts"]}
    assert detected["a1"]["arch"] == arch.name
    assert lab.run(NODE.name, "uname -m").strip() == arch.machine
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
