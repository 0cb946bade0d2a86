"""A worker whose firewall is ufw, installed from Debian's package."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.support.baseline import Baseline
from tests.e2e.support.instances import instance, run_in_network
from tests.e2e.support.lab import Lab, eventually, extra_services, service_host, service_lines
from tests.e2e.support.security_checks import scan_from_outside, with_metrics_from

BOXED_PORT = 8081
_INSTALL = """
DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends ufw >/dev/null &&
sed -i 's/^IPT_SYSCTL=.*/IPT_SYSCTL=/' /etc/default/ufw && ufw logging off && ufw allow 22/tcp && ufw --force enable
"""
# Prints a line for each connection that fails or stalls, until /run/knock is removed.
_CONNECT_LOOP = """
import os, socket, sys, time
while os.path.exists("/run/knock"):
    try:
        socket.create_connection((sys.argv[1], 8301), 2.5).close()
    except OSError as error:
        print(time.ctime(), error, flush=True)
    time.sleep(0.2)
"""


@pytest.fixture(scope="module")
def ufw_lab(services_lab: Lab, baseline: Baseline) -> tuple[Lab, str]:
    """The lab and the host of `boxed`, on which ufw is enabled."""
    lab, host = services_lab, service_host(services_lab, "boxed")
    if not lab.run(host, "apt-get update -qq >/dev/null 2>&1 && echo ok", check=False):
        pytest.skip("the lab's hosts cannot reach a package mirror")
    lab.inv_ok("pause", "--for", "10m", "--yes")  # ufw blocks cluster traffic until the deploy
    baseline.discard()  # ufw's chains outlive the package
    lab.run(host, _INSTALL)
    lab.deploy()
    lab.wait_healthy()
    lab.inv_ok("resume")
    return lab, host


def test_container_port_is_open_only_to_the_cluster(ufw_lab: tuple[Lab, str]) -> None:
    """Names and instances work through ufw's default policies, also after it reloads its rules."""
    lab, host = ufw_lab
    boxed = instance(lab, "boxed")
    lab.run(host, "ufw reload")
    lab.eventually("lb1", f"curl -fsS -m 5 {boxed.url('/health')}")
    assert "hello from" in run_in_network(lab, boxed, "curl -fsS -m 5 http://hello:8080/")
    assert scan_from_outside(lab, (22, BOXED_PORT, 8301), (host,)) == {(host, 22)}
    lab.run(host, "sh /usr/local/lib/nexus/firewall.sh check && test ! -e /run/nexus-firewall.inactive")


def test_published_port_changes_no_ufw_rule(ufw_lab: tuple[Lab, str]) -> None:
    lab, host = ufw_lab
    rules = lab.run(host, "ufw status")
    extra = {"command": ["python3", "-m", "http.server", "8099"], "port": 8099, "publish": ["9099:8099"]}
    with extra_services(lab, service_lines({"extra": {**extra, "labels": {"host": host}}})):
        eventually(lambda: scan_from_outside(lab, (8099, 9099), (host,)) == {(host, 9099)})
        assert lab.run(host, "ufw status") == rules


def test_cluster_traffic_is_not_blocked_while_ufw_rules_change(ufw_lab: tuple[Lab, str], tmp_path: Path) -> None:
    """The metrics port is added and removed while the load balancer keeps connecting to the gossip port."""
    lab, host = ufw_lab
    start_loop = f"touch /run/knock; cat >/run/knock.py; python3 /run/knock.py {lab.mesh_address(host)} >/run/knocked 2>&1 &"
    lab.run("lb1", start_loop, stdin=_CONNECT_LOOP)
    try:
        with_metrics_from(lab, tmp_path).inv_ok("deploy", "--hosts", host, "--yes")
        assert "8303" in lab.run(host, "ufw status")
        lab.deploy()
    finally:
        lab.run("lb1", "rm /run/knock /run/knock.py")
    assert "8303" not in lab.run(host, "ufw status")
    assert lab.run("lb1", "cat /run/knocked") == ""
