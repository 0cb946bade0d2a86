"""Drills on real hosts: their verdicts and reports, and the undo when the operator's process is interrupted or killed."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from xml.etree import ElementTree

import pytest

from nexus_agents.protocol import keys
from tests.e2e.support.drills import run_drill
from tests.e2e.support.lab import HOSTS, Lab, eventually, service_hosts


def leftover_faults(lab: Lab) -> list[str]:
    """Return the faults that have a directory on any host."""

    def list_faults(host: str) -> list[str]:
        names = lab.run(host, "ls /var/lib/nexus/faults 2>/dev/null", check=False).split()
        return [f"{host}: {name}" for name in names]

    with ThreadPoolExecutor(len(HOSTS)) as pool:
        return [line for lines in pool.map(list_faults, HOSTS) for line in lines]


def is_stopped(lab: Lab, host: str, unit: str) -> bool:
    """Return whether the unit's main process is in state T, that is, stopped by SIGSTOP."""
    command = f"ps -o stat= -p $(systemctl show -P MainPID {unit})"
    return lab.run(host, command, check=False).strip().startswith("T")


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
    """The healthy cluster. The test must leave no fault behind."""
    yield services_lab
    if leftovers := leftover_faults(services_lab):
        services_lab.inv("chaos.heal")
    assert leftovers == []


@pytest.mark.parametrize("drill", ["kill-dns", "kill-mesh", "kill-agent --agent nexus-router"])
def test_drill_of_the_cluster_network_passes(steady_lab: Lab, drill: str) -> None:
    record = run_drill(steady_lab, *drill.split())
    assert (record["verdict"], record["requests"]["failed"]) == ("PASS", 0), record["message"]


def test_kill_service_drill_passes_and_writes_its_reports(steady_lab: Lab, tmp_path: Path) -> None:
    """The record has the guarantee, measurements and timeline. The HTML and JUnit reports are written."""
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
    assert "kill-service" in steady_lab.inv_ok("chaos.report")


def test_hang_service_drill_waits_for_restart_after(steady_lab: Lab) -> None:
    """The restart_after of hello is 10 s."""
    record = run_drill(steady_lab, "hang-service", "--target", "service:hello")
    assert (record["verdict"], record["guarantee"]["detect_s"], record["guarantee"]["recover_s"]) == ("PASS", 5, 40)


def test_bad_release_fails_no_request_and_is_reverted(steady_lab: Lab) -> None:
    """The old version keeps serving on the same hosts. After the undo, the cluster matches services.yml."""
    published = steady_lab.consul("m1", f"kv get {keys.DESIRED_SERVICES}")
    before = service_hosts(steady_lab, "hello")
    record = run_drill(steady_lab, "bad-release", "--target", "service:hello")
    assert (record["verdict"], record["requests"]["failed"]) == ("PASS", 0), record["message"]
    texts = [event["text"] for event in record["timeline"]]
    assert any("reverted after a failure on" in text and "it is a drill" in text for text in texts), texts
    assert service_hosts(steady_lab, "hello") == before
    assert steady_lab.consul("m1", f"kv get {keys.DESIRED_SERVICES}") == published
    assert steady_lab.inv("plan").returncode == 0


def test_partition_drill_passes_on_the_primary(steady_lab: Lab) -> None:
    """A standby takes over, and the isolated primary never acts."""
    steady_lab.inv_ok("host.promote", "m2", "--yes")  # a host without instances
    record = run_drill(steady_lab, "partition", "--target", "primary")
    assert (record["guarantee_key"], record["leadership_violations"]) == ("partition-primary", [])
    assert record["primaries"][-1]["epoch"] > record["primaries"][0]["epoch"]


def test_partition_drill_passes_on_the_majority(steady_lab: Lab) -> None:
    """The workers keep running without a quorum, and the cluster recovers once it returns."""
    record = run_drill(steady_lab, "partition", "--target", "majority", "--force", "a test")
    assert (record["guarantee_key"], record["guarantee"]["recover_s"]) == ("partition-quorum", 60)
    assert record["leadership_violations"] == []


