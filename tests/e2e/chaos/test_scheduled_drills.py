"""Scheduled drills, with the real systemd units and ACL tokens."""

from __future__ import annotations

import json
from pathlib import Path

from nexus_agents.protocol import keys
from tests.e2e.support.lab import HOSTS, Lab, eventually

MANAGERS = [name for name in HOSTS if name.startswith("m")]


def test_scheduled_drill_runs_on_exactly_one_manager(services_lab: Lab, tmp_path: Path) -> None:
    """The unit starts on every manager, but only one runs the drill. Removing `drills` from hosts.yml removes the timer."""
    services_lab.consul("m1", f"kv delete {keys.LAST_SCHEDULED_DRILL}")  # a recent scheduled drill would suppress this one
    lab = services_lab.variant(tmp_path, "\nhosts:", '\ndrills: {schedule: "Sun 04:00", only: [kill-primary]}\nhosts:')
    try:
        lab.deploy()
        # A version that an earlier test deployed blocks the drill while it is monitored.
        eventually(lambda: not lab.consul("m1", f"kv get -recurse {keys.ROLLOUTS}").strip(), 120)
        before = lab.status()
        for entry in before["hosts"]:
            if (entry.get("check") or {}).get("differs"):  # a stale drift report from an earlier test would block the drill
                lab.run(entry["name"], "systemctl start nexus-check.service")
        assert "04:00:00 UTC" in lab.run(
            before["primary"],
            "systemctl list-timers --all nexus-drill.timer; systemctl show -P TimersCalendar nexus-drill.timer",
        )
        lab.inv_ok("chaos.hold", "a test")
        lab.run(before["primary"], "systemctl start nexus-drill.service && journalctl --sync")
        assert "drills are on hold: a test" in lab.run(before["primary"], "journalctl -u nexus-drill -n 5 -o cat")
        lab.inv_ok("chaos.unhold")
        for host in sorted(MANAGERS, key=lambda name: name != before["primary"]):
            lab.run(host, "systemctl start nexus-drill.service")
        journals = "\n".join(lab.run(host, "journalctl -u nexus-drill -n 9 -o cat") for host in MANAGERS)
        runs = json.loads(lab.inv("chaos.report", "--json", "--last", "1").stdout)
        assert [(run["drill"], run["verdict"], run["hosts"]) for run in runs] == [
            ("kill-primary", "PASS", [before["primary"]])
        ], journals
        assert lab.status()["epoch"] == before["epoch"] + 1, journals
    finally:
        for key in (keys.DRILL_HOLD, keys.LAST_SCHEDULED_DRILL, keys.DRILL_RUNS):
            services_lab.consul("m1", f"kv delete -recurse {key}")
        services_lab.deploy()
    assert lab.run("m1", "ls /etc/systemd/system/nexus-drill* 2>/dev/null", check=False) == ""
