"""Instance addresses, names, isolation and published ports with real units and containers, also after failures."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

from fabfile.lab import compose, demo_services
from tests.e2e.support.lab import Lab, eventually, extra_services, service_hosts, service_lines
from tests.e2e.support.security_checks import ADDRESS

HOST, OUTSIDER = "w1", "spare"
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
_SERVER = "cd /tmp; echo $NEXUS_SERVICE-$(cat /proc/sys/kernel/random/uuid) >index.html; exec busybox httpd -f -p $PORT"
_FOOTPRINT = "ls /run/netns /run/nexus-router/leases /run/nexus-router/routed; ls /sys/class/net/nexus0/brif | wc -l"


def command(**keys: Any) -> dict[str, Any]:
    return {"command": ["sh", "-c", _SERVER], "port": 80, "labels": {"host": HOST}, **keys}


def container(**keys: Any) -> dict[str, Any]:
    return {"image": demo_services.DEMO_IMAGE, "port": 8081, "labels": {"host": HOST}, **keys}


SERVICES = {
    "front": command(
        replicas=2,
        aliases=["www"],
        publish=[
            "127.0.0.1:7001:80",
            {"port": "7002:80", "via": "loadbalancers", "allow_from": [f"{ADDRESS[OUTSIDER]}/32"]},
        ],
    ),
    "app": container(networks=["default", "back"], hostname="application", publish=["7003:8081"]),
    "db": command(networks=["back"]),
    "spy": container(cap_add=["NET_ADMIN", "NET_RAW"], dns=[ADDRESS[OUTSIDER]], extra_hosts=["gateway:host-gateway"]),
    "onhost": command(network="host", port=7004),
}


@pytest.fixture(scope="module")
def network_lab(services_lab: Lab) -> Iterator[Lab]:
    """The lab with `SERVICES`. The outsider stands in for the internet, with a web server and a DNS server."""
    lab, address = services_lab, ADDRESS[OUTSIDER]
    lab.run(OUTSIDER, "mkdir -p /run/outside; echo outside >/run/outside/index.html")
    lab.run(OUTSIDER, "systemd-run --collect -u outside-web busybox httpd -f -p 80 -h /run/outside")
    lab.run(OUTSIDER, f"systemd-run --collect -u outside-dns dnsmasq -kR --local=/#/ --host-record=outside.test,{address}")
    try:
        with extra_services(lab, service_lines(SERVICES) + "networks: {back: {internal: true}}\n"):
            eventually(lambda: all_connected(lab))
            yield lab
        lab.eventually(HOST, "test $(ls /sys/class/net/nexus0/brif | wc -l) = $(ls /run/systemd/system/nexus-svc-* | wc -l)")
    finally:
        lab.run(OUTSIDER, "systemctl stop outside-web outside-dns")


def inside(lab: Lab, service: str, applet: str, stdin: str = "") -> str:
    """Run a busybox applet in the service's first instance, and return its output."""
    unit = f"nexus-svc-{service}"
    enter = (
        f"docker exec -i {unit}" if "image" in SERVICES[service] else f"nsenter -m -n -t $(systemctl show -P MainPID {unit})"
    )
    return lab.run(HOST, f"{enter} /bin/busybox {applet}", check=False, stdin=stdin).strip()


def get(lab: Lab, client: str, name: str, port: int = 80) -> str:
    """Return the last line of the reply to an HTTP request from the service `client`, or "" if there is none."""
    return inside(lab, client, f"nc -w 2 {name} {port}", "GET / HTTP/1.0\r\n\r\n").rpartition("\n")[2]


def resolve(lab: Lab, name: str) -> str:
    return lab.run(HOST, f"nsenter -m -n -t $(systemctl show -P MainPID nexus-svc-front) getent ahostsv4 {name}").split()[0]


def instance_address(lab: Lab, service: str) -> str:
    return inside(lab, service, "ip -4 -o address show dev eth0").split()[3].removesuffix("/24")


def all_connected(lab: Lab) -> bool:
    calls = (("app", "db", 80), ("front", "app", 8081), ("spy", "onhost", 7004), ("onhost", "front", 80))
    return all(get(lab, *call) for call in calls)


def test_replicas_share_a_host_and_a_low_port(network_lab: Lab) -> None:
    replies: set[str] = set()

    def has_seen_both() -> bool:
        replies.add(get(network_lab, "app", "front"))
        return len(replies) == 2

    eventually(has_seen_both)
    assert all(reply.startswith("front-") for reply in replies)


