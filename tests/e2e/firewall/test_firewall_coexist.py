"""`firewall_coexist`: a deploy opens the cluster's ports in another firewall, and removes its rules when it is unset."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.support.instances import instances
from tests.e2e.support.lab import UNWRAPPED, Lab, eventually, service_hosts
from tests.e2e.support.peers import copy, create_site
from tests.e2e.support.security_checks import scan

CHECK = "the hosts reach each other's ports"
# The default in some cloud images: allow SSH and reject everything else.
RULES = (
    "-m state --state RELATED,ESTABLISHED -j ACCEPT",
    "-i lo -j ACCEPT",
    "-p tcp --dport 22 -j ACCEPT",
    "-j REJECT",
)
FORWARD_RULE = "FORWARD -j REJECT"  # inserted first, because Docker's chains accept the traffic of instances
PORT = 8080  # the port of the service hello
SETTING = "\nfirewall_coexist: true\n"
COEXIST_FILE = "/etc/nexus/firewall.coexist"
JUMP = "-A INPUT -m comment --comment nexus -j nexus-ops"
ADD_REJECT_RULES = "; ".join(f"iptables -A INPUT {rule}" for rule in RULES) + f"; iptables -I {FORWARD_RULE}"
# The unit of the package iptables-persistent, which is not installed on the lab's nodes.
PERSISTENT_UNIT = "/etc/systemd/system/netfilter-persistent.service"


def input_rules(lab: Lab, host: str) -> list[str]:
    return [line for line in lab.run(host, "iptables -S INPUT").splitlines() if line.startswith("-A")]


def is_reachable(lab: Lab, host: str) -> bool:
    """Return whether the load balancer can reach both Consul and the instance on the host."""
    if not scan(lab, "lb1", (8301,), (host,), mesh=True):
        return False
    address = instances(lab, "hello", host)[0].address
    return bool(lab.run("lb1", f"curl -s -m 3 -o /dev/null http://{address}:{PORT}/ && echo yes", check=False))


@pytest.fixture(scope="module")
def coexist_lab(services_lab: Lab) -> Iterator[tuple[Lab, str]]:
    """The lab with `firewall_coexist`, and a worker with an instance whose iptables rules reject everything but SSH."""
    host = next(name for name in service_hosts(services_lab, "hello") if name != "m1")  # not a manager
    before = services_lab.inventory.read_text()
    # Not a variant: the health check before each test may deploy the shared inventory, which must keep the host reachable.
    services_lab.inventory.write_text(before + SETTING)
    try:
        services_lab.run(host, ADD_REJECT_RULES)
        services_lab.deploy()
        yield services_lab, host
    finally:
        services_lab.inventory.write_text(before)
        services_lab.run(host, f"iptables -F INPUT; while iptables -D {FORWARD_RULE}; do :; done")
        services_lab.deploy()
        eventually(lambda: services_lab.status()["problems"] == [], describe=lambda: services_lab.status()["problems"])


def test_unsetting_coexist_removes_only_the_managed_rules(coexist_lab: tuple[Lab, str], tmp_path: Path) -> None:
    """`verify` then fails and names the host and the setting. Setting it again reopens the ports."""
    lab, host = coexist_lab
    no_coexist = lab.variant(tmp_path, SETTING, "")
    unmanaged_rules = [rule for rule in input_rules(lab, host) if rule != JUMP]
    assert len(unmanaged_rules) == len(RULES)
    plan = no_coexist.inv("plan", "--hosts", host)
    assert plan.returncode == 2
    assert f"- {COEXIST_FILE}" in plan.stdout
    assert f"warning: {host}: iptables" not in plan.stdout + plan.stderr  # the managed rules are still first
    no_coexist.deploy()
    assert input_rules(no_coexist, host) == unmanaged_rules
    assert "nexus-ops" not in no_coexist.run(host, "nft list ruleset")
    assert not is_reachable(no_coexist, host)
    (line,) = (line for line in no_coexist.inv("verify", env=UNWRAPPED).stdout.splitlines() if CHECK in line)
    assert line.startswith("FAIL")
    assert re.search(rf"{host} is unreachable from [^;]*lb1[^;]* on [^;]*{PORT} \(service hello", line), line
    assert "firewall_coexist: true in hosts.yml" in line
    assert "connection refused; iptables blocks incoming traffic" in line
    assert "iptables -I INPUT -p udp --dport 8302 " in line
    status = no_coexist.inv("status")
    assert f"note: {host}: iptables blocks incoming traffic" in status.stdout + status.stderr
    output = lab.inv("plan", "--hosts", host).stdout
    assert f"+ {COEXIST_FILE}" in output
    assert "iptables -A nexus-ops -p tcp --dport 8301 -j nexus-ops-from" in output
    lab.deploy()
    assert input_rules(lab, host) == [JUMP, *unmanaged_rules]


def test_coexist_opens_the_cluster_ports_in_iptables(coexist_lab: tuple[Lab, str]) -> None:
    """The balancer reaches the instance, `verify` passes, `status` has no note, and a second plan is empty."""
    lab, host = coexist_lab
    assert input_rules(lab, host)[0] == JUMP
    assert is_reachable(lab, host)
    copy(lab, create_site(lab, host), host, "lb1")
    assert f"PASS  {CHECK}: " in lab.inv("verify").stdout
    status = lab.inv("status")
    assert "blocks incoming traffic by default" not in status.stdout + status.stderr
    assert "nothing to do" in lab.inv_ok("plan")
    for other in ("m1", "lb1"):
        assert lab.run(other, f"test -e {COEXIST_FILE} && echo there", check=False) == ""


def test_flushed_coexist_rules_are_reported_and_restored(coexist_lab: tuple[Lab, str]) -> None:
    """An administrator flushes INPUT and reloads only their own rules. One deploy puts the managed rules first again."""
    lab, host = coexist_lab
    lab.run(host, f"iptables -F INPUT; {ADD_REJECT_RULES}")
    problem = "the coexistence rules are not active"
    assert f"> reload nexus-firewall.service ({problem})" in lab.inv("plan", "--brief").stdout
    assert f"{host}: firewall: {problem}; inv deploy --hosts {host}" in lab.status()["problems"]
    assert not is_reachable(lab, host)
    lab.inv_ok("deploy", "--hosts", host, "--yes")
    assert input_rules(lab, host)[0] == JUMP
    assert is_reachable(lab, host)
    assert "nothing to do" in lab.inv_ok("plan", "--hosts", host)


def test_coexist_rules_stay_first_after_either_unit_restarts(coexist_lab: tuple[Lab, str]) -> None:
    """The units are netfilter-persistent and nexus-firewall."""
    lab, host = coexist_lab
    rules = input_rules(lab, host)
    text = f"[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/sh -c 'iptables -F INPUT; {ADD_REJECT_RULES}'\n"
    try:
        lab.run(host, f"cat >{PERSISTENT_UNIT}; systemctl daemon-reload; systemctl restart netfilter-persistent", stdin=text)
        assert input_rules(lab, host) == rules
        assert "nothing to do" in lab.inv_ok("plan", "--hosts", host)
        lab.run(host, "systemctl restart nexus-firewall")
        assert input_rules(lab, host) == rules
    finally:
        lab.run(host, f"systemctl stop netfilter-persistent; rm -f {PERSISTENT_UNIT}; systemctl daemon-reload", check=False)
