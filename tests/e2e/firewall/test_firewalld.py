"""A worker that runs Debian's firewalld, configured with the commands that the toolkit prints."""

from __future__ import annotations

import pytest

from fabfile.session.facts.firewalls import firewalld_commands
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.instances import instance, run_in_network
from tests.e2e.support.lab import Lab, eventually, service_host, service_lines
from tests.e2e.support.security_checks import scan_from_outside

_INSTALL = """
DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends firewalld >/dev/null &&
sed -i 's/^IPv6_rpfilter=.*/IPv6_rpfilter=no/' /etc/firewalld/firewalld.conf && systemctl start dbus &&
systemctl restart firewalld && firewall-cmd --state
"""
_CONFIGURE = f"set -e; {firewalld_commands()}; firewall-cmd --reload"
# Counts the probes that every firewall has accepted.
_COUNT = """nft 'add table ip probe; add chain ip probe input { type filter hook input priority 500; };
add rule ip probe input udp sport 9001 counter; add rule ip probe input udp sport 9002 counter'"""
# Sends one datagram with a forged source, and then one with the real source.
_SEND = """
import socket, sys
for source in ((sys.argv[2], 9001), ("", 9002)):
    sender = socket.socket(type=socket.SOCK_DGRAM)
    sender.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
    sender.bind(source)
    sender.sendto(b"x", (sys.argv[1], 8302))
"""


def assert_connected(lab: Lab, service: str) -> None:
    """Wait until the load balancer reaches the instance, and the instance reaches another service by name."""
    eventually(lambda: bool(lab.run("lb1", f"curl -fsS -m 3 {instance(lab, service).url('/')}")), 90, lambda: service)
    eventually(lambda: "hello from" in run_in_network(lab, instance(lab, service), "curl -fsS -m 3 http://hello:8080/"))


def test_firewalld_admits_instances_whether_or_not_docker_came_first(services_lab: Lab, baseline: Baseline) -> None:
    lab, host = services_lab, service_host(services_lab, "boxed")
    if not lab.run(host, "apt-get update -qq >/dev/null 2>&1 && echo ok", check=False):
        pytest.skip("the lab's hosts cannot reach a package mirror")
    baseline.discard()
    plain = {"command": ["python3", "-m", "http.server", "8099"], "port": 8099, "publish": ["9099:8099"]}
    with lab.inventory.with_name("services.yml").open("a") as file:
        file.write(service_lines({"plain": {**plain, "labels": {"host": host}}}))
    lab.inv_ok("service.deploy", "--yes")
    lab.inv_ok("pause", "--for", "10m", "--yes")

    lab.run(host, "systemctl mask --runtime --now docker.socket docker.service")
    lab.run(host, _INSTALL)
    lab.run(host, _CONFIGURE)
    assert_connected(lab, "plain")
    lab.run(host, "systemctl unmask --runtime docker.socket docker.service && systemctl start docker")
    assert_connected(lab, "boxed")

    # This time, Docker creates the zone.
    lab.run(host, "systemctl stop docker; firewall-cmd --permanent --delete-zone=docker; firewall-cmd --reload")
    lab.run(host, "systemctl restart docker && firewall-cmd --get-zones | grep -w docker")
    lab.run(host, _CONFIGURE)
    lab.run(host, "systemctl restart docker")
    assert_connected(lab, "boxed")
    lab.run(host, "firewall-cmd --reload")
    for service in ("boxed", "plain"):
        assert_connected(lab, service)
    assert scan_from_outside(lab, (22, 8081, 8099, 8301, 9099), (host,)) == {(host, 22), (host, 9099)}

    address = lab.run(host, "ip -4 -brief address show dev eth0").split()[2].partition("/")[0]
    lab.run(host, _COUNT)
    lab.run("lb1", f"python3 - {address} {instance(lab, 'boxed').address}", stdin=_SEND)
    lab.eventually(host, "nft list table ip probe | grep 'sport 9002 counter packets 1 '")
    assert "sport 9001 counter packets 0 " in lab.run(host, "nft list table ip probe")
