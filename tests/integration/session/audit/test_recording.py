"""Test the audit log against a real Consul: every change is recorded, and recording never blocks or fails a command."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest
from invoke.context import Context
from invoke.exceptions import Exit

from fabfile.common.errors import RefusedError
from fabfile.common.refusals import Refusal
from fabfile.session.audit import store as audit_store
from fabfile.session.audit.model import (
    MAX_RECORDS,
    AuditRecord,
    filter_records,
    format_record,
    identify_operator,
    keys_to_prune,
    parse_record,
)
from fabfile.session.audit.store import PendingRecords
from fabfile.session.console import audit_hooks, audit_recorder
from fabfile.session.console.command import command
from fabfile.session.console.output import confirm
from fabfile.session.ssh import fleet
from fabfile.session.ssh.remote import Remote
from fabfile.session.workspace.state import StateDirectory
from fabfile.session.workspace.vault.store import Vault
from nexus_agents.protocol import keys
from tests.sim.consul_model.backends import RealConsul, consul_binary
from tests.support.cli_types import RunCli
from tests.support.consul.local_manager import LocalManager
from tests.support.samples.cluster import CLUSTER, SECRETS


@pytest.fixture(scope="module")
def consul(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealConsul]:
    server = RealConsul(consul_binary(tmp_path_factory.mktemp("program")), tmp_path_factory.mktemp("consul"))
    yield server
    server.stop()


@pytest.fixture
def m1(consul: RealConsul, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalManager]:
    """A manager of a deployed cluster, with a connection that the running command has open."""
    consul.call("DELETE", f"/v1/kv/{keys.AUDIT}?recurse")
    cluster = replace(CLUSTER, source=tmp_path / "hosts.yml", state=tmp_path / "state")
    StateDirectory(cluster.state).ensure_cluster_id()
    Vault(cluster.state).save(replace(SECRETS, management="master"))
    host = LocalManager(cluster, consul.port)
    monkeypatch.setattr(fleet, "active_fleets", [[host]])
    monkeypatch.setattr(fleet, "adopt_connection", None)
    monkeypatch.setattr(audit_hooks._CurrentCommand, "recorder", audit_recorder.AuditRecorder())
    monkeypatch.setattr(audit_recorder, "_BEGIN_TIMEOUT", 60.0)
    monkeypatch.setattr(audit_recorder, "_END_TIMEOUT", 60.0)
    before = set(threading.enumerate())
    yield host
    join_writers(before)


def join_writers(before: set[threading.Thread]) -> None:
    """Wait for leftover writer threads. They normally end with the process, but here they would affect the next command."""
    for writer in set(threading.enumerate()) - before:
        writer.join(30)


def stored_records(host: LocalManager) -> list[AuditRecord]:
    return audit_store.read_records([cast(Remote, host)])


def run(host: LocalManager, body: Any, monkeypatch: pytest.MonkeyPatch, *argv: str) -> int:
    """Run a command that asks for confirmation and then calls `body`. Return its exit code."""
    monkeypatch.setattr("sys.argv", ["inv", *argv])

    @command()
    def change(c: Context) -> None:
        """Make a change."""
        audit_hooks.set_audited_cluster(host.cluster)
        confirm("Change w1?", yes=True)
        body()

    try:
        change(Context())
    except Exit as error:
        return int(error.code)
    return 0


def test_change_is_recorded_before_it_starts(m1: LocalManager, monkeypatch: pytest.MonkeyPatch) -> None:
    """A killed command must show as unfinished. Secrets in the arguments are redacted, also in the host's journal."""
    during = list[AuditRecord]()
    assert (
        run(m1, lambda: during.extend(stored_records(m1)), monkeypatch, "host.x", "token-of-agent/w1", "--password=abcd")
        == 0
    )
    [started], [finished] = during, stored_records(m1)
    assert (started.ended, started.prompt, started.id) == (None, "Change w1?", finished.id)
    assert finished.outcome == "done"
    assert finished.command == "host.x '<tokens.agent/w1.secret>' '--password=<hidden>'"
    assert "unfinished (still running, or killed)" in format_record(started)[0]
    assert len(m1.journal) == 2
    assert not any("token-of" in line or "abcd" in line for line in m1.journal)


@pytest.mark.parametrize(
    ("error", "code", "outcome", "reason"),
    [
        (RefusedError(Refusal.HOST_HAS_VOLUMES, "w1 has data"), 1, "failed", "w1 has data"),
        (Exit(code=3), 3, "exit code 3", ""),
        (KeyboardInterrupt(), 130, "interrupted", ""),
    ],
)
def test_outcome_and_reason_are_recorded(
    m1: LocalManager, monkeypatch: pytest.MonkeyPatch, error: BaseException, code: int, outcome: str, reason: str
) -> None:
    def body() -> None:
        raise error

    assert run(m1, body, monkeypatch, "x") == code
    assert [(r.outcome, r.error) for r in stored_records(m1)] == [(outcome, reason)]


def test_outcome_is_written_over_the_commands_own_connection(m1: LocalManager, monkeypatch: pytest.MonkeyPatch) -> None:
    """The command's fleet is already closed at that point."""

    def body() -> None:
        fleet.active_fleets.clear()
        assert fleet.adopt_connection is not None
        assert fleet.adopt_connection(cast(Remote, m1))

    assert run(m1, body, monkeypatch, "x") == 0
    assert (stored_records(m1)[0].outcome, m1.closed) == ("done", 1)


