"""An emulated arm64 worker in an amd64 cluster: it runs a command service, and takes over services with `build`.

It takes several minutes and runs with `inv test --full arm64`. The emulator comes from Debian's packages. It does not
support netfilter's netlink protocol, so the node gets the amd64 builds of the network tools, Docker and systemd.
"""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import tarfile
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path

import pytest
import yaml

from fabfile.lab import apt, compose, engine, keys, node_image, nodes
from fabfile.lab.node_image import bootstrap_image
from fabfile.lab.os_releases import DEFAULT_RELEASE, SUITES
from tests.e2e.support.instances import instance
from tests.e2e.support.lab import Lab, eventually, service_hosts, service_lines
from tests.e2e.support.namespaces import exec_argv

NODE = compose.Node("arm64", "127.0.7.8", "198.18.7.18", users=("root",))
IMAGE = f"{compose.PROJECT}-arm64:2"  # a separate repository, because the lab prunes the node image's
EMULATOR = ("qemu-user-static", "binfmt-support", "arch-test", "mmdebstrap")
_SETTLE = Path(nodes.__file__).parent / "node" / "settle.sh"
# The router agent opens a netfilter socket itself, so it alone gets the amd64 interpreter.
_SELECT_PYTHON = r"""
python=$(realpath /usr/bin/python3)
mv "$python" "$python-arm64"
rm /usr/bin/python3
cat >/usr/bin/python3 <<END
#!/bin/sh
if [ "\$3" = router ]; then exec $python "\$@"; fi
exec $python-arm64 "\$@"
END
chmod +x /usr/bin/python3
"""
# A native systemd enforces the units' seccomp filters, and the emulator needs memory that is writable and executable.
_REEXECUTE_SYSTEMD = r"""
mkdir -p /etc/systemd/system/service.d
printf '[Service]\nMemoryDenyWriteExecute=no\n' >/etc/systemd/system/service.d/emulator.conf
systemctl daemon-reexec
"""
_BASE = "127.0.0.1:1/busybox"  # a registry that does not exist
# TARGETARCH in the FROM line would select BuildKit, which this machine's Docker may lack.
_DOCKERFILE = """\
ARG TARGETARCH
ARG BASE={base}:$TARGETARCH
FROM $BASE
RUN ["/busybox", "sh", "-c", "/busybox uname -m >/index.html"]
CMD ["/busybox", "sh", "-c", "/busybox uname -m >>/index.html; exec /busybox httpd -f -p 8093 -h /"]
"""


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
    suite = SUITES[DEFAULT_RELEASE]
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
    # Anonymous volumes are removed with the container. A named one would give the next run this run's images.
    service["volumes"] = [volume.partition(":")[2] for volume in service["volumes"]]
    document |= {
        "name": f"{compose.PROJECT}-arm64",
        "services": {NODE.name: service},
        "volumes": {},
        "networks": {"nodes": {"external": True, "name": f"{compose.PROJECT}_nodes"}},
    }
    (directory / "compose.yml").write_text(yaml.safe_dump(document))
    argv = ["docker", "compose", "--file", str(directory / "compose.yml"), "up", "--detach"]
    subprocess.run(argv, check=True, capture_output=True, env=engine.docker_environment(nodes.STATE_DIRECTORY))


def copy_from_amd64(programs: str) -> None:
    """Replace the programs that these shell words name with those of w1. Their libraries have other paths than arm64's."""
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
        use_native_tools()
        settle = [*exec_argv(NODE.name), "sh", "-s", "--", keys.ensure_key(nodes.STATE_DIRECTORY), "root"]
        output = subprocess.run(settle, input=_SETTLE.read_text(), text=True, capture_output=True, check=True).stdout
        (directory / "key.pub").write_text(output.splitlines()[1])
        use_native_systemd()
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
