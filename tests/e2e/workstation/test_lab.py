"""The lab beside other servers, and as seen from another machine."""

from __future__ import annotations

import os
import socket
import subprocess
from contextlib import ExitStack

import pytest

from fabfile.lab import compose, nodes
from tests.e2e.support.baseline import Baseline, log
from tests.e2e.support.lab import Lab, eventually
from tests.support.hosts.namespace import Namespace

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
NODE = compose.NODES[0]


def test_lab_starts_while_other_programs_listen_on_its_ports(fresh_lab: Lab, baseline: Baseline) -> None:
    with ExitStack() as stack:
        listeners = {}
        for port in (22, 80, 443):
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", port)):  # unless this machine already has such a server
                    listeners[port] = stack.enter_context(socket.create_server(("0.0.0.0", port)))
        lab = baseline.new_nodes()
        for port in (80, 443):
            lab.run(NODE.name, f"systemd-run busybox httpd -f -p {port} -h /etc")
            curl = ["curl", "-sm", "5", f"http://{NODE.ssh}:{port}/hostname"]
            eventually(lambda curl=curl: subprocess.run(curl, capture_output=True, check=False).stdout == b"m1\n")
        for port, listener in listeners.items():
            listener.settimeout(30)
            with socket.create_connection(("127.0.0.1", port)):
                listener.accept()[0].close()


def test_neighbor_with_a_route_cannot_reach_a_node(fresh_lab: Lab) -> None:
    with ExitStack() as stack:
        neighbor = Namespace(stack)
        link = f"ip link add nexus-test up type veth peer eth0 netns {neighbor.pid}"
        subprocess.run(["sh", "-ec", f"{link}; ip address add 198.18.99.1/30 dev nexus-test"], check=True)
        neighbor.run("ip address add 198.18.99.2/30 dev eth0; ip link set eth0 up; ip route add default via 198.18.99.1")
        with socket.create_server(("198.18.99.1", 0)) as server:
            assert _connects(neighbor, *server.getsockname())
        assert not _connects(neighbor, NODE.cluster, 22)
        assert not _connects(neighbor, "198.18.99.1", 17022)


def test_up_restores_rules_that_a_firewall_reload_removed(fresh_lab: Lab) -> None:
    subprocess.run(["nft", "delete table ip nexus-lab"], check=True)
    nodes.up(log)
    fresh_lab.inv_ok("detect", "--hosts", NODE.name)


def _connects(client: Namespace, address: str, port: int) -> bool:
    return client.run(f"timeout 3 bash -c ': </dev/tcp/{address}/{port}' || echo failed") == ""
