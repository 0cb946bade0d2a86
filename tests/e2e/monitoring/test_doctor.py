"""`inv doctor` on real hosts: it finds simultaneous problems, its fixes work, and its bundle contains no secrets."""

from __future__ import annotations

import json
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any

from fabfile.consul_client.lock import _machine_id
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
    "stale lock": "m1",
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


def run_doctor(lab: Lab, *options: str) -> dict[str, Any]:
    """Return the report of `doctor --json`, after checking that the exit code matches it."""
    result = lab.inv("doctor", "--json", *options)
    report: dict[str, Any] = json.loads(result.stdout)
    assert result.returncode == (0 if report["healthy"] else 1)
    return report


def finding(report: dict[str, Any], check: str, host: str) -> dict[str, Any]:
    """Return the check's finding for the host, or an empty dict."""
    return next((f for f in report["findings"] if f["check"] == check and host in f["hosts"]), {})


def create_stale_lock(lab: Lab, host: str) -> None:
    """Create the stale lock of a command that died on this machine."""
    exited = subprocess.Popen([sys.executable, "-c", ""])
    exited.wait()
    lines = f"id dead\norigin {_machine_id()}:{exited.pid}\noperator ann@laptop\ncommand deploy\n"
    lab.run(host, "{ cat; date '+since %s'; echo expires $(($(date +%s) + 900)); } >/var/lib/nexus/lock", stdin=lines)


def test_simultaneous_problems_are_found_and_the_fixes_work(cluster: Lab) -> None:
    """`--fix` applies the safe fixes, and the suggested commands fix the rest."""
    lab = cluster
    try:
        for host, command in BREAK_COMMANDS.items():
            lab.run(host, command)
        lab.eventually("lb1", "systemctl is-failed doctor-test")
        create_stale_lock(lab, "m1")
        report = run_doctor(lab)
        severities = {check: finding(report, check, host).get("severity") for check, host in EXPECTED_HOSTS.items()}
        assert list(severities.values()) == ["broken"] * 2 + ["soon"] * 2 + ["risk"] * 4, report["findings"]
        assert finding(report, "system units", "lb1")["since"]  # systemd records when a unit failed, but not when it stopped
        assert "/etc/consul.d/consul.hcl" in finding(report, "edited files", "m2")["text"]

        fixed = run_doctor(lab, "--fix", "--yes")
        assert {"w1: started nexus-worker.service", "removed the stale cluster lock"} <= set(fixed["fixed"])
        assert (finding(fixed, "unit", "w1"), finding(fixed, "stale lock", "m1")) == ({}, {})
        for check in ("active configuration", "edited files"):
            steps = finding(fixed, check, EXPECTED_HOSTS[check])["fix_steps"]
            command = next(step for step in steps if step.startswith("inv deploy"))
            lab.inv_ok(*command.split()[1:], "--yes")
    finally:
        for host, command in CLEANUP_COMMANDS.items():
            lab.run(host, command, check=False)
    eventually(lambda: run_doctor(lab)["healthy"], 180, lambda: run_doctor(lab)["findings"])
    report = run_doctor(lab)
    remaining = {check for check, host in EXPECTED_HOSTS.items() if finding(report, check, host)}
    assert remaining <= {"name server"}  # this machine's own name server may also be unreachable
    assert "127.9.9.9" not in str(report)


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


def test_plan_and_doctor_report_manual_changes(cluster: Lab) -> None:
    assert "is changed by" not in cluster.inv("doctor", "--json").stdout
    try:
        cluster.run("m1", f"install -D -m 644 /dev/stdin {DROP_IN}", stdin="[Service]\nNice=1\n")
        cluster.run("m1", f"cat >{OVERRIDE}", stdin='client_addr = "0.0.0.0"\n')
        cluster.run("m1", "systemctl disable nexus-worker && systemctl daemon-reload")
        findings = cluster.inv("doctor", "--json").stdout
        assert f"consul.service is changed by {DROP_IN}" in findings
        assert f"consul.service is changed by {OVERRIDE}" in findings
        assert "would not start at boot" in cluster.inv("plan", "--json").stdout
    finally:
        cluster.run("m1", f"rm -f {DROP_IN} {OVERRIDE}; systemctl enable nexus-worker && systemctl daemon-reload")
