"""Malformed KV values and host responses must yield a default or a HostError, never a traceback."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from fabfile.common.errors import HostError, parsing_host_data
from fabfile.health.commands import _print_event
from fabfile.health.history import ELECTED, parse_actions
from fabfile.health.services_parser import parse_services_health
from nexus_agents.protocol import keys
from nexus_agents.protocol.view import KvEntry
from tests.support.consul.kv_entries import entry
from tests.support.kv_views import kv_view, logged_event
from tests.support.primary_history import check_history

JSON: st.SearchStrategy[Any] = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5) | st.just(10**400),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(
                [
                    "epoch",
                    "name",
                    "services",
                    "web",
                    "replicas",
                    "all",
                    "min",
                    "cpu",
                    "state",
                    "revision",
                    "note",
                    "host",
                    "m1",
                ]
            ),
            inner,
            max_size=4,
        )
    ),
    max_leaves=12,
)
KEYS = (
    keys.DESIRED_SERVICES,
    keys.ASSIGNMENTS.of("m1"),
    keys.ASSIGNMENTS,
    keys.REPORTS.of("m1"),
    keys.REPLICA_COUNTS,
    keys.PRIMARY_LOCK,
    keys.EPOCH,
)
DESIRED = {
    "services": {"web": {"name": "web", "revision": "r", "replicas": {"all": False, "min": 1, "max": 1, "cpu": None}}}
}
VALID = {
    keys.DESIRED_SERVICES: DESIRED,
    keys.ASSIGNMENTS.of("m1"): {"epoch": 1, "services": {"web": {}}},
    keys.REPORTS.of("m1"): {"services": {"web": {"state": "running", "passing": True, "revision": "r"}}},
}
CHECKS = [
    {"Node": "m1", "ServiceID": "", "CheckID": "serfHealth", "Status": "passing"},
    {"Node": "m1", "ServiceID": "nexus-svc-web", "CheckID": "c", "Status": "passing"},
]


def entries(values: dict[str, Any], session: bool = True) -> list[KvEntry]:
    return [entry(key, value, "s" if session else "") for key, value in values.items()]


RAW_VALUES = JSON.map(lambda value: json.dumps(value).encode()) | st.binary(max_size=20)


@given(st.dictionaries(st.sampled_from(KEYS), RAW_VALUES, max_size=4))
@example({keys.REPORTS.of("m1"): b"[" * 200_000})
@example({keys.EPOCH: b"9" * 5000})
def test_services_health_tolerates_corrupt_values(corrupt: dict[str, bytes]) -> None:
    valid = {key: json.dumps(value).encode() for key, value in VALID.items()}
    health = parse_services_health(kv_view(entries({**valid, **corrupt})), CHECKS)
    assert json.dumps([service.json() for service in health.services])
    assert f"{health.epoch}"
    assert health.primary is None or isinstance(health.primary, str)
    assert all(isinstance(service.is_converged, bool) for service in health.services)


def test_corrupt_report_does_not_hide_other_reports() -> None:
    valid = {key: json.dumps(value).encode() for key, value in VALID.items()}
    health = parse_services_health(kv_view(entries({**valid, keys.REPORTS.of("w9"): b"{"})), CHECKS)
    assert [(s.name, s.passing, s.is_converged) for s in health.services] == [("web", 1, True)]


EVENT = {"at": 1.5, "epoch": 3, "host": "m1", "session": "s", "kind": ELECTED, "text": "elected"}


FIELDS = st.dictionaries(st.sampled_from(sorted(EVENT)), JSON)


@given(JSON | FIELDS | FIELDS.map(lambda changed: {**EVENT, **changed}))
def test_corrupt_event_can_be_printed(value: Any) -> None:
    event = logged_event(7, json.dumps(value))
    assert event.order == 7
    _print_event(event, False)
    _print_event(event, True)
    assert logged_event(7, json.dumps(EVENT)).json() == {**EVENT, "order": 7}


@pytest.mark.parametrize("text", [None, "", b"{", "[1]", "[" * 200_000, b"\xff"])
def test_corrupt_event_fails_history_check(text: str | bytes | None) -> None:
    valid = logged_event(1, json.dumps(EVENT))
    assert check_history(parse_actions([valid])) == ()
    assert check_history(parse_actions([valid, logged_event(2, text)]))


@given(JSON)
def test_unexpected_response_shape_raises_one_line_host_error(value: Any) -> None:
    with pytest.raises(HostError) as raised, parsing_host_data("m1", "Consul's state"):
        value["Servers"][0]["Node"]["Address"].items()
    assert raised.value.message.startswith("m1: Consul's state cannot be read (")
    assert len(raised.value.message.splitlines()) == 1
