"""`verify --history` on a live cluster: it passes after each kind of failover and detects a forged event."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest

from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.leadership import Event, EventKind
from tests.e2e.support.cluster_state import consul_request, manager_request, primary
from tests.e2e.support.lab import MANAGERS, Lab, eventually

TERM_LOG = "/var/lib/nexus-orchestrator/leadership-terms"


def history_checks(lab: Lab) -> dict[str, dict[str, Any]]:
    """Return the results of `verify --history`, keyed by guarantee (P1, P3, P5)."""
    return {row["name"][:2]: row for row in json.loads(lab.inv("verify", "--history", "--json").stdout)}


def leadership_terms(lab: Lab, host: str) -> list[dict[str, Any]]:
    """Read the manager's leadership terms directly from the host, oldest first."""
    lines = lab.run(host, f"cat {TERM_LOG}").split("\n")
    return sorted((json.loads(line) for line in lines if line.strip()), key=lambda term: int(term["epoch"]))


def failover(lab: Lab, command: str) -> tuple[str, int]:
    """Run `command` on the primary's host and wait for a new epoch and a healthy cluster. Returns the old host and epoch."""
    host, epoch = primary(lab)
    lab.run(host, command)
    eventually(lambda: primary(lab)[1] > epoch)
    lab.run(host, "systemctl kill -s CONT nexus-orchestrator; systemctl start nexus-orchestrator")
    for manager in MANAGERS:
        lab.wait_active(manager, "nexus-orchestrator")
    lab.wait_healthy()
    return host, epoch


@pytest.mark.parametrize(
    ("command", "end_reason"),
    [
        ("systemctl stop nexus-orchestrator", "resigned: stopped"),
        ("systemctl kill -s KILL nexus-orchestrator", "its process exited"),
        ("systemctl kill -s STOP nexus-orchestrator", ""),
    ],
    ids=["stopped", "killed", "frozen"],
)
def test_leadership_term_is_logged_and_ends_before_the_next(services_lab: Lab, command: str, end_reason: str) -> None:
    lab = services_lab
    host, epoch = failover(lab, command)
    # A frozen primary records the end of its lease only after it resumes.
    eventually(lambda: bool(next(term for term in leadership_terms(lab, host) if term["epoch"] == epoch)["end_reason"]))
    old = next(term for term in leadership_terms(lab, host) if term["epoch"] == epoch)
    assert old["end_reason"] == end_reason or not end_reason
    later = [term for m in MANAGERS for term in leadership_terms(lab, m) if term["epoch"] > epoch]
    assert later
    assert min(term["since"] for term in later) >= old["until"]
    result = lab.inv("verify", "--history")
    assert result.returncode == 0, result.stdout + result.stderr
    assert [line[:8] for line in result.stdout.splitlines()] == ["PASS  P1", "PASS  P3", "PASS  P5"]


def test_verify_history_detects_a_forged_event(services_lab: Lab) -> None:
    """The event names another holder and bypasses the fencing. The failure must quote it."""
    lab = services_lab
    host, epoch = primary(lab)
    other = next(m for m in MANAGERS if m != host)
    key = keys.event_key(epoch, 99999999)
    event = Event(at=1.0, epoch=epoch, host=other, session="forged", kind=EventKind.PLACE, text="forged")
    lab.consul("m1", f"kv put {key} '{encode(event).decode()}'")
    try:
        result = lab.inv("verify", "--history")
        assert result.returncode == 1
        assert re.search(rf"^FAIL  P3: .*two holders in epoch {epoch}: .*place by {other}", result.stdout, re.M), (
            result.stdout
        )
        assert not history_checks(lab)["P3"]["passed"]
    finally:
        lab.consul("m1", f"kv delete {key}")
    assert all(row["passed"] for row in history_checks(lab).values()), history_checks(lab)


def test_verify_history_names_a_manager_without_a_term_log(services_lab: Lab) -> None:
    """P5 fails because that manager's terms are unknown. The history in Consul is still checked."""
    lab = services_lab
    host = next(m for m in MANAGERS if m != primary(lab)[0])
    lab.run(host, f"mv {TERM_LOG} {TERM_LOG}.away")
    try:
        results = history_checks(lab)
        assert (results["P1"]["passed"], results["P5"]["passed"]) == (True, False)
        assert f"{host}: no leadership log" in results["P5"]["detail"]
    finally:
        lab.run(host, f"mv {TERM_LOG}.away {TERM_LOG}")


def test_consul_rejects_a_write_fenced_with_an_old_epoch(services_lab: Lab) -> None:
    """Fencing relies on this: an election changes the epoch key's index, so a check against the old index fails."""
    lab = services_lab

    def epoch_index() -> int:
        return int(json.loads(manager_request(lab, "GET", f"kv/{keys.EPOCH}"))[0]["ModifyIndex"])

    def check_index_status(index: int) -> int:
        txn = json.dumps([{"KV": {"Verb": "check-index", "Key": keys.EPOCH, "Index": index}}])
        return consul_request(lab, "m1", lab.secrets()["management"], ("PUT", "txn", txn))[0]

    before = epoch_index()
    assert check_index_status(before) == 200
    failover(lab, "systemctl stop nexus-orchestrator")
    assert epoch_index() > before
    assert (check_index_status(before), check_index_status(epoch_index())) == (409, 200)


def test_drill_record_contains_the_leadership_trace(services_lab: Lab) -> None:
    """The trace has the actions and leadership terms of every epoch since the drill began."""
    lab = services_lab
    result = lab.inv("chaos.kill-primary", "--yes", "--json", "--no-load", timeout=240)
    record = json.loads(result.stdout)
    assert record["verdict"] == "PASS", record["message"]
    epochs = [p["epoch"] for p in record["primaries"]]
    assert {action["epoch"] for action in record["trace"]["actions"]} >= set(epochs)
    assert {term["epoch"] for term in record["trace"]["terms"]} >= set(epochs)
    assert (record["trace"]["missing"], record["leadership_violations"]) == ([], [])


def test_soak_counts_elections_and_finds_no_overlap(services_lab: Lab) -> None:
    """Three rounds of three drills cause at least nine elections."""
    lab = services_lab
    arguments = ("--only", "kill-primary,freeze-primary,stop-primary", "--repeat", "3", "--no-load", "--yes", "--json")
    result = lab.inv("chaos.gameday", *arguments, timeout=1800)
    report = json.loads(result.stdout)
    assert result.returncode == 0, [r["message"] for r in report["drills"]]
    summary = report["summary"]
    assert summary["verdicts"] == {"PASS": 9}
    assert summary["elections"] >= 9
    assert (summary["overlaps"], summary["findings"], summary["missing"]) == (0, [], [])
    assert [(row["drill"], row["runs"]) for row in summary["times"]] == [
        ("stop-primary", 3),
        ("kill-primary", 3),
        ("freeze-primary", 3),
    ]
