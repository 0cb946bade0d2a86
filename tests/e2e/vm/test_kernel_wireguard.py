"""The virtual machine joins a container node's cluster, with the kernel's WireGuard, AppArmor, netem and btrfs.

QEMU lets the machine send nothing to the outside, so a pair of TUN devices links it to each node through an SSH session.
"""

from __future__ import annotations

import shlex
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest
import yaml

from fabfile.common.scripts import load_shell_script
from fabfile.config.model.network import LAB_RANGE, MESH_DEVICE, subnet_of
from fabfile.lab import compose, keys, vm, vm_image
from tests.e2e.support.instances import instance, run_in_network
from tests.e2e.support.lab import Lab, eventually, service_lines
from tests.e2e.support.namespaces import exec_argv
from tests.e2e.support.security_checks import ADDRESS
from tests.e2e.support.standby import DIRECTORY, Site
from tests.e2e.vm.conftest import LIMIT, VirtualMachine

# Arguments: a TUN device, the local and the remote address. Relays IPv4 packets between it and stdio, until stdin is closed.
_RELAY = """
import fcntl, os, struct, subprocess, sys, threading
TUNSETIFF, IFF_TUN_NO_PI = 0x400454CA, 0x1001
device = os.open("/dev/net/tun", os.O_RDWR)
fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", sys.argv[1].encode(), IFF_TUN_NO_PI))
commands = "link set dev {0} up\\nroute add {2} dev {0} src {1}\\n".format(*sys.argv[1:])
subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)
def send():
    while packet := os.read(device, 2048):
        if packet[0] >> 4 == 4:
            os.write(1, packet)
threading.Thread(target=send, daemon=True).start()
while header := sys.stdin.buffer.read(4):
    os.write(device, header + sys.stdin.buffer.read(int.from_bytes(header[2:], "big") - 4))
"""
# Grants what the profile of AppArmor 5 and Ubuntu 25.04 does. That profile itself needs a newer parser than Debian 12 has.
_WG_PROFILE = """
include <tunables/global>
profile wg /usr/bin/wg flags=(attach_disconnected) {
  include <abstractions/base>
  /etc/{hosts,host.conf,gai.conf,nsswitch.conf,resolv.conf} r,
  /etc/wireguard/{,**} rw,
  /usr/bin/wg mr,
  capability net_admin net_bind_service,
  network netlink raw,
  network inet,
  network inet6,
}
"""
_SERVER = {
    "command": ["busybox", "httpd", "-f", "-p", "8080", "-h", "/usr/bin"],
    "port": 8080,
    "check": {"tcp": True, "interval": "10s", "timeout": "10s", "start_period": "5m"},
}


@contextmanager
def link_to(machine: VirtualMachine, node: str) -> Iterator[None]:
    relay = ["python3", "-c", _RELAY, f"link-{node}"]
    commands = (
        [*exec_argv(node), *relay, ADDRESS[node], vm_image.ADDRESS],
        machine.ssh_argv(shlex.join([*relay, vm_image.ADDRESS, ADDRESS[node]])),
    )
    with ExitStack() as stack:
        for argv, end in zip(commands, socket.socketpair(), strict=True):
            stack.enter_context(end)
            stack.enter_context(subprocess.Popen(argv, stdin=end.fileno(), stdout=end.fileno()))
            stack.callback(end.shutdown, socket.SHUT_RDWR)
        machine.eventually(vm.NAME, f"busybox ping -c 1 -W 2 {ADDRESS[node]}")
        yield


@pytest.fixture(scope="module")
def link() -> Iterator[ExitStack]:
    """Holds the machine's links, so that a test can close them and open others."""
    with ExitStack() as stack:
        yield stack


