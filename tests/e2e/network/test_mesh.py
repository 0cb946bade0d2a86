"""The WireGuard mesh: what it exposes, how it recovers, how hosts join and leave it, and the rotation of its keys."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from fabfile.chaos.runner.load import LoadGenerator
from fabfile.config.model.network import LAB_RANGE, MESH_DEVICE, MESH_PORT
from fabfile.lab import compose, demo_services
from fabfile.lab.compose import SPARE
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.cluster_state import (
    HELLO,
    fingerprint,
    is_settled,
    member_address,
    mesh_key,
    mesh_peers,
    network_leftovers,
    running_instances,
)
from tests.e2e.support.instances import instances
from tests.e2e.support.lab import HOSTS, MANAGERS, Lab, consul_pids, eventually
from tests.e2e.support.security_checks import (
    ADDRESS,
    CONSUL_PORTS,
    deployed_files,
    is_ssh_reachable,
    scan,
    scan_from_outside,
)

HELLO_PORT, BOXED_PORT = 8080, 8081
PACKAGES = "wireguard-tools wireguard-go"
MESH_PID = "systemctl show -P MainPID nexus-mesh"
UNUSED_ADDRESS = "198.19.200.1"  # in the range, but in no host's subnet
_COUNT_LEAKS = f"""
table inet leaks {{
	counter leaked {{ }}
	chain out {{
		type filter hook postrouting priority 300;
		oifname "eth0" ip daddr {LAB_RANGE} counter name leaked drop
	}}
}}
"""
_SEND_UDP = """
import contextlib, socket, sys
for address in sys.argv[1:]:
    with contextlib.suppress(OSError):
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM).sendto(b"x", (address, 9))
"""
_BROKEN_SOURCES_FILE = "/etc/apt/apt.conf.d/99broken"
_BREAK_SOURCES = f"""set -e
mkdir -p /run/broken/parts
echo 'deb file:/run/broken/missing ./' >/run/broken/list
echo 'Dir::Etc::SourceList "/run/broken/list"; Dir::Etc::SourceParts "/run/broken/parts";' >{_BROKEN_SOURCES_FILE}
"""


def reaches(lab: Lab, node: str, *hosts: str) -> bool:
    """Return whether the node can connect to all the hosts through the mesh. It uses SSH's port, which needs no Consul."""
    return len(scan(lab, node, (22,), hosts, mesh=True)) == len(hosts)


def wait_until_connected(lab: Lab, host: str) -> None:
    eventually(lambda: reaches(lab, host, *(other for other in HOSTS if other != host)))


def docker(*arguments: str, node: str) -> None:
    subprocess.run(["docker", *arguments, compose.container_name(node)], check=True, capture_output=True)


def wait_for_boot(node: str) -> None:
    """Wait for sshd, and start Docker, which does not start at boot on a lab node."""
    eventually(lambda: is_ssh_reachable(node))
    eventually(lambda: demo_services.ensure_demo_image([node]) is None)  # type: ignore[func-returns-value]


def add_spare_arguments(lab: Lab) -> tuple[str, ...]:
    return "add-worker", "127.0.7.7", "--yes", "--fingerprint", fingerprint(lab, SPARE)


def installed_packages(lab: Lab) -> set[str]:
    query = f"dpkg-query --show --showformat '${{db:Status-Status}} ${{Package}}\\n' {PACKAGES}"
    rows = map(str.split, lab.run(SPARE, query, check=False).splitlines())
    return {name for status, name in rows if status == "installed"}


def needed_packages(lab: Lab) -> list[str]:
    """Return the packages that a deploy installs. The nodes share this machine's kernel, which may have WireGuard."""
    has_module = lab.run(SPARE, "ls -d /sys/module/wireguard", check=False)
    return ["wireguard-tools"] if has_module else PACKAGES.split()


@contextmanager
def nothing_changed(lab: Lab) -> Iterator[None]:
    """Assert that the block changes neither hosts.yml, nor a deployed host, nor the spare."""

    def state() -> tuple[object, ...]:
        managed = lab.run(SPARE, "ls -d /etc/nexus /var/lib/nexus", check=False)
        return lab.inventory.read_text(), deployed_files(lab), managed, network_leftovers(lab, SPARE)

    before = state()
    yield
    assert state() == before