def test_unreachable_or_slow_consul_does_not_block_the_command(
    m1: LocalManager, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The operator sees a note, and the next change uploads the pending record."""

    def body() -> None:
        assert fleet.adopt_connection is not None
        fleet.adopt_connection(cast(Remote, m1))

    m1.down = True
    assert run(m1, body, monkeypatch, "first") == 0
    assert "note: not in the audit log yet (m1: connection refused on port 8500)" in capsys.readouterr().err
    assert [r.outcome for r in PendingRecords(m1.cluster.state).all()] == ["done"]
    assert len(m1.journal) == 2, "the host's journal still records the start and the end"
    m1.down = False
    m1.responsive.clear()
    monkeypatch.setattr(audit_recorder, "_BEGIN_TIMEOUT", 0.05)
    monkeypatch.setattr(audit_recorder, "_END_TIMEOUT", 0.05)
    before = set(threading.enumerate())
    assert run(m1, body, monkeypatch, "slow") == 0
    assert set(threading.enumerate()) - before, "the command returned while its request was still blocked"
    m1.responsive.set()
    join_writers(before)
    monkeypatch.setattr(audit_recorder, "_END_TIMEOUT", 60.0)
    monkeypatch.setattr(audit_hooks._CurrentCommand, "recorder", audit_recorder.AuditRecorder())
    assert run(m1, body, monkeypatch, "third") == 0
    assert [r.command for r in stored_records(m1)] == ["first", "slow", "third"]


def test_late_start_record_does_not_overwrite_the_outcome(m1: LocalManager) -> None:
    """Concurrent commands of one operator upload each other's pending records."""
    started = AuditRecord("1700000000-aa", 1.7e9, "ann@pc", "x")
    remotes = [cast(Remote, m1)]
    assert audit_store.write_records(remotes, [replace(started, ended=1.7e9 + 5, outcome="done")]) == ""
    assert audit_store.write_records(remotes, [started]) == ""
    assert stored_records(m1)[0].outcome == "done"


def test_oldest_records_are_pruned(m1: LocalManager, consul: RealConsul) -> None:
    ids = [f"{1700000000 + n}-aa" for n in range(MAX_RECORDS + 3)]
    assert keys_to_prune(ids) == ids[:3]
    assert keys_to_prune(ids[:MAX_RECORDS]) == []
    for start in range(0, len(ids), 60):
        writes = [{"KV": {"Verb": "set", "Key": keys.AUDIT + name, "Value": "e30="}} for name in ids[start : start + 60]]
        assert consul.call("PUT", "/v1/txn", writes)[0] == 200
    newest = next(f"17{n}" for n in range(99) if sum(f"17{n}".encode()) % 16 == 0)
    audit_store.prune_records(cast(Remote, m1), AuditRecord(newest, 0, "", ""))
    assert len(consul.call("GET", f"/v1/kv/{keys.AUDIT}?keys")[2]) == MAX_RECORDS
    assert stored_records(m1) == [], "invalid records are skipped"


def test_records_are_filtered_formatted_and_parsed() -> None:
    """The host filter matches whole words, so w1 does not match w10."""
    records = [
        AuditRecord(str(at), at, "ann@pc", f"host.drain {name}", ended=at + 2.04, outcome="done")
        for at, name in ((3, "w1"), (1, "w10"), (2, "w1"))
    ]
    assert [r.at for r in filter_records(records, 0, "")] == [1, 2, 3]
    assert [r.at for r in filter_records(records, 0, "w1")] == [2, 3]
    assert [r.at for r in filter_records(records, 3, "w1")] == [3]
    assert format_record(records[0])[0].endswith("ann@pc  host.drain w1: done in 2 s")
    assert parse_record(b"[]") is None
    assert parse_record(records[0].to_json()) == records[0]


def test_operator_is_identified_from_the_ci_environment() -> None:
    github = {
        "GITHUB_ACTIONS": "true",
        "GITHUB_ACTOR": "ann",
        "GITHUB_SERVER_URL": "https://github.com",
        "GITHUB_REPOSITORY": "a/b",
        "GITHUB_RUN_ID": "7",
    }
    assert identify_operator(github, "runner", "x") == ("ann@github", "https://github.com/a/b/actions/runs/7")
    assert identify_operator({"GITLAB_CI": "1", "GITLAB_USER_LOGIN": "bo"}, "root", "x") == ("bo@gitlab", "")
    assert identify_operator({}, "ann", "pc") == ("ann@pc", "")


def test_invalid_since_option_is_rejected(run_cli: RunCli) -> None:
    code, _, stderr = run_cli("audit", "--since", "7x")
    assert (code, "must be a duration, such as 10m or 2h, or a time" in stderr) == (1, True)


def test_a_command_on_a_worker_is_recorded_through_a_manager(m1: LocalManager, monkeypatch: pytest.MonkeyPatch) -> None:
    """Writing a record needs the management token, which a worker must not receive."""
    worker = LocalManager(m1.cluster, 1)
    worker.host = m1.cluster.host("w1")
    monkeypatch.setattr(fleet, "active_fleets", [[worker]])
    monkeypatch.setattr("fabfile.session.console.audit_recorder.Remote", lambda _cluster, _host: m1)
    assert run(m1, lambda: None, monkeypatch, "host.exec") == 0
    assert [record.command for record in stored_records(m1)] == ["host.exec"]
    assert m1.closed