@pytest.fixture(scope="module")
def joined(fresh_lab: Lab, machine: VirtualMachine, link: ExitStack) -> Lab:
    """A cluster of m1 and the machine, with the services on-m1 and on-vm."""
    lab = fresh_lab
    if machine.ssh("test -e /etc/nexus").returncode == 0:
        machine.inv_ok("destroy", "--cluster", vm.NAME, "--volumes", "--yes", timeout=LIMIT)
    machine.run(vm.NAME, "apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq apparmor")
    machine.run(vm.NAME, "apparmor_parser --replace", stdin=_WG_PROFILE)
    inventory = yaml.safe_load(lab.inventory.read_text())
    inventory |= {"network_range": LAB_RANGE, "hosts": {"m1": inventory["hosts"]["m1"]}}
    lab.inventory.write_text(yaml.safe_dump(inventory))
    lab.deploy()

    key = str(keys.key_file(vm.STATE_DIRECTORY))
    inventory["hosts"][vm.NAME] = {"ssh": vm.ADDRESS, "port": vm.SSH_PORT, "key": key, "roles": ["worker"]}
    lab.inventory.write_text(yaml.safe_dump(inventory))
    with lab.inventory.with_name("known_hosts").open("a") as known_hosts:
        known_hosts.write(keys.known_hosts_file(vm.STATE_DIRECTORY).read_text())
    services = {f"on-{host}": {**_SERVER, "labels": {"host": host}} for host in inventory["hosts"]}
    lab.inventory.with_name("services.yml").write_text(f"services:\n{service_lines(services)}")
    link.enter_context(link_to(machine, "m1"))
    lab.inv_ok("deploy", "--hosts", "all", "--yes", timeout=LIMIT)
    lab.wait_healthy(LIMIT)
    return lab


@contextmanager
def reset_and_unlinked(machine: VirtualMachine, link: ExitStack) -> Iterator[None]:
    """Reset the machine without a sync, which discards its page cache. It reaches the nodes again after the block."""
    boot_id = "cat /proc/sys/kernel/random/boot_id"
    before = machine.run(vm.NAME, boot_id)
    link.close()
    machine.run(vm.NAME, "(sleep 1; echo b >/proc/sysrq-trigger) >/dev/null 2>&1 &")
    eventually(lambda: machine.run(vm.NAME, boot_id) != before, LIMIT)
    yield
    for node in ("m1", "w1"):
        link.enter_context(link_to(machine, node))


def test_machine_uses_the_kernel_module(joined: Lab, machine: VirtualMachine) -> None:
    assert MESH_DEVICE in machine.run(vm.NAME, "ip -o link show type wireguard")
    assert machine.run(vm.NAME, "pgrep -x wireguard-go", check=False) == ""
    assert joined.inv("plan", timeout=LIMIT).returncode == 0


def test_mesh_starts_and_reloads_under_the_apparmor_profile_of_wg(joined: Lab, machine: VirtualMachine) -> None:
    machine.run(vm.NAME, "systemctl reload nexus-mesh")
    assert machine.run(vm.NAME, "journalctl --quiet --boot | grep 'DENIED.*profile=\"wg\"'", check=False) == ""
    # The profile is enforced: wg cannot open the key itself.
    assert "Permission denied" in machine.ssh(f"wg set {MESH_DEVICE} private-key /etc/nexus/secret-mesh-key").stderr
    joined.eventually("m1", f"curl -fsS -m 10 -o /dev/null {instance(joined, 'on-vm').url('/curl')}", LIMIT)


def test_instances_download_a_large_file_from_each_other_by_name(joined: Lab, machine: VirtualMachine) -> None:
    hosts = {"m1": joined, vm.NAME: machine}
    for client, server in (("m1", vm.NAME), (vm.NAME, "m1")):
        download = f"curl -fsS --max-time 120 --retry 5 --retry-all-errors http://on-{server}:8080/curl | sha256sum"
        checksum = run_in_network(hosts[client], instance(joined, f"on-{client}"), download)
        assert checksum == hosts[server].run(server, "sha256sum </usr/bin/curl")


