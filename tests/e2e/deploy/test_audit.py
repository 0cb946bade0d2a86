"""The audit on real hosts: what was done, and what was killed half way."""

from __future__ import annotations

import json
import os
import signal
from typing import Any

from tests.e2e.support.lab import Lab, eventually


def records(lab: Lab, *options: str) -> list[dict[str, Any]]:
    return list(json.loads(lab.inv("audit", "--json", "--since", "10m", *options).stdout))


def test_changes_are_on_record(services_lab: Lab) -> None:
    """With their end, in Consul and in a manager's journal; one that is killed stays without."""
    lab = services_lab
    lab.inv_ok("pause", "--for", "2m", "--host", "w1", "--reason", "audited", "--yes")
    lab.inv_ok("resume", "--host", "w1")
    paused, back = records(lab, "--host", "w1")[-2:]
    assert (paused["outcome"], back["outcome"]) == ("done", "done")
    assert "--host w1 --reason audited" in paused["command"]
    assert any("resume --host w1" in lab.run(m, "journalctl -t nexus-audit --no-pager") for m in ("m1", "m2", "m3"))
    before = {record["id"] for record in records(lab)}
    running = lab.start_inv("service.restart", "hello", "--yes")
    eventually(lambda: any(r["id"] not in before and "ended" not in r for r in records(lab)), 20)
    os.killpg(running.pid, signal.SIGKILL)
    running.wait()
    assert [r.get("outcome") for r in records(lab) if r["id"] not in before] == [None]
    assert "not ended" in lab.inv_ok("audit", "--since", "10m")
