"""Start, stop and inspect the lab's virtual machine.

Unlike the container nodes, it has its own kernel, cgroup v2, AppArmor and a real boot.

QEMU runs it from the cached image (vm_image.py) and writes changes to a temporary overlay that disappears when QEMU
exits. The guest cannot open connections to the outside. Only SSH and HTTPS are forwarded, from a loopback address.
"""

from __future__ import annotations

import io
import os
import platform
import shutil
import signal
import socket
import subprocess
import tarfile
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from ..common.errors import NexusError, RefusedError
from ..common.polling import Attempts
from ..common.refusals import Refusal
from . import apt, daemons, keys, nodes, packet_rules, vm_image
from .apt import Log
from .nodes import NodeStatus

NAME = "vm"
STATE_DIRECTORY = nodes.STATE_DIRECTORY.with_name("lab-vm")
ADDRESS = "127.0.8.1"
SSH_PORT = 2222
HTTPS_PORT = 443  # drills send their load to this port of a load balancer's SSH address
_BOUND_HTTPS_PORT = packet_rules.BOUND_PORTS[HTTPS_PORT]
_TABLE = f"{packet_rules.TABLE}-vm"
_QEMU = "qemu-system-x86_64"
_BOOT_TIMEOUT = 300.0  # seconds without new console output; an emulated boot takes 35 s in total on an idle machine
_KVM_OUTPUT_TIMEOUT = 15.0  # seconds until the kernel's first line; with a working KVM, it takes about one
_STOP_TIMEOUT = 30.0  # seconds
_INVENTORY = f"""\
# The lab's virtual machine as a one-host cluster. Created by `inv lab.up --vm`, removed by `inv lab.down`.
# Put a services.yml next to this file to run services. The load balancer is at https://{ADDRESS}.
cluster: {NAME}

defaults:
  user: root
  key: id_ed25519
  known_hosts: known_hosts
  ssh_config: none

hosts:
  {NAME}: {{ssh: {ADDRESS}, port: {SSH_PORT}, roles: [manager, worker, loadbalancer]}}
"""


def inventory_file(root: Path = STATE_DIRECTORY) -> Path:
    """Return the path of the machine's hosts.yml."""
    return root / "hosts.yml"


def console_log(root: Path = STATE_DIRECTORY) -> Path:
    """Return the path of the file that receives the machine's serial console."""
    return root / "console.log"


def check_supported() -> str:
    """Return the Debian suite that the machine will run. Raises RefusedError if this computer cannot run it."""
    release = apt.read_os_release()
    hint = "the container nodes work without it: inv lab.up"
    if platform.machine() != "x86_64":
        raise RefusedError(
            Refusal.ARCHITECTURE_MISMATCH,
            f"the virtual machine requires an amd64 computer; this one is {platform.machine()}",
            hint,
        )
    if release.get("ID") != "debian" or not (suite := release.get("VERSION_CODENAME")):
        system = release.get("PRETTY_NAME") or platform.system()
        raise RefusedError(
            Refusal.OS_MISMATCH, f"the virtual machine can only be built on a Debian release; this is {system}", hint
        )
    if os.geteuid() != 0:
        raise RefusedError(
            Refusal.ROOT_REQUIRED,
            "the virtual machine requires root to build its disk",
            hint,
        )
    return suite


def up(log: Log, root: Path = STATE_DIRECTORY) -> None:
    """Start the machine unless it is running, and wait for SSH. Safe to re-run if interrupted."""
    suite = check_supported()
    with nodes.lab_lock(root.with_name(nodes.STATE_DIRECTORY.name), log):
        if running_pid(root) is None:
            if not shutil.which(_QEMU):
                apt.install_packages(["qemu-system-x86"], log)
            image = vm_image.ensure_vm_image(suite, log)
            prepare_state(root)
            _start(image, root, log)
        if not shutil.which("nft"):
            apt.install_packages(["nftables"], log)
        _load_rules(packet_rules.render_port_mapping(_TABLE, ADDRESS))
        _wait_for_ssh(root)


def down(log: Log, root: Path = STATE_DIRECTORY) -> None:
    """Stop the machine and remove its keys, inventory and cluster state. Keeps the cached image."""
    if not root.exists():
        return
    with nodes.lab_lock(root.with_name(nodes.STATE_DIRECTORY.name), log):
        if (pid := running_pid(root)) is not None:
            log("removing the virtual machine")
            _kill(pid)
            with suppress(NexusError):  # without the machine, the rules are harmless
                _load_rules(packet_rules.render_removal(_TABLE))
        shutil.rmtree(root, ignore_errors=True)


