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
from tests.e2e.support.drills import run_drill
from tests.e2e.support.lab import MANAGERS, UNWRAPPED, Lab

TERM_LOG = "/var/lib/nexus-orchestrator/leadership-terms"
# Drill -> a regex for the reason that the old primary logs. A frozen one records the end of its lease after it resumes.
END_REASONS = {"stop-primary": "resigned: stopped", "kill-primary": "its process exited", "freeze-primary": ".+"}


def history_checks(lab: Lab) -> dict[str, dict[str, Any]]:
    """Return the results of `verify --history`, keyed by guarantee (P1, P3, P5)."""
    return {row["name"][:2]: row for row in json.loads(lab.inv("verify", "--history", "--json").stdout)}


def leadership_terms(lab: Lab, host: str) -> list[dict[str, Any]]:
    """Read the manager's leadership terms directly from the host, oldest first."""
    lines = lab.run(host, f"cat {TERM_LOG}").split("\n")
    return sorted((json.loads(line) for line in lines if line.strip()), key=lambda term: int(term["epoch"]))


@pytest.fixture(scope="module")
def gameday(services_lab: Lab) -> dict[str, Any]:
    """Stop, kill and freeze the primary in turn, and return the gameday's report."""
    return run_drill(services_lab, "gameday", "--only", ",".join(END_REASONS), "--no-load")


def test_gameday_counts_elections_and_finds_no_overlap(gameday: dict[str, Any]) -> None:
    summary = gameday["summary"]
    assert summary["verdicts"] == {"PASS": 3}
    assert summary["elections"] >= 3
    assert (summary["overlaps"], summary["findings"], summary["missing"]) == (0, [], [])
    assert [(row["drill"], row["runs"]) for row in summary["times"]] == [(drill, 1) for drill in END_REASONS]


@pytest.mark.parametrize("drill", END_REASONS)
def test_leadership_term_is_logged_and_ends_before_the_next(services_lab: Lab, gameday: dict[str, Any], drill: str) -> None:
    first = next(record["primaries"][0] for record in gameday["drills"] if record["drill"] == drill)
    old = next(term for term in leadership_terms(services_lab, first["host"]) if term["epoch"] == first["epoch"])
    assert re.fullmatch(END_REASONS[drill], old["end_reason"])
    later = [term for m in MANAGERS for term in leadership_terms(services_lab, m) if term["epoch"] > first["epoch"]]
    assert later
    assert min(term["since"] for term in later) >= old["until"]


@pytest.mark.usefixtures("gameday")
def test_verify_history_passes_after_the_failovers(services_lab: Lab) -> None:
    result = services_lab.inv("verify", "--history", env=UNWRAPPED)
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
        result = lab.inv("verify", "--history", env=UNWRAPPED)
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
    lab.inv_ok("host.promote", next(m for m in MANAGERS if m != primary(lab)[0]), "--yes")
    assert epoch_index() > before
    assert (check_index_status(before), check_index_status(epoch_index())) == (409, 200)


def test_drill_record_contains_the_leadership_trace(services_lab: Lab) -> None:
    """The trace has the actions and leadership terms of every epoch since the drill began."""
    record = run_drill(services_lab, "kill-primary")
    epochs = [p["epoch"] for p in record["primaries"]]
    assert {action["epoch"] for action in record["trace"]["actions"]} >= set(epochs)
    assert {term["epoch"] for term in record["trace"]["terms"]} >= set(epochs)
    assert (record["trace"]["missing"], record["leadership_violations"]) == ([], [])


def test_write_fenced_with_a_stale_session_is_rejected(services_lab: Lab) -> None:
    before = services_lab.consul("m1", f"kv get {keys.ASSIGNMENTS.of('w1')}")
    txn = json.dumps(
        [
            {"KV": {"Verb": "check-session", "Key": keys.PRIMARY_LOCK, "Session": "00000000-0000-0000-0000-000000000001"}},
            {"KV": {"Verb": "set", "Key": keys.ASSIGNMENTS.of("w1"), "Value": "e30="}},
        ]
    )
    token = services_lab.secrets()["management"]
    put = (
        "umask 077; cat >/tmp/h; curl -s -w '%{http_code}' -H @/tmp/h -X PUT "
        f"-d '{txn}' --unix-socket /run/consul/http.sock localhost/v1/txn; rm /tmp/h"
    )
    response = services_lab.run("m1", put, stdin=f"X-Consul-Token: {token}\n")
    assert response.endswith("409")
    assert services_lab.consul("m1", f"kv get {keys.ASSIGNMENTS.of('w1')}") == before
