"""Service discovery by name from commands and containers: after scaling, after failover, and without Consul."""

from __future__ import annotations

import subprocess
import time

from fabfile.lab import compose, demo_services
from tests.e2e.support.lab import HOSTS, Lab, eventually, service_hosts
from tests.e2e.support.timings import Timings

# Runs a command in the instance's mount namespace, which has its own /etc/hosts and the host's resolver settings.
_IN_COMMAND = "nsenter -m -t $(systemctl show -P MainPID nexus-svc-hello) "
_IN_CONTAINER = "docker exec -i nexus-svc-boxed /bin/busybox "
# Prints the ports of the SRV records.
_QUERY_SRV = r"""
import socket, struct
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
udp.settimeout(5)
question = b"\5hello\7service\6consul\0" + struct.pack("!2H", 33, 1)
udp.sendto(struct.pack("!6H", 1, 0, 1, 0, 0, 0) + question, ("127.0.0.1", 8600))
answer = udp.recv(4096)
offset = 12 + len(question)
for _ in range(struct.unpack_from("!H", answer, 6)[0]):
    length, port = struct.unpack_from("!10xH4xH", answer, offset)  # the record's name is a pointer to the question
    print(port)
    offset += 12 + length
"""


def resolve(lab: Lab, host: str, name: str) -> set[str]:
    """Resolve the name inside hello's instance on this host, and return the names of the resulting hosts."""
    output = lab.run(host, f"{_IN_COMMAND} getent ahostsv4 {name}", check=False)
    names = {lab.mesh_address(other): other for other in HOSTS}
    return {names.get(line.split()[0], line) for line in output.splitlines()}


def request_from_container(lab: Lab, host: str, name: str) -> str:
    """Send an HTTP request to port 8080 of `name` from boxed's container on this host, and return the response."""
    return lab.run(host, f"{_IN_CONTAINER} nc -w 5 {name} 8080", check=False, stdin="GET / HTTP/1.0\r\n\r\n")


def test_service_names_resolve_in_commands_and_containers(services_lab: Lab) -> None:
    """Covers short and full names, on the same host and on others, and the container's own hostname."""
    lab = services_lab
    lab.inv_ok("service.scale", "hello", "3", "--yes")
    try:
        [boxed_host], hello_hosts = service_hosts(lab, "boxed"), set(service_hosts(lab, "hello"))
        assert len(hello_hosts) == 3
        for name in ("hello", "hello.service.consul"):
            eventually(lambda name=name: all(resolve(lab, h, name) == hello_hosts for h in hello_hosts))  # type: ignore[misc]
            eventually(lambda name=name: "hello from" in request_from_container(lab, boxed_host, name))  # type: ignore[misc]
        for host in hello_hosts:  # includes the container's host
            for name in ("boxed", "boxed.service.consul"):
                assert resolve(lab, host, name) == {boxed_host}
                assert "hello from a container" in lab.run(host, f"{_IN_COMMAND} curl -sf -m 5 http://{name}:8081/")
        assert lab.run(boxed_host, f"{_IN_CONTAINER} hostname").strip() == f"boxed-{boxed_host}"
        hosts_file = lab.run(boxed_host, f"{_IN_CONTAINER} cat /etc/hosts")
        assert "\tlocalhost\n" in hosts_file
        assert f"\tboxed-{boxed_host}\n" in hosts_file
    finally:
        lab.inv_ok("service.scale", "hello", "2", "--yes")


def test_consul_dns_has_srv_record_for_each_instance(services_lab: Lab) -> None:
    eventually(lambda: services_lab.run("w1", "python3 -", stdin=_QUERY_SRV).split() == ["8080", "8080"])


def test_names_follow_scaling_without_restart(services_lab: Lab, timings: Timings) -> None:
    lab, pid = services_lab, "systemctl show -P MainPID nexus-svc-hello"
    eventually(lambda: len(service_hosts(lab, "hello")) == 2)
    before = {host: lab.run(host, pid) for host in service_hosts(lab, "hello")}

    def scale(count: int) -> None:
        lab.inv_ok("service.scale", "hello", str(count), "--yes")
        eventually(lambda: len(service_hosts(lab, "hello")) == count)
        current_hosts = set(service_hosts(lab, "hello"))
        seconds = eventually(lambda: all(resolve(lab, host, "hello") == current_hosts for host in current_hosts))
        timings.record(f"service name follows scaling to {count} instances", seconds, target=2)
        assert all(lab.run(host, pid) == before[host] for host in current_hosts & before.keys())

    try:
        scale(3)
    finally:
        scale(2)


def test_names_resolve_while_consul_is_down(services_lab: Lab) -> None:
    """The last known addresses remain, even if the worker agent restarts meanwhile."""
    lab = services_lab
    [boxed_host] = service_hosts(lab, "boxed")
    host = next(h for h in service_hosts(lab, "hello") if h != boxed_host)
    for name, count in (("hello", 2), ("boxed", 1)):  # the names may still reflect an earlier placement
        eventually(
            lambda n=name, c=count: len(resolved := resolve(lab, host, n)) == c and resolved == {*service_hosts(lab, n)}  # type: ignore[misc]
        )
    before = resolve(lab, host, "hello")
    assert host in before
    lab.run(host, "systemctl stop consul && systemctl restart nexus-worker")
    try:
        time.sleep(3)
        assert resolve(lab, host, "hello") == before
        assert "hello from a container" in lab.run(host, f"{_IN_COMMAND} curl -sf -m 5 http://boxed:8081/")
    finally:
        lab.run(host, "systemctl start consul")
    eventually(lambda: lab.status()["healthy"], describe=lambda: lab.inv("status").stderr)
    eventually(lambda: lab.inv("service.list").returncode == 0)


def test_name_follows_service_after_host_failure(services_lab: Lab, timings: Timings) -> None:
    """The container's host loses power. Its name resolves to the new instance once that is healthy."""
    lab = services_lab
    if service_hosts(lab, "boxed") == ["m1"]:  # m1 is a manager; other tests cover the loss of one
        lab.inv_ok("host.drain", "m1", "--yes")
        lab.inv_ok("host.undrain", "m1")
    [boxed_host] = service_hosts(lab, "boxed")
    node = compose.container_name(boxed_host)
    subprocess.run(["docker", "kill", node], check=True, capture_output=True)
    try:
        eventually(lambda: service_hosts(lab, "boxed") not in ([], [boxed_host]))
        clients = [host for host in service_hosts(lab, "hello") if host != boxed_host]
        seconds = eventually(
            lambda: all(resolve(lab, host, "boxed") == {*service_hosts(lab, "boxed")} != set() for host in clients)
        )
        timings.record("service name follows a move from a dead host", seconds, target=2)
    finally:
        subprocess.run(["docker", "start", node], check=True, capture_output=True)
    eventually(lambda: demo_services.ensure_demo_image([boxed_host]) is None)  # type: ignore[func-returns-value]
    lab.wait_healthy()
    eventually(lambda: lab.inv("service.list").returncode == 0)