def _load_rules(rules: str) -> None:
    try:
        subprocess.run(["nft", "-f", "-"], input=rules, capture_output=True, text=True, check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise NexusError(f"changing the nftables table {_TABLE} failed: {getattr(error, 'stderr', error)}") from error


def _kill(pid: int) -> None:
    if not daemons.stop(pid, signal.SIGKILL, _STOP_TIMEOUT):  # its disk is discarded, so there is nothing to flush
        raise NexusError(f"QEMU (PID {pid}) did not exit within {_STOP_TIMEOUT:.0f} s", f"ps -l {pid}")


def status(root: Path = STATE_DIRECTORY) -> NodeStatus | None:
    """Return the machine's status, or None if it has not been created."""
    if not inventory_file(root).exists():
        return None
    return NodeStatus(NAME, "running" if running_pid(root) else "exited", f"{ADDRESS}:{SSH_PORT}", vm_image.ADDRESS)


def running_pid(root: Path = STATE_DIRECTORY) -> int | None:
    """Return the PID of the QEMU process that was started for this state directory, or None."""
    return daemons.running_pid(_QEMU, _pid_file(root))


def prepare_state(root: Path) -> None:
    """Write the keys and the inventory for a machine with a blank disk. Keeps files that the user added.

    The host key is generated here and passed to the guest on a disk, so pinning it does not rely on the network.
    """
    shutil.rmtree(root / ".nexus", ignore_errors=True)  # the state of a cluster that vanished with the previous overlay
    host = root / "host-key"
    root.mkdir(mode=0o700, exist_ok=True)
    host.mkdir(exist_ok=True)
    host_key = keys.ensure_key(host)
    files = {
        "etc/ssh/ssh_host_ed25519_key": keys.key_file(host).read_text(),
        "root/.ssh/authorized_keys": f"{keys.ensure_key(root)}\n",
    }
    _write_tar(root / "keys.tar", files)
    keys.write_if_changed(keys.known_hosts_file(root), f"[{ADDRESS}]:{SSH_PORT} {host_key}\n")
    if not inventory_file(root).exists():
        keys.write_if_changed(inventory_file(root), _INVENTORY)


def qemu_command(image: Path, root: Path, accelerator: str) -> list[str]:
    """Return the QEMU command line. `accelerator` is "kvm" or "tcg" (emulation)."""
    ports = {SSH_PORT: 22, _BOUND_HTTPS_PORT: 443}
    forwards = (f"hostfwd=tcp:{ADDRESS}:{outer}-{vm_image.ADDRESS}:{inner}" for outer, inner in ports.items())
    return [
        *(_QEMU, "-nodefaults", "-display", "none", "-daemonize", "-pidfile", str(_pid_file(root))),
        # One emulated CPU is not enough for all roles: the primary keeps losing its 3-second lease.
        *("-accel", accelerator, "-smp", "2", "-m", "1024"),
        *("-kernel", str(image / vm_image.KERNEL), "-initrd", str(image / vm_image.INITRD)),
        # Without address randomization, the emulator can reuse translated code across processes.
        *("-append", "root=/dev/vda rw console=ttyS0 norandmaps"),
        *("-drive", f"file={_escape(image / vm_image.DISK)},format=raw,if=virtio,snapshot=on"),
        *("-drive", f"file={_escape(root / 'keys.tar')},format=raw,if=virtio,readonly=on"),
        *("-netdev", f"user,id=net,net={vm_image.NETWORK},ipv6=off,restrict=on,{','.join(forwards)}"),
        *("-device", "virtio-net-pci,netdev=net,romfile=", "-device", "virtio-rng-pci"),
        *("-serial", f"file:{console_log(root)}"),
    ]


def _pid_file(root: Path) -> Path:
    return root / "qemu.pid"


def _escape(path: Path) -> str:
    return str(path).replace(",", ",,")  # a single comma separates QEMU's options


def _write_tar(path: Path, files: Mapping[str, str]) -> None:
    with tarfile.open(path, "w") as archive:
        for name, text in files.items():
            member = tarfile.TarInfo(name)
            member.size, member.mode = len(text.encode()), 0o600
            archive.addfile(member, io.BytesIO(text.encode()))


def _start(image: Path, root: Path, log: Log) -> None:
    def start(accelerator: str) -> subprocess.CompletedProcess[str]:
        command = qemu_command(image, root, accelerator)
        return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)

    # /dev/kvm can exist and still be unusable. QEMU fails to start while another hypervisor is running, and inside some
    # virtual machines it starts but never runs the guest.
    if os.access("/dev/kvm", os.R_OK | os.W_OK) and start("kvm").returncode == 0:
        if _prints_to_console(root):
            log("booting the virtual machine with KVM")
            return
        if (pid := running_pid(root)) is not None:
            _kill(pid)
    result = start("tcg")
    if result.returncode != 0:
        raise NexusError(
            f"the virtual machine did not start: {result.stderr.strip()}",
            f"check that ports {SSH_PORT} and {_BOUND_HTTPS_PORT} of {ADDRESS} are free: ss -ltnp",
        )
    log("booting the virtual machine (about a minute: KVM is not available, so the CPU is emulated)")


def _prints_to_console(root: Path) -> bool:
    return any(console_log(root).stat().st_size for _ in Attempts(_KVM_OUTPUT_TIMEOUT, 0.1))


def _wait_for_ssh(root: Path) -> None:
    log_path = console_log(root)
    size, changed_at = -1, time.monotonic()
    while not _is_ssh_ready():
        if running_pid(root) is None:
            raise NexusError("the virtual machine exited while booting", f"read {log_path}")
        if (new_size := log_path.stat().st_size) != size:
            size, changed_at = new_size, time.monotonic()
        if time.monotonic() - changed_at > _BOOT_TIMEOUT:
            raise NexusError(
                f"the virtual machine is unreachable over SSH, and its console has been idle for {_BOOT_TIMEOUT:.0f} s",
                f"read {log_path}; to start over: inv lab.down",
            )
        time.sleep(0.5)


def _is_ssh_ready() -> bool:
    """QEMU accepts connections before the guest listens, so only the banner counts."""
    try:
        with socket.create_connection((ADDRESS, SSH_PORT), timeout=5) as connection:
            return connection.recv(4) == b"SSH-"
    except OSError:
        return False
