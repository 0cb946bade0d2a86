"""Drills on real hosts.

Each fault must take effect, as checked independently of the fault script, and must be undone completely, even if the
operator's process is interrupted or killed.
"""

from __future__ import annotations

import difflib
import json
import os
import re
import secrets
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from fabfile.chaos.faults import catalog, targets
from fabfile.chaos.faults.targets import Target
from fabfile.chaos.runner.drivers import AutoRevertDriver, FaultUnsupportedError
from fabfile.common.errors import NexusError
from fabfile.facts.addresses import HostAddress
from fabfile.ssh.fleet import Fleet
from fabfile.workspace.hosts_file import load_hosts_file
from nexus_agents.protocol import keys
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


def leftover_faults(lab: Lab) -> list[str]:
    """Return the faults that have a directory on any host."""

    def list_faults(host: str) -> list[str]:
        names = lab.run(host, "ls /var/lib/nexus/faults 2>/dev/null", check=False).split()
        return [f"{host}: {name}" for name in names]

    with ThreadPoolExecutor(len(HOSTS)) as pool:
        return [line for lines in pool.map(list_faults, HOSTS) for line in lines]


def main_pid(lab: Lab, host: str, unit: str) -> str:
    return lab.run(host, f"systemctl show -P MainPID {unit}").strip()


def is_stopped(lab: Lab, host: str, unit: str) -> bool:
    """Return whether the unit's main process is in state T, that is, stopped by SIGSTOP."""
    return lab.run(host, f"ps -o stat= -p {main_pid(lab, host, unit)}", check=False).strip().startswith("T")


def run_drill(lab: Lab, name: str, *args: str, code: int = 0) -> dict[str, Any]:
    """Run `inv chaos.NAME`, check its exit code, and return the drill's record."""
    result = lab.inv(f"chaos.{name}", "--yes", "--json", *args, timeout=400)
    assert result.returncode == code, result.stdout + result.stderr
    return dict(json.loads(result.stdout))


class BackgroundDrill:
    """A drill in a background process, with its output in a log file."""

    def __init__(self, lab: Lab, log: Path, name: str, *args: str) -> None:
        self._log = log
        with log.open("wb") as file:
            self.process = subprocess.Popen(
                lab.argv(f"chaos.{name}", "--yes", *args),
                env=lab.env(),
                stdout=file,
                stderr=file,
                start_new_session=True,
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
            )

    @property
    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def wait_for_line(self, pattern: str, seconds: float = 180) -> None:
        def has_line() -> bool:
            ended = self.process.poll() is not None  # before the read: it may print the line and exit in between
            matched = bool(re.search(pattern, self.output, re.M))
            if not matched and ended:
                pytest.fail(self.output)  # `eventually` would retry after an AssertionError
            return matched

        eventually(has_line, seconds, lambda: self.output)

    def send(self, number: signal.Signals) -> None:
        os.kill(self.process.pid, number)


@pytest.fixture
def steady_lab(services_lab: Lab) -> Iterator[Lab]:
    """The lab with all services ready. No fault may be left over before or after the test."""
    eventually(lambda: services_lab.status()["healthy"], describe=lambda: services_lab.inv("status").stdout)
    eventually(
        lambda: services_lab.inv("service.list").returncode == 0, describe=lambda: services_lab.inv("service.list").stdout
    )
    assert leftover_faults(services_lab) == []
    yield services_lab
    if leftover_faults(services_lab):
        services_lab.inv("chaos.heal")
    assert leftover_faults(services_lab) == []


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
    ("eat-memory", {"mb": "100"}, "w1", "ps -eo rss=,args= | awk '$1 > 90000' | grep -q '[l]oad-of'"),
    ("packet-loss", {"percent": "100"}, "w1", f"! {_CONNECT_TO_M1}"),
    ("lose-dependency", {"to": _M1}, "w1", f"! {_CONNECT_TO_M1}"),
    ("break-dns", {}, "w2", "nft list ruleset | grep -q 'sport 53 drop'"),
    ("stop-docker", {}, "w1", "! systemctl is-active -q docker.service docker.socket"),
)


_IDS = ["-".join([s[0], *s[1].values()]) for s in FAULT_CASES]