@pytest.fixture(scope="module")
def without_wireguard(services_lab: Lab) -> Lab:
    """The lab, with the WireGuard packages purged from the spare."""
    lab = services_lab
    download = f"apt-get update -qq >/dev/null && apt-get install -qqdy --reinstall {PACKAGES} && echo ok"
    if not lab.run(SPARE, download, check=False):
        pytest.skip("the lab's hosts cannot reach a package mirror")
    lab.run(SPARE, f"dpkg --purge {PACKAGES} && apt-get clean")
    return lab


def test_consul_and_services_are_reachable_only_through_the_mesh(services_lab: Lab) -> None:
    """Outside the mesh, the address of a cluster host has no more access than that of an outsider."""
    lab, ports = services_lab, (*CONSUL_PORTS, HELLO_PORT, BOXED_PORT)
    eventually(lambda: is_settled(lab))
    others = tuple(host for host in HOSTS if host != "lb1")
    assert scan(lab, "lb1", ports, others, mesh=True) == {
        *((host, 8300) for host in MANAGERS),
        *((host, 8301) for host in others),
    }
    for target in (*instances(lab, "hello"), *instances(lab, "boxed")):
        request, route = f"curl -fsS -m 2 {target.url('/health')}", f"{target.address} via {ADDRESS[target.host]}"
        lab.run("lb1", request)
        lab.run(SPARE, f"ip route add {route} && trap 'ip route delete {route}' EXIT && ! {request}")
    assert scan(lab, "lb1", (22, *ports), others) == {(host, 22) for host in others}
    assert scan_from_outside(lab, (22, *ports)) == {(host, 22) for host in HOSTS}


def test_key_rotation_changes_every_key_and_restarts_no_instance(services_lab: Lab) -> None:
    lab = services_lab
    eventually(lambda: is_settled(lab))

    def processes() -> list[object]:
        return [consul_pids(lab), *(running_instances(lab, name) for name in ("hello", "boxed"))]

    old_keys, before = {mesh_key(lab, host) for host in HOSTS}, processes()
    lab.inv_ok("secrets.rotate", "mesh", "--yes", timeout=300)
    new_keys = {host: mesh_key(lab, host) for host in HOSTS}
    assert old_keys.isdisjoint(new_keys.values())
    assert new_keys == {host: lab.secrets()["mesh"][host]["public_key"] for host in HOSTS}
    for host in HOSTS:
        assert mesh_peers(lab, host) == set(new_keys.values()) - {new_keys[host]}, host
        wait_until_connected(lab, host)
    lab.wait_healthy()
    eventually(lambda: is_settled(lab))
    assert processes() == before
    assert lab.inv("plan").returncode == 0


def test_killed_mesh_process_recovers(services_lab: Lab) -> None:
    """The unit's main process is wireguard-go, unless the kernel has WireGuard."""
    lab = services_lab
    pid, pids = lab.run("w1", MESH_PID).strip(), consul_pids(lab)
    with LoadGenerator(HELLO, rate=10) as load:
        lab.run("w1", f"kill -KILL {pid}")
        eventually(lambda: lab.run("w1", MESH_PID).strip() not in (pid, "0"))
        wait_until_connected(lab, "w1")
        lab.wait_healthy()
    assert load.failed() == []
    assert consul_pids(lab) == pids


def test_no_packet_leaves_unencrypted_while_the_mesh_is_stopped(services_lab: Lab) -> None:
    lab = services_lab

    def leaks_after_sending(*addresses: str) -> int:
        lab.run("w2", f"python3 - {' '.join(addresses)}", stdin=_SEND_UDP)
        return int(lab.run("w2", "nft list counter inet leaks leaked").partition("packets")[2].split()[0])

    lab.run("w2", "nft -f -", stdin=_COUNT_LEAKS)
    try:
        lab.run("w2", "systemctl stop nexus-mesh")
        assert not reaches(lab, "w2", "m1")
        assert leaks_after_sending(UNUSED_ADDRESS, *map(lab.mesh_address, HOSTS)) == 0
        lab.run("w2", f"ip route add {UNUSED_ADDRESS} dev eth0")  # the positive control
        assert leaks_after_sending(UNUSED_ADDRESS) == 1
    finally:
        lab.run("w2", f"ip route delete {UNUSED_ADDRESS}; systemctl start nexus-mesh; nft delete table inet leaks")
    wait_until_connected(lab, "w2")