def test_latency_fault_applies_to_the_packets_of_instances(joined: Lab, machine: VirtualMachine) -> None:
    """The hosts' own traffic is far smaller than the download, which must pass through the netem queue."""
    fault = "sh /run/fault-test.sh ''"
    machine.run(vm.NAME, "cat >/run/fault-test.sh", stdin=load_shell_script("fault"))
    machine.run(vm.NAME, f"{fault} arm t1 latency 600 20 {subnet_of(joined.mesh_address('m1'))} && {fault} inject t1")
    try:
        size = int(run_in_network(joined, instance(joined, "on-m1"), "curl -fsS -m 120 http://on-vm:8080/python3 | wc -c"))
        statistics = machine.run(vm.NAME, f"tc -s qdisc show dev {MESH_DEVICE}").partition("qdisc netem")[2].split()
        assert int(statistics[statistics.index("Sent") + 1]) > size > 1_000_000
    finally:
        machine.run(vm.NAME, f"{fault} revert t1")


def test_mesh_returns_after_its_unit_is_killed(joined: Lab, machine: VirtualMachine) -> None:
    main_pid = "systemctl show -P MainPID nexus-mesh"
    before = machine.run(vm.NAME, main_pid)
    assert before != "0\n"
    machine.run(vm.NAME, f"kill -KILL {before}")
    eventually(lambda: machine.run(vm.NAME, main_pid) not in (before, "0\n"), LIMIT)
    joined.eventually("m1", f"curl -fsS -m 10 -o /dev/null {instance(joined, 'on-vm').url('/curl')}", LIMIT)
    joined.wait_healthy(LIMIT)


def test_standby_volume_survives_hard_resets(joined: Lab, machine: VirtualMachine, link: ExitStack) -> None:
    """Only a real kernel shows a missing sync: a container that is killed leaves its writes in the page cache."""
    # A standby takes over only if the managers can do without either host, so m1 must have neither role.
    labels, inventory = {"pair": "a"}, yaml.safe_load(joined.inventory.read_text())
    address = next(node.ssh for node in compose.NODES if node.name == "w1")
    inventory["hosts"]["w1"] = {"ssh": address, "roles": ["worker"], "labels": labels}
    inventory["hosts"][vm.NAME]["labels"] = labels
    joined.inventory.write_text(yaml.safe_dump(inventory, sort_keys=False))
    link.enter_context(link_to(machine, "w1"))
    volumes = [{"source": "data", "target": "/srv", "standby": True}]
    store = {"command": ["sleep", "infinity"], "labels": labels, "volumes": volumes}
    with joined.inventory.with_name("services.yml").open("a") as services:
        services.write(service_lines({"store": store}))
    joined.inv_ok("deploy", "--hosts", "all", "--yes", timeout=LIMIT)
    site, volume = Site(joined), f"{DIRECTORY}/data"

    def write_and_confirm(host: str) -> str:
        """Write a file on the active host without a sync, and return all checksums as soon as the barrier confirms it."""
        joined.inv_ok("volume.move", "data", host, "--yes", timeout=LIMIT)
        eventually(lambda: site.standby()["can_take_over"], LIMIT, site.standby)
        write = f"cd /srv && head -c 200K /dev/urandom >from-{host} && sha256sum *"
        result = joined.inv("service.exec", "store", "--", "sh", "-c", write, timeout=LIMIT)
        assert (result.returncode, f"from-{host}" in result.stdout) == (0, True), result
        return result.stdout

    checksums = write_and_confirm("w1")
    with reset_and_unlinked(machine, link):
        snapshots = f"{DIRECTORY}/.standby/default/mnt/snapshots"
        machine.eventually(vm.NAME, f"test -d {snapshots}", LIMIT)
        assert checksums in machine.run(vm.NAME, f"for copy in {snapshots}/*/data; do cd $copy && sha256sum * || :; done")
    joined.wait_healthy(LIMIT)

    checksums = write_and_confirm(vm.NAME)
    with reset_and_unlinked(machine, link):
        joined.eventually("w1", "systemctl is-active nexus-svc-store", LIMIT)
        assert joined.run("w1", f"cd {volume}/ && sha256sum *") == checksums
        machine.run(vm.NAME, "! systemctl is-active nexus-svc-store")
    eventually(lambda: site.standby()["can_take_over"], LIMIT, site.standby)
    assert (site.standby()["active"], site.standby()["host"]) == ("w1", vm.NAME)
