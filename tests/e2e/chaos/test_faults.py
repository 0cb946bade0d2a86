"""Each fault takes effect on a real host, as checked independently of the fault script, and is undone completely."""

from __future__ import annotations

import difflib
import os
import re
import secrets
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from fabfile.chaos.faults import catalog, targets
from fabfile.chaos.faults.targets import Target
from fabfile.chaos.runner.drivers import AutoRevertDriver, FaultUnsupportedError
from fabfile.common.errors import NexusError
from fabfile.session.context import Session
from fabfile.session.facts.addresses import HostAddress
from fabfile.session.workspace.hosts_file import load_hosts_file
from tests.e2e.support.instances import instances, run_in_network
from tests.e2e.support.lab import HOSTS, Lab, eventually, service_hosts
from tests.e2e.support.security_checks import ADDRESS, MESH_ADDRESS

ADDRESSES = {host: HostAddress(ADDRESS[host], ADDRESS[host], MESH_ADDRESS[host]) for host in HOSTS}

# Everything that a fault could leave behind: nftables rules, qdiscs, units and timers, files and processes.
# The rules are sorted because Docker reorders its own when it starts. The router's rules follow other hosts' health.
_STATE = r"""
nft list ruleset | sed -E '/^table inet nexus-router/,/^}/d; s/packets [0-9]+ bytes [0-9]+//; s/# handle [0-9]+//' | sort
tc qdisc show | sed 's/veth[0-9a-f]*/veth/' | sort  # a restarted container gets a new interface
systemctl list-units --all --plain --no-legend 'nexus*' 'consul*' 'caddy*' 'docker*' 'run-*.timer' | awk '{print $1, $3}'
find /etc/nexus /etc/consul.d /etc/systemd /run/systemd/system* /run/systemd/transient -type f -printf '%p %s %m\n' | sort
find /var/lib/nexus/faults -mindepth 1 -maxdepth 1
ps -eo comm= | grep -E '^(consul|caddy|dockerd|python3)' | sort | uniq -c
""".strip()


def host_state(lab: Lab, host: str) -> str:
    return lab.run(host, f"({_STATE}) 2>/dev/null", check=False)


def settled_state(lab: Lab, host: str) -> str:
    """Return the state once three samples match and no unit is in transition. One sample may catch a reload or a timer."""
    samples: list[str] = []

    def settled() -> bool:
        samples.append(host_state(lab, host))
        return samples[-3:] == [samples[-1]] * 3 and not re.search(
            r" (reloading|activating|deactivating)$", samples[-1], re.M
        )

    eventually(settled, describe=lambda: samples[-1])
    return samples[-1]


def wait_for_state(lab: Lab, host: str, expected: str) -> None:
    """Wait until the host returns to the expected state. Raises AssertionError with a diff otherwise."""

    def difference() -> str:
        return "\n".join(difflib.unified_diff(expected.splitlines(), host_state(lab, host).splitlines(), n=0, lineterm=""))

    eventually(lambda: not difference(), describe=difference)


def main_pid(lab: Lab, host: str, unit: str) -> str:
    return lab.run(host, f"systemctl show -P MainPID {unit}").strip()


_M1 = MESH_ADDRESS["m1"]
# Succeeds if the host can connect to Consul's RPC port on m1.
_CONNECT_TO_M1 = f"python3 -c 'import socket; socket.create_connection((\"{_M1}\", 8300), 2)'"

# Columns: the fault, its arguments, the host ("hello" means a host of that service), and a command that succeeds while
# the fault is active. The command is empty for kills, which are detected by a new main PID.
# $unit is the affected unit. The brackets keep a grep pattern from matching its own command line.
FAULT_CASES: tuple[tuple[str, dict[str, str], str, str], ...] = (
    ("kill-service", {}, "hello", ""),
    ("hang-service", {}, "hello", "ps -o stat= -p $(systemctl show -P MainPID $unit) | grep -q ^T"),
    ("kill-agent", {}, "w2", ""),
    ("kill-balancer", {}, "lb1", ""),
    ("kill-consul", {}, "w1", "! systemctl is-active -q consul"),
    ("kill-dns", {}, "w2", ""),
    ("stop-primary", {}, "m2", "! systemctl is-active -q nexus-orchestrator"),
    ("kill-primary", {}, "m3", ""),
    ("freeze-primary", {}, "m2", "ps -o stat= -p $(systemctl show -P MainPID nexus-orchestrator) | grep -q ^T"),
    ("partition", {}, "w1", f"! {_CONNECT_TO_M1}"),
    ("partition", {"mode": "in"}, "w2", f"! {_CONNECT_TO_M1}"),
    ("partition", {"mode": "udp"}, "lb1", f"{_CONNECT_TO_M1} && nft list ruleset | grep -q 'table.*nexus_fault'"),
    ("burn-cpu", {"cores": "1"}, "w2", "ps -eo pcpu=,args= | awk '$1 > 5' | grep -q '[b]urn'"),
    ("eat-memory", {"mb": "100"}, "m3", "ps -eo rss=,args= | awk '$1 > 90000' | grep -q '[l]oad-of'"),
    ("packet-loss", {"percent": "100"}, "w1", f"! {_CONNECT_TO_M1}"),
    ("lose-dependency", {"to": _M1}, "lb1", f"! {_CONNECT_TO_M1}"),
    ("break-dns", {}, "w2", "nft list ruleset | grep -q 'sport 53 drop'"),
    ("stop-docker", {}, "w1", "! systemctl is-active -q docker.service docker.socket"),
)