@pytest.mark.parametrize("client", ["front", "app", "spy", "onhost"])
def test_names_lead_to_services_and_to_the_host(network_lab: Lab, client: str) -> None:
    for name in ("hello", "hello.nexus.internal", "hello.service.consul"):
        assert get(network_lab, client, name, 8080).startswith("hello from")
    assert get(network_lab, client, "www").startswith("front-")
    assert get(network_lab, client, "application", 8081) == "hello from a container"
    assert get(network_lab, client, "host.nexus.internal", 7004).startswith("onhost-")
    assert get(network_lab, client, ADDRESS[OUTSIDER]) == "outside"


def test_container_settings(network_lab: Lab) -> None:
    lab = network_lab
    assert (inside(lab, "app", "hostname"), inside(lab, "spy", "hostname")) == ("application", f"spy-{HOST}")
    assert get(lab, "spy", "outside.test") == "outside"
    assert get(lab, "spy", "gateway", 7004).startswith("onhost-")
    # nginx sends bare names to its `resolver`.
    assert resolve(lab, "front") in inside(lab, "app", "nslookup -type=a front. 127.0.0.11").split()


def test_consul_dns_has_srv_record_for_each_instance(network_lab: Lab) -> None:
    eventually(lambda: network_lab.run("w1", "python3 -", stdin=_QUERY_SRV).split() == ["8080", "8080"])


def test_networks_and_hosts_are_out_of_reach(network_lab: Lab) -> None:
    lab = network_lab
    for target in ("db", instance_address(lab, "db")):
        assert [client for client in ("app", "front", "spy") if get(lab, client, target)] == ["app"]
    assert get(lab, "db", ADDRESS[OUTSIDER]) == ""
    for address in (ADDRESS[HOST], ADDRESS["m2"], lab.mesh_address(HOST), lab.mesh_address("m2")):
        assert get(lab, "onhost", address, 22)
        assert get(lab, "spy", address, 22) == ""


def test_container_cannot_take_another_instances_address(network_lab: Lab) -> None:
    lab = network_lab
    stolen, mac = instance_address(lab, "app"), inside(lab, "app", "cat /sys/class/net/eth0/address")
    try:
        for arguments in (f"link set eth0 address {mac}", "address flush dev eth0", f"address add {stolen}/24 dev eth0"):
            inside(lab, "spy", f"ip {arguments}")
        assert instance_address(lab, "spy") == stolen
        assert get(lab, "spy", instance_address(lab, "db")) == ""
        assert get(lab, "app", "db")
    finally:
        lab.run(HOST, "systemctl restart nexus-svc-spy")
    eventually(lambda: all_connected(lab))


def test_published_ports_are_limited(network_lab: Lab) -> None:
    def reaches(origin: str, address: str, port: int) -> bool:
        return bool(network_lab.run(origin, f"curl -sf -m 2 http://{address}:{port}/", check=False))

    assert (reaches(HOST, "127.0.0.1", 7001), reaches(OUTSIDER, ADDRESS[HOST], 7001)) == (True, False)
    assert (reaches(OUTSIDER, ADDRESS["lb1"], 7002), reaches("m2", ADDRESS["lb1"], 7002)) == (True, False)
    assert (reaches(OUTSIDER, ADDRESS[HOST], 7003), reaches(OUTSIDER, ADDRESS[HOST], 7004)) == (True, False)


@pytest.mark.parametrize(("service", "is_permitted"), [("app", True), ("db", True), ("front", False), ("spy", False)])
def test_one_off_run_has_the_networks_of_its_service(network_lab: Lab, service: str, is_permitted: bool) -> None:
    lab = network_lab
    before = lab.run(HOST, _FOOTPRINT)
    result = lab.inv("service.run", service, "--", "/bin/busybox", "wget", "-qO-", "http://db/")
    assert result.stdout.startswith("db-") if is_permitted else "Connection refused" in result.stderr, result.stderr
    eventually(lambda: lab.run(HOST, _FOOTPRINT) == before)


def test_crashed_instances_return_without_the_router(network_lab: Lab) -> None:
    lab = network_lab
    before = lab.run(HOST, _FOOTPRINT)
    lab.run(HOST, "systemctl stop nexus-router")
    try:
        for kill in ("systemctl kill -s KILL nexus-svc-db", "docker kill nexus-svc-app"):
            lab.run(HOST, kill)
            eventually(lambda: bool(get(lab, "app", "db")))
    finally:
        lab.run(HOST, "systemctl start nexus-router")
    assert lab.run(HOST, _FOOTPRINT) == before


def test_command_returns_after_its_namespace_is_lost(network_lab: Lab) -> None:
    reply = get(network_lab, "app", "db")
    network_lab.run(HOST, f"systemctl kill -s KILL nexus-netns@{instance_address(network_lab, 'db')}.service")
    eventually(lambda: get(network_lab, "app", "db") not in ("", reply))


