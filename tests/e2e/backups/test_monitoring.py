"""Backups and scheduled drills are visible everywhere, and their failure raises a real alert."""

from __future__ import annotations

import json
import re
from typing import Any

from tests.e2e.support.backups import write_project
from tests.e2e.support.lab import Lab, eventually
from tests.support.alert_receivers import http_receiver

OPERATOR = "198.18.7.1"  # this machine's address on the lab network
NOTES = {
    "command": ["sh", "-c", "test -e /srv/notes/note || date > /srv/notes/note; exec python3 -m http.server 7000"],
    "port": 7000,
    "volumes": [{"source": "notes", "target": "/srv/notes", "backup": {"every": "15s", "keep": "1d", "drill": "1h"}}],
    "backup": ["sh", "-c", "test ! -e /srv/notes/fail && cat /srv/notes/note"],
    "restore": ["sh", "-c", "cat > /srv/notes/note"],
}
FAIL_FILE = "/var/lib/nexus-volumes/notes/fail"


def listed(lab: Lab) -> Any:
    return next(volume["backup"] for volume in json.loads(lab.inv("volume.list", "--json").stdout))


def metric(lab: Lab, name: str) -> float:
    [value] = re.findall(rf'nexus_backup_{name}{{.*volume="notes".*}} (\S+)', lab.inv_ok("metrics", "--hosts", "m1"))
    return float(value)


def test_failed_backup_is_reported_until_it_succeeds_again(fresh_lab: Lab) -> None:
    lab, roles = fresh_lab, {"m1": ["manager"], "w1": ["worker"]}
    with http_receiver(OPERATOR) as posted:

        def notifications() -> list[str]:
            return [message["text"] for message in posted.json("/hook") if "volume notes" in message["text"]]

        write_project(lab, roles=roles, backups={"nearby": {"host": "m1"}}, services={"notes": NOTES})
        alerts = {"webhook": {"url": f"{posted.address}/hook"}, "rules": {"disk": False}}  # the nodes share one disk
        lab.inventory.write_text(f"{lab.inventory.read_text()}alerts: {json.dumps(alerts)}\n")
        lab.deploy()

        eventually(lambda: listed(lab)["last_proven_restore"], 120, lambda: listed(lab))
        status = lab.status()
        assert (status["problems"], status["backups"]["cluster_state"]["nearby"]["state"]) == ([], "ok")
        assert metric(lab, "drill_last_success_timestamp_seconds") == listed(lab)["last_proven_restore"]
        assert (metric(lab, "healthy"), notifications()) == (1, [])

        lab.run("w1", f"touch {FAIL_FILE}")
        eventually(lambda: bool(notifications()), 120, lambda: listed(lab))
        assert "the backup command exited" in notifications()[0]
        assert listed(lab)["destinations"]["nearby"]["reason"] == "dump-failed"
        assert (metric(lab, "healthy"), metric(lab, "last_success_timestamp_seconds")) == (0, listed(lab)["last_backup"])
        assert "scheduled backup" in {f["check"] for f in json.loads(lab.inv("doctor", "--json").stdout)["findings"]}
        assert [lab.inv(command).returncode for command in ("status", "volume.list")] == [1, 1]

        lab.run("w1", f"rm {FAIL_FILE}")
        eventually(lambda: "Resolved" in notifications()[-1], 150, lambda: listed(lab))
        assert lab.status()["problems"] == []
