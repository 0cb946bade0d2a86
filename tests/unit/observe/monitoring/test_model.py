"""Parsing of the alert state, and construction of test notifications."""

from __future__ import annotations

from dataclasses import replace

from fabfile.observe.monitoring.model import build_test_notification, parse_alert_state
from nexus_agents.protocol import keys
from nexus_agents.protocol.alerts import AlertState, Condition, Incident, Notification, Silence
from nexus_agents.protocol.codec import to_data
from tests.support.kv_views import kv_view

DEAD = Condition(id="host_dead:w1", rule="host_dead", text="w1 is dead", host="w1")


def test_build_test_notification_sets_senders() -> None:
    message = build_test_notification("prod", ["slack"], "m1", "", "me", 100.0)
    assert (message.first_sender, message.only_sender, message.pending_channels) == ("m1", None, ("slack",))
    only = build_test_notification("prod", ["slack"], "w1", "w1", "me", 100.0)
    assert (only.first_sender, only.only_sender) == ("w1", "w1")


def test_alert_state_lists_open_alerts_sent_and_active_silences() -> None:
    incident = Incident(condition=DEAD, since=5.0, notified_at=15.0)
    incidents = {DEAD.id: incident, "x": replace(incident, cleared_at=20.0)}
    new = Notification(id="a", title="t", text="t", at=15.0, pending_channels=("slack", "email"), first_sender="m1")
    sent = replace(new, pending_channels=("email",), sent={"slack": "m1"}, failed={"m1": {"email": "no answer"}})
    values = {
        keys.ALERT_STATE: AlertState(evaluator="m1", updated_at=20, incidents=incidents),
        f"{keys.ALERT_OUTBOX}1": sent,
        keys.ALERT_HEARTBEAT: new,
        f"{keys.SILENCES}disk.all": Silence(until=50, rule="disk"),
        f"{keys.SILENCES}all.all": Silence(until=10),
    }
    state = parse_alert_state(kv_view(to_data(values)), now=20)
    assert [(o.text, o.notified_at) for o in state.open] == [("w1 is dead", 15.0)]
    assert [(m.sent, m.pending_channels, m.failed) for m in state.sent] == [
        ({"slack": "m1"}, ("email",), {"m1": "email: no answer"})
    ]
    assert [s.scope for s in state.silences] == ["disk"]


def test_corrupt_alert_state_is_tolerated() -> None:
    for value in (None, [], "x", {"incidents": [1], "pending_channels": 5}):
        assert parse_alert_state(
            kv_view({keys.ALERT_STATE: value, f"{keys.ALERT_OUTBOX}1": value, f"{keys.SILENCES}x": value}), 0
        )