def test_names_survive_a_replaced_resolv_conf(network_lab: Lab) -> None:
    """DHCP clients rename a new file over it. On a lab node it starts as a mount point, which cannot be replaced."""
    network_lab.run(HOST, "cd /etc; cp resolv.conf resolv.new; umount resolv.conf; mv resolv.new resolv.conf")
    eventually(lambda: all_connected(network_lab))


def test_new_search_domain_reaches_instances_and_restarts_none(network_lab: Lab) -> None:
    """A VPN client adds a name server and its search domain. `outside` is short for `outside.test`."""
    lab, pids = network_lab, "systemctl show -P MainPID nexus-svc-db nexus-svc-app nexus-svc-onhost"
    before, original = lab.run(HOST, pids), lab.run(HOST, "cat /etc/resolv.conf")
    vpn = f"nameserver {ADDRESS[OUTSIDER]}\nsearch test\n"

    def has_domain(service: str) -> bool:
        return "search nexus.internal test" in inside(lab, service, "cat /etc/resolv.conf")

    try:
        lab.run(HOST, "cat >/etc/resolv.conf", stdin=vpn)
        eventually(lambda: all(map(has_domain, ("front", "app", "onhost"))))
        lab.run(HOST, "systemctl restart nexus-svc-front")
        lookup = "nsenter -m -n -t $(systemctl show -P MainPID nexus-svc-front) getent ahostsv4 outside"
        lab.eventually(HOST, f"{lookup} | grep -F {ADDRESS[OUTSIDER]}")
    finally:
        lab.run(HOST, "cat >/etc/resolv.conf", stdin=original + "\n")
    eventually(lambda: not has_domain("app"))
    eventually(lambda: all_connected(lab))
    assert lab.run(HOST, pids) == before


def test_network_survives_docker_prune_restart_and_drop_policy(network_lab: Lab) -> None:
    lab, bridge = network_lab, "cat /sys/class/net/nexus0/ifindex; ip -4 -o address show dev nexus0"
    before = lab.run(HOST, bridge)
    try:
        lab.run(HOST, "systemctl stop nexus-worker; systemctl stop $(docker ps --format '{{.Names}}')")
        lab.run(HOST, "iptables -P FORWARD DROP; systemctl restart docker")
        assert "nexus" in lab.run(HOST, "docker network prune --force").split()
        assert lab.run(HOST, bridge) == before
        lab.run(HOST, "systemctl start nexus-worker")
        eventually(lambda: all_connected(lab))
        lab.eventually(OUTSIDER, f"curl -sf -m 2 http://{ADDRESS[HOST]}:7003/")
    finally:
        lab.run(HOST, "iptables -P FORWARD ACCEPT; systemctl start nexus-worker")


def test_service_address_follows_a_move(network_lab: Lab) -> None:
    lab, file = network_lab, network_lab.inventory.parent / "services.yml"
    address, reply, text = resolve(lab, "db"), get(lab, "app", "db"), file.read_text()
    moved = service_lines({"db": command(networks=["back"], labels={"host": "w2"})})
    try:
        file.write_text(text.replace(service_lines({"db": SERVICES["db"]}), moved))
        lab.inv_ok("service.deploy", "--yes")
        eventually(lambda: service_hosts(lab, "db") == ["w2"])
        eventually(lambda: get(lab, "app", address) not in ("", reply))
        assert resolve(lab, "db") == address
        assert get(lab, "front", address) == ""
    finally:
        file.write_text(text)
        lab.inv_ok("service.deploy", "--yes")
    eventually(lambda: service_hosts(lab, "db") == [HOST] and all_connected(lab))


def test_names_and_isolation_return_after_a_power_loss_without_consul(network_lab: Lab) -> None:
    lab, address = network_lab, resolve(network_lab, "boxed")
    lab.run(HOST, "chmod -x /usr/local/bin/consul")
    try:
        for verb in ("kill", "start"):
            subprocess.run(["docker", verb, compose.container_name(HOST)], check=True, capture_output=True)
        lab.wait_active(HOST, "nexus-router")
        demo_services.ensure_demo_image([HOST])
        eventually(lambda: all_connected(lab))
        assert resolve(lab, "boxed") == address
        assert get(lab, "front", "db") == ""
    finally:
        lab.run(HOST, "chmod +x /usr/local/bin/consul; systemctl restart consul")
    lab.wait_healthy()
    eventually(lambda: get(lab, "front", address, 8081) == "hello from a container")