@pytest.fixture(scope="module")
def case_errors(services_lab: Lab) -> dict[str, BaseException | None]:
    """Run every case and return its error, if any. Each fault affects one host, so the hosts are tested in parallel."""
    eventually(lambda: services_lab.status()["healthy"], 120, lambda: services_lab.inv("status").stdout)
    eventually(lambda: services_lab.inv("service.list").returncode == 0)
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
    with Fleet(cluster, [cluster.host(host)]) as fleet:
        driver.arm(fleet[host], args)
        assert "nexus-fault" in lab.run(host, "systemctl list-timers --all --no-legend")
        try:
            driver.inject(fleet[host])
            if probe:
                lab.eventually(host, probe)
            else:
                eventually(lambda: main_pid(lab, host, unit) not in (pid, "0"))
        finally:
            driver.revert(fleet[host])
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
        ("partition", {"mode": "in"}, True),
        ("partition", {"mode": "out"}, True),
        ("packet-loss", {"percent": "100"}, True),
        ("lose-dependency", {"to": "boxed:8081"}, True),
        ("lose-dependency", {"to": "8081"}, True),
        ("break-dns", {}, False),
    ],
)
def test_network_fault_between_instances(steady_lab: Lab, name: str, arguments: dict[str, str], blocks: bool) -> None:
    lab, fault = steady_lab, catalog.GAMEDAY_FAULTS[name]
    client = next(i for i in reversed(instances(lab, "hello")) if i.host not in service_hosts(lab, "boxed"))
    cluster, _ = load_hosts_file(str(lab.inventory), os.environ, Path.cwd())
    peers = targets.peer_addresses(fault, client.host, Target((client.host,), None, ""), cluster, ADDRESSES)

    def responds() -> bool:
        return "container" in run_in_network(lab, client, "curl -s --max-time 1 boxed:8081", check=False)

    eventually(responds)
    driver = AutoRevertDriver(secrets.token_hex(6), name, 600)
    with Fleet(cluster, [cluster.host(client.host)]) as fleet:
        remote = fleet[client.host]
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


@pytest.mark.parametrize("drill", ["kill-dns", "kill-mesh", "kill-agent --agent nexus-router"])
def test_drill_of_the_cluster_network_passes(steady_lab: Lab, drill: str) -> None:
    record = run_drill(steady_lab, *drill.split())
    assert (record["verdict"], record["requests"]["failed"]) == ("PASS", 0), record["message"]


def test_faults_unsafe_in_a_container_are_refused(steady_lab: Lab) -> None:
    """A container shares its disk and its clock with the machine."""
    cluster, _ = load_hosts_file(str(steady_lab.inventory), os.environ, Path.cwd())
    before = settled_state(steady_lab, "w1")
    with Fleet(cluster, [cluster.host("w1")]) as fleet:
        for name, args in (("fill-disk", ("20",)), ("skew-clock", ("60",))):
            with pytest.raises(FaultUnsupportedError, match="container"):
                AutoRevertDriver(secrets.token_hex(6), name, 60).arm(fleet["w1"], args)
    wait_for_state(steady_lab, "w1", before)


def test_kill_service_and_kill_primary_drills_pass(steady_lab: Lab, tmp_path: Path) -> None:
    """The record has the guarantee, measurements, timeline and primaries. The HTML and JUnit reports are written."""
    junit = tmp_path / "drill.xml"
    record = run_drill(steady_lab, "kill-service", "--junit", str(junit))
    assert (record["verdict"], record["guarantee"]["recover_s"]) == ("PASS", 10)
    assert record["recovered_s"] > 0
    assert record["error_s"] > 0
    assert record["requests"]["sent"] > 40
    assert {m["kind"] for m in record["timeline"]} >= {"phase", "fault", "detected", "recovered", "healed"}
    assert Path(record["report"]).read_text().startswith("<!")
    suite = ElementTree.parse(junit).getroot()  # noqa: S314  trusted input
    assert (suite.get("tests"), suite.get("failures"), suite.get("errors")) == ("1", "0", "0")
    record = run_drill(steady_lab, "kill-primary")
    assert (record["verdict"], record["leadership_violations"]) == ("PASS", [])
    assert len(record["primaries"]) >= 2
    assert record["primaries"][-1]["epoch"] > record["primaries"][0]["epoch"]
    assert "kill-primary" in steady_lab.inv_ok("chaos.report")


def test_hang_service_drill_waits_for_restart_after(steady_lab: Lab) -> None:
    """The restart_after of hello is 10 s."""
    record = run_drill(steady_lab, "hang-service", "--target", "service:hello")
    assert (record["verdict"], record["guarantee"]["detect_s"], record["guarantee"]["recover_s"]) == ("PASS", 5, 40)


def test_bad_release_fails_no_request_and_is_reverted(steady_lab: Lab) -> None:
    """The old version keeps serving on the same hosts. After the undo, the cluster matches services.yml."""
    published = steady_lab.consul("m1", f"kv get {keys.DESIRED_SERVICES}")
    before = {name: service_hosts(steady_lab, name) for name in ("hello", "boxed")}
    for name, reason in (("hello", "it is a drill"), ("boxed", "/bin/sh")):  # that image has no shell to print the message
        record = run_drill(steady_lab, "bad-release", "--target", f"service:{name}")
        assert record["verdict"] == "PASS", record["message"]
        assert record["requests"]["failed"] == 0
        texts = [event["text"] for event in record["timeline"]]
        assert any("reverted after a failure on" in text and reason in text for text in texts), texts
        assert service_hosts(steady_lab, name) == before[name]
    assert steady_lab.consul("m1", f"kv get {keys.DESIRED_SERVICES}") == published
    assert steady_lab.inv("plan").returncode == 0