_IDS = ["-".join([s[0], *s[1].values()]) for s in FAULT_CASES]


@pytest.fixture(scope="module")
def case_errors(services_lab: Lab) -> dict[str, BaseException | None]:
    """Run every case and return its error, if any. Each fault affects one host, so the hosts are tested in parallel."""
    hello_host = service_hosts(services_lab, "hello")[0]
    cases_by_host: dict[str, list[int]] = {}
    for number, (_, _, location, _) in enumerate(FAULT_CASES):
        cases_by_host.setdefault(hello_host if location == "hello" else location, []).append(number)

    def run_cases(host: str) -> list[tuple[str, BaseException | None]]:
        return [(_IDS[n], _case_error(services_lab, host, *FAULT_CASES[n])) for n in cases_by_host[host]]

    services_lab.inv_ok("pause", "--for", "15m", "--yes")  # keeps instances from moving off a partitioned host
    try:
        with ThreadPoolExecutor(len(cases_by_host)) as pool:
            return {name: error for results in pool.map(run_cases, cases_by_host) for name, error in results}
    finally:
        eventually(lambda: services_lab.inv("resume").returncode == 0)


def _case_error(lab: Lab, host: str, name: str, arguments: dict[str, str], _: str, probe: str) -> BaseException | None:
    try:
        _check_fault(lab, host, name, arguments, probe)
    except (AssertionError, NexusError) as error:
        return error
    return None


def _check_fault(lab: Lab, host: str, name: str, arguments: dict[str, str], probe: str) -> None:
    fault = catalog.GAMEDAY_FAULTS[name]
    values = catalog.resolve_arguments(fault, arguments)
    target = instances(lab, "hello", host)[0].name if fault.targets_instance else None
    unit = catalog.affected_unit(fault, values, target) or ""
    probe = probe.replace("$unit", unit)
    cluster, _ = load_hosts_file(str(lab.inventory), os.environ, Path.cwd())
    args = catalog.script_arguments(
        fault, values, target, targets.peer_addresses(fault, host, Target((host,), None, host), cluster, ADDRESSES)
    )
    before, pid = settled_state(lab, host), main_pid(lab, host, unit) if unit else ""
    # The TTL outlasts the waits below, so the undo timer cannot hide a revert that does nothing.
    driver = AutoRevertDriver(secrets.token_hex(6), name, 600)
    with Session(cluster, [cluster.host(host)]) as session:
        driver.arm(session[host], args)
        assert "nexus-fault" in lab.run(host, "systemctl list-timers --all --no-legend")
        try:
            driver.inject(session[host])
            if probe:
                lab.eventually(host, probe)
            else:
                eventually(lambda: main_pid(lab, host, unit) not in (pid, "0"))
        finally:
            driver.revert(session[host])
    wait_for_state(lab, host, before)
    assert not (probe and succeeds(lab, host, probe))


def succeeds(lab: Lab, host: str, probe: str) -> bool:
    try:
        lab.run(host, probe)
    except AssertionError:
        return False
    return True


@pytest.mark.parametrize("case", _IDS)
def test_fault_takes_effect_and_is_undone_completely(case_errors: dict[str, BaseException | None], case: str) -> None:
    """After the undo, the host's rules, units, files and processes are the same as before."""
    if error := case_errors[case]:
        raise error


@pytest.mark.parametrize(
    ("name", "arguments", "blocks"),
    [
        ("partition", {"mode": "out"}, True),
        ("packet-loss", {"percent": "100"}, True),
        ("lose-dependency", {"to": "boxed:8081"}, True),
        ("lose-dependency", {"to": "8081"}, True),
        ("break-dns", {}, False),
    ],
)
def test_network_fault_between_instances(services_lab: Lab, name: str, arguments: dict[str, str], blocks: bool) -> None:
    lab, fault = services_lab, catalog.GAMEDAY_FAULTS[name]
    client = next(i for i in reversed(instances(lab, "hello")) if i.host not in service_hosts(lab, "boxed"))
    cluster, _ = load_hosts_file(str(lab.inventory), os.environ, Path.cwd())
    peers = targets.peer_addresses(fault, client.host, Target((client.host,), None, ""), cluster, ADDRESSES)

    def responds() -> bool:
        return "container" in run_in_network(lab, client, "curl -s --max-time 1 boxed:8081", check=False)

    eventually(responds)
    driver = AutoRevertDriver(secrets.token_hex(6), name, 600)
    with Session(cluster, [cluster.host(client.host)]) as session:
        remote = session[client.host]
        driver.arm(remote, catalog.script_arguments(fault, catalog.resolve_arguments(fault, arguments), None, peers))
        try:
            driver.inject(remote)
            if blocks:
                assert not responds()
            else:
                eventually(responds)
        finally:
            driver.revert(remote)
    eventually(responds)


def test_faults_unsafe_in_a_container_are_refused(services_lab: Lab) -> None:
    """A container shares its disk and its clock with the machine."""
    cluster, _ = load_hosts_file(str(services_lab.inventory), os.environ, Path.cwd())
    before = settled_state(services_lab, "w1")
    with Session(cluster, [cluster.host("w1")]) as session:
        for name, args in (("fill-disk", ("20",)), ("skew-clock", ("60",))):
            with pytest.raises(FaultUnsupportedError, match="container"):
                AutoRevertDriver(secrets.token_hex(6), name, 60).arm(session["w1"], args)
    wait_for_state(services_lab, "w1", before)
