"""`inv doctor` on real hosts: it finds simultaneous problems, its fixes work, and its bundle contains no secrets."""

from __future__ import annotations

import json
import tarfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.support.lab import HOSTS, Lab, eventually

# Host -> a command that causes problems there. The failed unit on lb1 is not managed by Nexus Ops.
BREAK_COMMANDS = {
    "w1": "systemctl stop nexus-worker; touch /run/reboot-required",
    "w2": "nft delete table inet nexus; echo nameserver 127.9.9.9 >>/etc/resolv.conf",
    "m2": "echo '# edited' >>/etc/consul.d/consul.hcl",
    "m3": "cd /usr/local/bin; cp /bin/sleep old; systemd-run --quiet -p Type=exec --unit=doctor-old $PWD/old 600; rm old",
    "lb1": "systemd-run --quiet --unit=doctor-test false",
}
EXPECTED_HOSTS = {
    "unit": "w1",
    "active configuration": "w2",
    "edited files": "m2",
    "name server": "w2",
    "reboot": "w1",
    "pending restarts": "m3",
    "system units": "lb1",
}
CLEANUP_COMMANDS = {
    "w1": "rm -f /run/reboot-required",
    "w2": "grep -v 127.9.9.9 /etc/resolv.conf >/tmp/x; cat /tmp/x >/etc/resolv.conf",
    "m3": "systemctl stop doctor-old",
    "lb1": "systemctl reset-failed doctor-test",
}
DROP_IN = "/etc/systemd/system/consul.service.d/mine.conf"
OVERRIDE = "/etc/consul.d/mine.hcl"
# Problems that last only for the first report: (host, the command that causes one, the command that undoes it).
BRIEF_PROBLEMS = (
    ("m1", "systemctl kill --signal STOP nexus-dns", "systemctl kill --signal CONT nexus-dns"),
    ("w2", "systemctl stop nexus-router; nft flush table inet nexus-router", "systemctl start nexus-router nexus-dns"),
    (
        "m1",
        f"printf '[Service]\\nNice=1\\n' | install -D -m 644 /dev/stdin {DROP_IN}; systemctl daemon-reload",
        f"rm {DROP_IN}; systemctl daemon-reload",
    ),
    ("m1", f"""echo 'client_addr = "0.0.0.0"' >{OVERRIDE}""", f"rm {OVERRIDE}"),
)


def run_doctor(lab: Lab, *options: str) -> dict[str, Any]:
    """Return the report of `doctor --json`, after checking that the exit code matches it."""
    result = lab.inv("doctor", "--json", *options)
    report: dict[str, Any] = json.loads(result.stdout)
    assert result.returncode == (0 if report["healthy"] else 1)
    return report


def finding(report: dict[str, Any], check: str, host: str) -> dict[str, Any]:
    """Return the check's finding for the host, or an empty dict."""
    return next((f for f in report["findings"] if f["check"] == check and host in f["hosts"]), {})


def clean_up(lab: Lab) -> None:
    for host, command in CLEANUP_COMMANDS.items():
        lab.run(host, command, check=False)


@pytest.fixture(scope="module")
def report(cluster: Lab) -> Iterator[dict[str, Any]]:
    """Cause all problems at once, and yield doctor's report."""
    try:
        for host, command in BREAK_COMMANDS.items():
            cluster.run(host, command)
        cluster.eventually("lb1", "systemctl is-failed doctor-test")
        with ExitStack() as stack:
            for host, command, undo in BRIEF_PROBLEMS:
                cluster.run(host, command)
                stack.callback(cluster.run, host, undo)
            first_report = run_doctor(cluster)
        yield first_report
    finally:
        clean_up(cluster)


def test_simultaneous_problems_are_found(report: dict[str, Any]) -> None:
    severities = {check: finding(report, check, host).get("severity") for check, host in EXPECTED_HOSTS.items()}
    assert list(severities.values()) == ["broken"] * 2 + ["soon"] + ["risk"] * 4, report["findings"]
    assert finding(report, "system units", "lb1")["since"]  # systemd records when a unit failed, but not when it stopped
    assert "/etc/consul.d/consul.hcl" in finding(report, "edited files", "m2")["text"]


def test_frozen_dns_server_and_missing_rules_are_found(report: dict[str, Any]) -> None:
    assert finding(report, "service DNS", "m1"), report["findings"]
    assert finding(report, "router rules", "w2"), report["findings"]


def test_manual_overrides_are_found(report: dict[str, Any]) -> None:
    for path in (DROP_IN, OVERRIDE):
        assert f"consul.service is changed by {path}" in json.dumps(report)


@pytest.mark.usefixtures("report")
def test_fixes_work(cluster: Lab) -> None:
    """`--fix` applies the safe fixes, and the suggested commands fix the rest."""
    lab = cluster
    fixed = run_doctor(lab, "--fix", "--yes")
    assert "w1: started nexus-worker.service" in fixed["fixed"]
    assert finding(fixed, "unit", "w1") == {}
    for check in ("active configuration", "edited files"):
        steps = finding(fixed, check, EXPECTED_HOSTS[check])["fix_steps"]
        command = next(step for step in steps if step.startswith("inv deploy"))
        lab.inv_ok(*command.split()[1:], "--yes")
    clean_up(lab)
    reports: list[dict[str, Any]] = []

    def is_healthy() -> bool:
        reports.append(run_doctor(lab))
        # This cluster's threshold for the disk alert is always exceeded.
        return all(found["severity"] == "risk" or found["check"] in ("disk", "inodes") for found in reports[-1]["findings"])

    eventually(is_healthy, 180, lambda: reports[-1]["findings"])
    remaining = {check for check, host in EXPECTED_HOSTS.items() if finding(reports[-1], check, host)}
    assert remaining <= {"name server"}  # this machine's own name server may also be unreachable
    assert "127.9.9.9" not in str(reports[-1])
    assert "is changed by" not in str(reports[-1])


def test_bundle_has_every_hosts_log_and_no_secret(cluster: Lab, tmp_path: Path) -> None:
    cluster.inv("doctor", "--bundle", str(tmp_path / "report.tar.gz"))
    with tarfile.open(tmp_path / "report.tar.gz") as archive:
        archive.extractall(tmp_path, filter="data")
    files = {path.name: path.read_text() for path in tmp_path.glob("lab-doctor/**/*") if path.is_file()}
    assert {f"{host}.log" for host in HOSTS} < files.keys()
    assert "nexus-orchestrator" in files["m1.log"]
    secrets = cluster.secrets()
    values = [secrets["gossip"], secrets["management"], *(token["secret"] for token in secrets["tokens"].values())]
    assert [value for value in values if value in "".join(files.values())] == []