def test_mesh_starts_at_boot_without_consul_servers(services_lab: Lab) -> None:
    lab = services_lab
    try:
        for host in MANAGERS:
            lab.run(host, "systemctl stop consul")
        docker("restart", "--time", "2", node="w1")
        wait_until_connected(lab, "w1")
        assert {lab.run(host, "systemctl show -P MainPID consul").strip() for host in MANAGERS} == {"0"}
    finally:
        for host in MANAGERS:
            lab.run(host, "systemctl start --no-block consul")
        wait_for_boot("w1")
    lab.wait_healthy()


def test_overlapping_route_is_refused(services_lab: Lab) -> None:
    lab, route = services_lab, "198.19.128.0/24"
    lab.run(SPARE, f"ip route add {route} dev eth0")
    try:
        with nothing_changed(lab):
            result = lab.inv(*add_spare_arguments(lab))
    finally:
        lab.run(SPARE, f"ip route delete {route}")
    assert result.returncode == 1
    assert f"w3: the cluster network {LAB_RANGE} overlaps its route to {route} on eth0" in " ".join(result.stderr.split())


def test_unavailable_packages_are_refused_before_any_change(without_wireguard: Lab, tmp_path: Path) -> None:
    lab = without_wireguard
    with_w3 = lab.variant(tmp_path, "\nhosts:\n", "\nhosts:\n  w3: {ssh: 127.0.7.7, roles: [worker]}\n")
    lab.run(SPARE, _BREAK_SOURCES)
    try:
        with nothing_changed(lab):
            results = [lab.inv(*add_spare_arguments(lab)), with_w3.inv("plan")]
    finally:
        lab.run(SPARE, f"rm -r {_BROKEN_SOURCES_FILE} /run/broken")
    for result in results:
        assert result.returncode == 1, result.stderr
        assert f"w3: needs {' '.join(needed_packages(lab))}, but cannot download them" in " ".join(result.stderr.split())
    assert installed_packages(lab) == set()


def test_worker_joins_while_a_host_is_off_and_leaves_nothing_behind(without_wireguard: Lab) -> None:
    """The worker gets its missing packages. The host that was off learns the new peer from the next deploy."""
    lab, needed = without_wireguard, needed_packages(without_wireguard)
    demo_services.ensure_demo_image([SPARE])  # an instance may move there
    docker("kill", node="w2")
    try:
        lab.eventually("m1", "consul members | grep '^w2 .* failed '")
        assert f"+ {' '.join(needed)} on w3" in lab.inv_ok(*add_spare_arguments(lab), timeout=300)
        assert installed_packages(lab) == set(needed)
        assert reaches(lab, SPARE, *(host for host in HOSTS if host != "w2"))
    finally:
        docker("start", node="w2")
        wait_for_boot("w2")
    wait_until_connected(lab, "w2")
    assert mesh_key(lab, SPARE) not in mesh_peers(lab, "w2")
    lab.deploy()
    assert reaches(lab, "w2", "w3")
    lab.wait_healthy()

    assert MESH_DEVICE in network_leftovers(lab, SPARE)
    lab.inv_ok("host.remove", "w3", "--yes", "--allow-downtime")
    assert network_leftovers(lab, SPARE) == []
    assert installed_packages(lab) == set()


def test_host_whose_own_address_changes_rejoins_without_a_consul_restart(services_lab: Lab, baseline: Baseline) -> None:
    """There is no deploy, as after a new DHCP lease. The peers learn the address from the host's packets."""
    lab, new = services_lab, "198.18.7.114"
    pids, key = consul_pids(lab), mesh_key(lab, "w1")
    default_route = lab.run("w1", "ip route show default").strip()
    baseline.destroyed = True  # the operator's SSH connections are forwarded to the old address
    change = f"address delete {ADDRESS['w1']}/24 dev eth0\naddress add {new}/24 dev eth0\n"
    lab.run("w1", "ip -batch -", stdin=change + (f"route replace {default_route}\n" if default_route else ""))
    wait_until_connected(lab, "w1")
    assert reaches(lab, "m1", "w1")
    assert f"{key}\t{new}:{MESH_PORT}" in lab.run("m1", f"wg show {MESH_DEVICE} endpoints")
    eventually(lambda: member_address(lab, "w1") == lab.mesh_address("w1"))
    assert consul_pids(lab) == pids