def test_stop_host_drill_passes_on_the_primary(steady_lab: Lab) -> None:
    steady_lab.inv_ok("host.promote", "m3", "--yes")  # a host without instances
    record = run_drill(steady_lab, "stop-host", "--target", "primary")
    assert (record["guarantee_key"], record["guarantee"]["detect_s"]) == ("stop-host-primary", 15)
    assert (record["requests"]["failed"], record["leadership_violations"]) == (0, [])


def test_stop_host_drill_passes_on_a_worker(steady_lab: Lab) -> None:
    host = next(host for host in service_hosts(steady_lab, "hello") if host != "m1")
    record = run_drill(steady_lab, "stop-host", "--target", host, "--rate", "5")
    assert (record["guarantee_key"], record["guarantee"]["recover_s"], record["requests"]["failed"]) == ("stop-host", 30, 0)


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
    """A second drill is refused and a deploy waits; both name the holder. The interrupted drill exits with 3 (ABORTED)."""
    drill_process = BackgroundDrill(steady_lab, tmp_path / "log", "packet-loss", "--target", "w1", "--percent", "5")
    drill_process.wait_for_line(r" fault  +packet-loss on w1")
    steady_lab.eventually("w1", "nft list ruleset | grep -q nexus_fault")
    result = steady_lab.inv("chaos.kill-service", "--yes")
    assert result.returncode == 1
    assert "drill packet-loss on w1" in result.stderr
    steady_lab.kill_at("waiting: .*drill packet-loss on w1", "deploy", "--yes")
    assert "nexus_fault" in steady_lab.run("w1", "nft list ruleset")
    drill_process.send(signal.SIGINT)
    assert drill_process.process.wait(180) == 3, drill_process.output
    assert "interrupted by the operator" in drill_process.output
    assert "nexus_fault" not in steady_lab.run("w1", "nft list ruleset")


def test_undo_timer_reverts_the_fault_when_the_operator_is_killed(steady_lab: Lab, tmp_path: Path) -> None:
    """After SIGKILL, the host's timer resumes the frozen primary when the TTL expires."""
    drill_process = BackgroundDrill(steady_lab, tmp_path / "log", "freeze-primary", "--ttl", "20", "--no-load")
    drill_process.wait_for_line(r" fault  +freeze-primary on (m\d)")
    host = re.search(r"freeze-primary on (m\d)", drill_process.output)[1]  # type: ignore[index]
    eventually(lambda: is_stopped(steady_lab, host, "nexus-orchestrator"))
    drill_process.send(signal.SIGKILL)
    drill_process.process.wait()
    assert "OnActiveUSec=20s" in steady_lab.run(host, "systemctl show -P TimersMonotonic 'nexus-fault-*.timer'")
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


def test_missed_slo_fails_the_drill(steady_lab: Lab) -> None:
    """A p99 of 1 ms cannot be met."""
    file = steady_lab.inventory.with_name("services.yml")
    before, target = file.read_text(), ("--target", "service:hello")
    try:
        for p99, code, verdict in (("1ms", 1, "FAIL"), ("30s", 0, "PASS")):
            file.write_text(before.replace("    replicas: 2\n", f"    replicas: 2\n    slo: {{p99: {p99}}}\n"))
            steady_lab.inv_ok("service.deploy", "--yes")  # a drill reads the deployed objective
            record = run_drill(steady_lab, "kill-service", *target, code=code)
            assert ("p99" in record["message"]) == bool(code), record["message"]
            runs = json.loads(steady_lab.inv("chaos.report", "--drill", "kill-service", "--json").stdout)
            assert runs[-1]["verdict"] == verdict
    finally:
        file.write_text(before)
        steady_lab.inv_ok("service.deploy", "--yes")


def test_gameday_prints_results_and_writes_a_report(steady_lab: Lab) -> None:
    """A drill that does not apply to the cluster is skipped and does not affect the exit code."""
    output = steady_lab.inv_ok("chaos.gameday", "--only", "fill-disk,kill-balancer", "--yes", timeout=300)
    assert output.count("PASS") >= 2
    assert "SKIPPED" in output
    page = re.search(r"report: (\S+gameday\.html)", output)
    assert page is not None
    text = Path(page[1]).read_text()
    assert "kill-balancer" in text
    assert "http://" not in text.replace("http://www.w3.org", "")
