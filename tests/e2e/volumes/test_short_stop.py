"""Back up a web service with a short stop while a long poll is open."""

from __future__ import annotations

import json
from pathlib import Path

from tests.e2e.support.lab import Lab

DATA = "/var/lib/nexus-volumes/events"
GET = "curl -fk --resolve web.lab.test:443:127.0.0.1 https://web.lab.test"


def test_backup_ends_a_long_poll_and_reports_the_whole_outage(cluster: Lab, tmp_path: Path) -> None:
    cluster.eventually("lb1", GET)
    cluster.run("lb1", f"systemd-run --collect {GET}/poll")
    cluster.eventually("m1", f"test -e {DATA}/polled")

    result = cluster.inv("volume.backup", "events", str(tmp_path / "events.tar.gz"), "--yes", "--json")

    assert result.returncode == 0, result.stderr
    stopped, started = map(float, cluster.run("m1", f"cat {DATA}/stopped {DATA}/started").split())
    assert json.loads(result.stdout)["downtime"] >= started - stopped > 0