def test_bad_release_is_withdrawn_when_the_operator_is_killed(steady_lab: Lab, tmp_path: Path) -> None:
    """After SIGKILL, the undo timer on a manager restores the published services byte for byte."""
    published = steady_lab.consul("m1", f"kv get {keys.DESIRED_SERVICES}")
    drill_process = BackgroundDrill(steady_lab, tmp_path / "log", "bad-release", "--ttl", "50", "--no-load")
    drill_process.wait_for_line(r" fault  +bad-release on ")
    eventually(lambda: steady_lab.consul("m1", f"kv get {keys.DESIRED_SERVICES}") != published)
    drill_process.send(signal.SIGKILL)
    drill_process.process.wait()
    eventually(lambda: steady_lab.consul("m1", f"kv get {keys.DESIRED_SERVICES}") == published, 180)
    eventually(lambda: not leftover_faults(steady_lab))


def test_drill_is_refused_when_the_cluster_is_unhealthy(steady_lab: Lab) -> None:
    """The error names the host whose Consul agent is down, and no fault is armed."""
    lost = next(host for host in ("w2", "w1") if host not in service_hosts(steady_lab, "boxed"))
    steady_lab.run(lost, "systemctl stop consul")
    try:
        eventually(lambda: lost in steady_lab.consul("m1", "members | grep -E 'left|failed'", check=False))
        result = steady_lab.inv("chaos.kill-service", "--yes", "--target", "service:boxed")
        assert result.returncode == 1
        assert f"{lost} is not alive" in result.stderr
        assert "nothing was injected" in result.stderr
        assert leftover_faults(steady_lab) == []
    finally:
        steady_lab.run(lost, "systemctl start consul")


def test_drill_beyond_the_blast_radius_requires_force(steady_lab: Lab) -> None:
    """This applies to a majority of the managers and to the only load balancer. A dry run changes nothing."""
    result = steady_lab.inv("chaos.partition", "--target", "majority", "--yes")
    assert result.returncode == 1
    assert "quorum would be lost" in result.stderr
    result = steady_lab.inv("chaos.stop-host", "--target", "lb1", "--yes")
    assert result.returncode == 1
    assert "No load balancer would remain" in result.stderr
    arguments = ("chaos.partition", "--dry-run", "--json", "--target", "majority", "--force", "to see it")
    plan = json.loads(steady_lab.inv_ok(*arguments))
    assert plan["force_reason"] == "to see it"
    assert len(plan["hosts"]) == 2
    assert leftover_faults(steady_lab) == []


def test_running_drill_holds_the_lock_and_ctrl_c_undoes_it(steady_lab: Lab, tmp_path: Path) -> None:
    """A second drill and a deploy are refused with the lock's holder. The interrupted drill exits with 3 (ABORTED)."""
    drill_process = BackgroundDrill(steady_lab, tmp_path / "log", "packet-loss", "--target", "w1", "--percent", "5")
    drill_process.wait_for_line(r" fault  +packet-loss on w1")
    steady_lab.eventually("w1", "nft list ruleset | grep -q nexus_fault")
    for args in (("chaos.kill-service", "--yes"), ("deploy", "--yes")):
        result = steady_lab.inv(*args)
        assert result.returncode == 1
        assert "drill packet-loss on w1" in result.stderr
    assert "nexus_fault" in steady_lab.run("w1", "nft list ruleset")
    drill_process.send(signal.SIGINT)
    assert drill_process.process.wait(180) == 3, drill_process.output
    assert "interrupted by the operator" in drill_process.output
    assert "nexus_fault" not in steady_lab.run("w1", "nft list ruleset")


def test_undo_timer_reverts_the_fault_when_the_operator_is_killed(steady_lab: Lab, tmp_path: Path) -> None:
    """After SIGKILL, the host's timer resumes the frozen primary when the TTL expires."""
    drill_process = BackgroundDrill(steady_lab, tmp_path / "log", "freeze-primary", "--ttl", "40", "--no-load")
    drill_process.wait_for_line(r" fault  +freeze-primary on (m\d)")
    host = re.search(r"freeze-primary on (m\d)", drill_process.output)[1]  # type: ignore[index]
    eventually(lambda: is_stopped(steady_lab, host, "nexus-orchestrator"))
    drill_process.send(signal.SIGKILL)
    drill_process.process.wait()
    assert "OnActiveUSec=40s" in steady_lab.run(host, "systemctl show -P TimersMonotonic 'nexus-fault-*.timer'")
    assert leftover_faults(steady_lab)
    eventually(lambda: not leftover_faults(steady_lab), 180)
    assert not is_stopped(steady_lab, host, "nexus-orchestrator")
    assert "no leftover faults" in steady_lab.inv_ok("chaos.heal")


