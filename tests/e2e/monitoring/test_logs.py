"""`inv logs` on real hosts: merging the logs of all hosts, and following them across a lost connection."""

from __future__ import annotations

import json
import signal
import subprocess
from pathlib import Path

from tests.e2e.support.lab import ROOT, Lab, eventually


def test_logs_are_merged_by_time_and_filtered_by_service(cluster: Lab) -> None:
    lines = [json.loads(line) for line in cluster.inv_ok("logs", "--json", "--since", "1d").splitlines()]
    assert [line["at"] for line in lines] == sorted(line["at"] for line in lines)
    units = {line["unit"].partition(".")[0] for line in lines}
    assert {"consul", "caddy", "nexus-worker", "nexus-balancer", "nexus-orchestrator", "nexus-svc-hello"} <= units
    assert {"nexus-router", "nexus-dns"} <= units
    service_lines = cluster.inv_ok("logs", "--service", "hello", "--json", "--since", "1d").splitlines()
    assert {json.loads(line)["unit"].partition(".")[0] for line in service_lines} <= {
        "nexus-svc-hello",
        "nexus-release-hello",
    }


def test_follow_survives_a_lost_connection_and_sees_new_units(cluster: Lab, tmp_path: Path) -> None:
    """No line is lost or duplicated across the reconnect."""
    lab, output_file = cluster, tmp_path / "shown"

    def log_line(text: str) -> None:
        lab.run("w1", f"systemd-run --quiet --wait --collect --unit nexus-logtest sh -c 'echo {text}'")

    log_line("one")
    with output_file.open("w") as out:
        follower = subprocess.Popen(
            lab.argv("logs", "--follow", "--unit", "nexus-logtest", "--lines", "0"),
            cwd=ROOT,
            env=lab.env(),
            stdout=out,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )
        try:
            eventually(lambda: lab.run("w1", "pgrep -f 'journalctl.*[n]exus-logtest.*--follow'", check=False))
            log_line("two")
            eventually(lambda: "  two" in output_file.read_text(), describe=output_file.read_text)
            lab.run("w1", "pkill -9 -f '[s]shd.*: root@notty'")
            log_line("three")
            eventually(lambda: "  three" in output_file.read_text(), describe=output_file.read_text)
        finally:
            follower.send_signal(signal.SIGINT)
            follower.wait(20)
    text = output_file.read_text()
    assert "w1: reconnected" in text
    assert [text.count(f"  {word}\n") for word in ("two", "three")] == [1, 1], text
