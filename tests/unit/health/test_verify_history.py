"""`inv verify --history`: fetching the leadership trace and reporting the results."""

from __future__ import annotations

import json
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from invoke.context import Context
from invoke.exceptions import Exit

from fabfile.common.errors import HostError
from fabfile.health import commands as health_commands
from fabfile.health import verify
from fabfile.health.history import ELECTED, LeadershipTerm, PrimaryAction, Trace
from fabfile.health.verify import fetch_trace, history_checks
from fabfile.session.context import Session
from fabfile.session.ssh.execute import CommandResult
from tests.support.kv_views import logged_event
from tests.support.samples.cluster import make_cluster

CLUSTER = make_cluster(m1="manager", m2="manager", w1="worker")
ELECTION = {"at": 100.0, "epoch": 1, "host": "m1", "session": "s-1", "kind": ELECTED, "text": "m1 is primary"}
LOG_ENTRY = {"epoch": 1, "session": "s-1", "since": 100.1, "until": 109.0, "end_reason": "", "clock_origin": 50.0}
CONSISTENT = Trace((PrimaryAction(7, 100.0, 1, "m1", "s-1", ELECTED),), (LeadershipTerm("m1", 1, "s-1", 100.1, 109.0),))


class FakeManager(SimpleNamespace):
    """A manager whose term log has one entry on m1 and none on m2. Raises HostError if `unreachable`."""

    def run_script(self, *_: object, **__: object) -> CommandResult:
        if self.unreachable:
            raise HostError(self.host.name, "no SSH within 10 s", "inv status")
        log = json.dumps(LOG_ENTRY) if self.host.name == "m1" else ""
        return CommandResult(0, f"now 100.0\nup 50.0\n{log}\n".encode(), "")


def fetch_fake_trace(monkeypatch: pytest.MonkeyPatch, *events: dict[str, Any], unreachable: str = "") -> Trace:
    monkeypatch.setattr(verify, "fetch_events", lambda *_, **__: (logged_event(7, json.dumps(event)) for event in events))
    monkeypatch.setattr(verify, "time", SimpleNamespace(time=lambda: 100.0))
    managers = [FakeManager(host=h, unreachable=h.name == unreachable) for h in CLUSTER.hosts_with_role("manager")]
    session: Any = SimpleNamespace(cluster=CLUSTER, managers=managers)
    return fetch_trace(session)


def test_trace_combines_consul_events_and_term_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    """A manager with an empty term log is not an error."""
    assert fetch_fake_trace(monkeypatch, ELECTION) == CONSISTENT


def test_unreachable_manager_is_listed_as_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    """A malformed event, in contrast, is a violation: a history with gaps cannot prove consistency."""
    trace = fetch_fake_trace(monkeypatch, ELECTION, unreachable="m2")
    assert (trace.actions, trace.terms) == (CONSISTENT.actions, CONSISTENT.terms)
    assert trace.missing == ("m2: cannot fetch its leadership log: no SSH within 10 s",)
    assert fetch_fake_trace(monkeypatch, ELECTION, {**ELECTION, "epoch": "1"}).violations()


def test_history_check_without_evidence_fails() -> None:
    checks = history_checks(CONSISTENT)
    assert [(c.passed, c.name[:2], c.detail) for c in checks] == [
        (True, "P1", "1 action"),
        (True, "P3", "1 epoch"),
        (True, "P5", "1 term of 1 manager"),
    ]
    assert [c.passed for c in history_checks(Trace())] == [False, False, False]
    assert history_checks(Trace())[0].detail == "no election is recorded"
    incomplete = history_checks(replace(CONSISTENT, missing=("m2 is unreachable",)))
    assert [c.passed for c in incomplete] == [True, True, False]
    assert incomplete[2].detail == "1 term of 1 manager; m2 is unreachable"
    later = history_checks(replace(CONSISTENT, actions=(replace(CONSISTENT.actions[0], epoch=41),)))
    assert later[0].detail == "1 action; recorded since epoch 41, 1970-01-01 00:01:40 UTC"


@pytest.mark.parametrize("as_json", [False, True])
@pytest.mark.parametrize("forged", [False, True])
def test_command_exits_1_if_guarantee_is_violated(
    as_json: bool, forged: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    stale = PrimaryAction(8, 101.0, 1, "m2", "s-2", "place")
    trace = replace(CONSISTENT, actions=(*CONSISTENT.actions, stale)) if forged else CONSISTENT
    monkeypatch.setattr("fabfile.health.commands.require_state_present", lambda _: None)
    monkeypatch.setattr(health_commands, "load_inventory", lambda _: CLUSTER)
    monkeypatch.setattr("fabfile.health.commands.fetch_trace", lambda _: trace)
    monkeypatch.setattr(Session, "__init__", lambda *_: None)
    monkeypatch.setattr(Session, "__exit__", lambda *_: None)
    monkeypatch.setattr(Session, "__enter__", lambda self: self)
    monkeypatch.setenv("COLUMNS", "80")
    if forged:
        with pytest.raises(Exit) as raised:
            health_commands.verify(Context(), history=True, json=as_json)
        assert raised.value.code == 1
    else:
        health_commands.verify(Context(), history=True, json=as_json)
    output = capsys.readouterr().out
    if as_json:
        assert [row["passed"] for row in json.loads(output)] == [True, not forged, True]
    else:
        assert max(map(len, output.splitlines())) <= 80
        verdicts = [line[:8] for line in output.splitlines() if not line.startswith(" ")]
        assert verdicts == ["PASS  P1", "FAIL  P3" if forged else "PASS  P3", "PASS  P5"]
    assert ("two holders in epoch 1" in " ".join(output.split())) == forged