def test_failed_undo_is_reported_and_heal_completes_it(steady_lab: Lab, tmp_path: Path) -> None:
    """Without nft, the undo fails and so does the drill.

    Once nft is back, the fault is undone by `chaos.heal` or by the host, which retries every 5 s.
    """
    drill_process = BackgroundDrill(steady_lab, tmp_path / "log", "packet-loss", "--target", "w2", "--percent", "5")
    drill_process.wait_for_line(r" fault  +packet-loss on w2")
    steady_lab.eventually(
        "w2", "nft list ruleset | grep -q nexus_fault"
    )  # the line is printed before the injection completes
    tool = steady_lab.run("w2", "command -v nft || ls /usr/sbin/nft").strip()
    steady_lab.run("w2", f"mv {tool} {tool}.away")
    try:
        drill_process.send(signal.SIGINT)
        assert drill_process.process.wait(120) == 1, drill_process.output
        assert "THE UNDO FAILED on w2" in drill_process.output
        assert "inv chaos.heal" in drill_process.output
        assert steady_lab.inv("chaos.heal").returncode == 1
        assert "nexus_fault" in steady_lab.run("w2", f"{tool}.away list ruleset")
    finally:
        steady_lab.run("w2", f"mv {tool}.away {tool}")
    assert re.search("packet-loss was undone|no leftover faults", steady_lab.inv_ok("chaos.heal"))
    assert "nexus_fault" not in steady_lab.run("w2", "nft list ruleset")


def test_drill_fails_when_the_target_does_not_recover(steady_lab: Lab, tmp_path: Path) -> None:
    """Caddy cannot restart, so the drill stops waiting before the undo timer fires."""
    binary = steady_lab.run("lb1", "readlink -f /usr/local/bin/caddy").strip()
    steady_lab.run("lb1", f"mv {binary} {binary}.away")
    try:
        drill_process = BackgroundDrill(steady_lab, tmp_path / "log", "kill-balancer", "--no-load", "--ttl", "20")
        drill_process.wait_for_line(r" phase  +healing")
    finally:
        steady_lab.run("lb1", f"mv {binary}.away {binary}; systemctl reset-failed caddy; systemctl start caddy")
    assert drill_process.process.wait(180) == 1, drill_process.output
    assert "FAIL" in drill_process.output


def test_missed_slo_fails_the_drill_and_the_score(steady_lab: Lab) -> None:
    """A p99 of 1 ms cannot be met. The next drill that passes marks the fault as proven again."""
    file = steady_lab.inventory.with_name("services.yml")
    before, target = file.read_text(), ("--target", "service:hello")
    try:
        for p99, code, state in (("1ms", 1, "failed"), ("30s", 0, "proven")):
            file.write_text(before.replace("    replicas: 2\n", f"    replicas: 2\n    slo: {{p99: {p99}}}\n"))
            record = run_drill(steady_lab, "kill-service", *target, code=code)
            assert ("p99" in record["message"]) == bool(code), record["message"]
            [fault] = json.loads(steady_lab.inv("chaos.report", "--score", "--drill", "kill-service", "--json").stdout)[
                "faults"
            ]
            assert fault["state"] == state
    finally:
        file.write_text(before)


def test_stop_host_drill_reschedules_and_fails_no_request(steady_lab: Lab) -> None:
    """The replicas of the powered-off worker move within the guaranteed time, and the host boots again afterwards."""
    record = run_drill(steady_lab, "stop-host", "--target", "service:hello")
    assert record["verdict"] == "PASS", record["message"]
    assert record["requests"]["failed"] == 0
    assert steady_lab.run(record["hosts"][0], "uptime -s")


def test_gameday_prints_results_and_writes_a_report(steady_lab: Lab) -> None:
    """A drill that does not apply to the cluster is skipped and does not affect the exit code."""
    output = steady_lab.inv_ok("chaos.gameday", "--only", "fill-disk,kill-agent", "--yes", timeout=300)
    assert output.count("PASS") >= 2
    assert "SKIPPED" in output
    page = re.search(r"report: (\S+gameday\.html)", output)
    assert page is not None
    text = Path(page[1]).read_text()
    assert "kill-agent" in text
    assert "http://" not in text.replace("http://www.w3.org", "")
