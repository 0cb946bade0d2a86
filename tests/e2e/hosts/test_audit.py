"""The audit log on the lab."""

from __future__ import annotations

import json
from typing import Any

from nexus_agents.protocol import keys
from tests.e2e.support.lab import Lab, eventually


def records(lab: Lab, *options: str) -> list[dict[str, Any]]:
    return list(json.loads(lab.inv("audit", "--json", "--since", "10m", *options).stdout))


def test_audit_log_records_finished_and_killed_commands(services_lab: Lab) -> None:
    """Records go to Consul and to a manager's journal. A killed command has no outcome."""
    lab = services_lab
    lab.inv_ok("pause", "--for", "2m", "--host", "w1", "--reason", "audited", "--yes")
    lab.inv_ok("resume", "--host", "w1")
    paused, resumed = records(lab, "--host", "w1")[-2:]
    assert (paused["outcome"], resumed["outcome"]) == ("done", "done")
    assert "--host w1 --reason audited" in paused["command"]
    assert any("resume --host w1" in lab.run(m, "journalctl -t nexus-audit --no-pager") for m in ("m1", "m2", "m3"))
    before = {record["id"] for record in records(lab)}
    lab.kill_at(": restarted, passing", "service.restart", "hello", "--yes")  # after the first of two instances
    assert [r.get("outcome") for r in records(lab) if r["id"] not in before] == [None]
    assert "unfinished" in lab.inv_ok("audit", "--since", "10m")
    # The primary finishes the restart without the command.
    eventually(lambda: keys.RESTART_REQUESTS not in lab.consul("m1", f"kv get -keys {keys.ROOT}"))
