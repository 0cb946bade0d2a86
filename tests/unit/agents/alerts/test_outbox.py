"""Tests of outbox retries and of choosing the host that sends a message or evaluates alerts."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from nexus_agents.alerts import no_leader, outbox
from nexus_agents.alerts.evaluator import EvaluatorElection
from nexus_agents.protocol.alerts import Notification, NotificationState
from nexus_agents.protocol.codec import to_data, try_from_data
from tests.support.messages import make_notification

ORDER = ["m1", "m2", "w1"]
NEW = outbox.new_message(make_notification(), ["slack", "email"], "m2", 100.0)


def eligible_senders(message: Notification, unchanged_for: float) -> list[str]:
    return [host for host in ORDER if outbox.is_my_turn(message, host, ORDER, unchanged_for)]


def test_next_host_takes_over_after_a_timeout_or_failure() -> None:
    assert eligible_senders(NEW, 0) == ["m2"]
    assert "m1" in eligible_senders(NEW, 20)
    claimed = outbox.claim(NEW, "m1", ORDER)
    assert (claimed.current_sender, claimed.failed) == ("m1", {"m2": {"": "is unreachable"}})
    partly_sent = outbox.record_attempt(claimed, "m1", {"slack": "404", "email": ""}, 120.0)
    assert (partly_sent.pending_channels, partly_sent.sent, partly_sent.done_at) == (("slack",), {"email": "m1"}, None)
    assert eligible_senders(partly_sent, 0) == ["w1"]
    all_failed = outbox.record_attempt(outbox.claim(partly_sent, "w1", ORDER), "w1", {"slack": "404"}, 130.0)
    assert eligible_senders(all_failed, 299) == []  # the receiver may be down: wait, then start a new round
    assert eligible_senders(all_failed, 300) == ["m2"]
    assert outbox.claim(all_failed, "m2", ORDER).failed == {}
    delivered = outbox.record_attempt(all_failed, "m2", {}, 500.0)
    assert (delivered.done_at, outbox.is_pending(delivered, 501.0)) == (500.0, False)


def test_old_messages_and_test_messages_expire() -> None:
    assert outbox.is_pending(NEW, 100 + 80000)
    assert not outbox.is_pending(NEW, 100 + 90000)
    assert not outbox.is_pending(replace(NEW, state=NotificationState.TEST), 100 + 200)
    delivered = {str(n): replace(NEW, at=float(n), done_at=1.0) for n in range(60)}
    assert outbox.expired_keys(delivered, 100.0) == [str(n) for n in range(9, -1, -1)]


@pytest.mark.parametrize(
    "change",
    [
        {"pending_channels": [[]]},
        {"pending_channels": None},
        {"only_sender": []},
        {"failed": []},
        {"at": "x"},
        {"title": 1},
        {"condition_ids": [[]]},
        {"at": 10**400},
        {"at": float("inf")},
    ],
)
def test_invalid_notification_is_not_decoded(change: Any) -> None:
    assert try_from_data(Notification, to_data(NEW)) == NEW
    assert try_from_data(Notification, {**to_data(NEW), **change}) is None
    assert try_from_data(Notification, None) is None


@pytest.mark.parametrize(
    ("host", "alive", "seconds"),
    [
        ("w1", {"m1": False, "m2": False, "w1": True, "w2": True}, 0),  # no manager is up: the first worker sends
        ("w2", {"m1": False, "m2": False, "w1": True, "w2": True}, no_leader.BACKUP_SENDER_DELAY),
        ("w3", {"m1": False, "m2": False, "w1": True, "w2": True, "w3": True}, None),
        ("m2", {"m1": False, "m2": True, "w1": True}, 0),
        (
            "w1",
            {"m1": False, "m2": False, "w1": True, "w2": False},
            no_leader.ISOLATED_DELAY,
        ),  # partitioned, or the last host
        ("m1", {}, no_leader.ISOLATED_DELAY),  # its local Consul agent is unreachable
        ("w1", {}, None),
    ],
)
def test_no_leader_send_delay_depends_on_the_live_hosts(host: str, alive: dict[str, bool], seconds: float | None) -> None:
    assert no_leader.send_delay(host, ["m1", "m2", "w1", "w2", "w3"], alive) == seconds


def test_another_manager_evaluates_when_the_primary_stops_writing() -> None:
    election = EvaluatorElection("m2", ["m1", "m2"], 0.0)
    assert election.is_elected("m2", 0.0)
    election.observe("m1", 5, 10.0)
    assert not election.is_elected("m1", 25.0)
    assert election.is_elected("m1", 26.0)
    election.observe("m2", 6, 27.0)  # its own write
    assert election.is_elected("m1", 28.0)
    election.observe("m1", 7, 30.0)
    assert not election.is_elected("m1", 31.0)


def test_expired_message_blocks_the_heartbeat_until_another_is_sent() -> None:
    assert [outbox.is_stuck([NEW], at) for at in (110, 400, 90000)] == [False, True, True]
    test = outbox.record_attempt(replace(NEW, state=NotificationState.TEST), "m1", {}, 0.0)
    assert outbox.is_stuck([NEW, replace(test, at=50)], 90000)
    assert not outbox.is_stuck([NEW, replace(test, at=89000)], 90000)
