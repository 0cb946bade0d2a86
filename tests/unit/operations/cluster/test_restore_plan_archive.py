"""Test the archive that a restore sends to Consul (locks, tokens, indices) and the summary shown beforehand."""

from __future__ import annotations

import json
from collections.abc import Mapping

from fabfile.operations.cluster.restore_plan import build_restore_archive, describe_restore_changes, snapshot_time
from fabfile.session.consul_client.snapshot_format import (
    INDEX,
    KEY,
    POLICY,
    SESSION,
    TOKEN,
    Snapshot,
    SnapshotRecord,
    parse_snapshot,
)
from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.spec import Replicas
from tests.support.messages import make_spec


def key(name: str, value: bytes, index: int = 5, session: bytes = b"") -> SnapshotRecord:
    return SnapshotRecord.from_value(
        KEY, {"Key": name.encode(), "Value": value, "Session": session, "ModifyIndex": index, "LockIndex": 1}
    )


def session(session_id: bytes, name: bytes) -> SnapshotRecord:
    return SnapshotRecord.from_value(SESSION, {"ID": session_id, "Name": name})


def token(accessor: str, description: str = "mine", policy: bytes = b"p") -> SnapshotRecord:
    value = {"AccessorID": accessor.encode(), "Description": description.encode(), "Policies": [{"ID": policy}], "Name": b""}
    return SnapshotRecord(TOKEN, value, bytes([TOKEN, 0x80]) + b"")


def snapshot(index: int, *records: SnapshotRecord) -> Snapshot:
    return Snapshot({"ID": "x"}, index, records)


def test_changed_keys_get_the_current_index() -> None:
    """Readers and blocking queries must notice the change. Unchanged keys keep their index."""
    desired = key(keys.DESIRED_SERVICES, b"{}")
    current = snapshot(
        90, desired, key("a", b"1"), key("b", b"1"), SnapshotRecord.from_value(INDEX, {"Key": b"kvs", "Value": 80})
    )
    merged = parse_snapshot(
        build_restore_archive(current, snapshot(50, desired, key("a", b"1"), key("b", b"2"), key("c", b"3")), {})
    )
    indices = {k: r.value["ModifyIndex"] for k, r in merged.keys.items()}
    assert indices == {"a": 5, "b": 90, "c": 90, keys.EPOCH: 90, keys.DESIRED_SERVICES: 5}
    assert merged.records_of_kind(INDEX)[0].value["Value"] == 90
    assert merged.index == 90


def test_new_managers_continue_from_the_snapshots_index() -> None:
    """Their indices restart at 1, so their events must be shifted to sort after those of the snapshot."""
    desired, first, last = key(keys.DESIRED_SERVICES, b"{}"), keys.EVENTS + "1-1", keys.EVENTS + "102-1"
    current = Snapshot(
        {"Index": 61}, 60, (SnapshotRecord.from_value(KEY, {**key(last, b"{}", 52).value, "CreateIndex": 52}),)
    )
    merged = parse_snapshot(build_restore_archive(current, snapshot(900, desired, key(first, b"{}", 77)), {}))
    indices = {k: r.value["ModifyIndex"] for k, r in merged.keys.items()}
    assert indices == {first: 77, last: 952, keys.DESIRED_SERVICES: 960, keys.EPOCH: 960}
    assert (merged.index, merged.meta["Index"]) == (960, 961)


def test_running_cluster_does_not_get_pruned_events_back() -> None:
    """With the current index, they would appear to be the newest events."""
    desired = key(keys.DESIRED_SERVICES, b"{}")
    merged = parse_snapshot(
        build_restore_archive(snapshot(90, desired), snapshot(50, desired, key(keys.EVENTS + "1-1", b"{}")), {})
    )
    assert merged.keys.keys() == {keys.DESIRED_SERVICES, keys.EPOCH}


def test_only_locks_of_current_sessions_survive() -> None:
    """Users' locks are retained. Sessions from the snapshot and the primary's session are dropped."""
    sessions = session(b"s1", b"a program"), session(b"s2", b"nexus-orchestrator of m1")
    lock = key(keys.PRIMARY_LOCK, b"{}", session=b"s2")
    current = snapshot(90, *sessions, lock, key("a", b"1", session=b"s1"), key("new", b"1", session=b"s1"))
    old = snapshot(50, session(b"s0", b"a program"), key("a", b"0", session=b"s0"), key("b", b"0", session=b"s0"))
    merged = parse_snapshot(build_restore_archive(current, old, {}))
    assert [r.value["ID"] for r in merged.records_of_kind(SESSION)] == [b"s1"]
    assert [merged.keys[k].value.get("Session") for k in ("a", "b", "new")] == [b"s1", None, b"s1"]
    assert merged.keys["a"].value["Value"] == b"1"
    assert describe_restore_changes(current, old) == [("restore", "1 of your own keys: b")]


def test_revoked_managed_and_management_tokens_are_not_restored() -> None:
    """They were replaced deliberately. Users' own tokens are restored."""
    existing = token("here")
    management = token("management", policy=b"00000000-0000-0000-0000-000000000001")
    old = snapshot(50, token("lost"), token("managed", "Nexus Ops: worker/w1"), management, token("here"))
    assert describe_restore_changes(snapshot(90, existing), old) == [("restore", "1 of your own ACL tokens")]


def test_policies_are_also_matched_by_name() -> None:
    """New managers recreate policies under new IDs, and two policies must not share a name."""
    managed = SnapshotRecord.from_value(POLICY, {"ID": b"1", "Name": b"nexus-agent-w1", "Description": b""})
    custom, recreated = (
        SnapshotRecord.from_value(POLICY, {"ID": i, "Name": b"mine", "Description": b""}) for i in (b"2", b"3")
    )
    assert (
        len(parse_snapshot(build_restore_archive(snapshot(90), snapshot(50, managed, custom), {})).records_of_kind(POLICY))
        == 1
    )
    assert [
        r.value["ID"]
        for r in parse_snapshot(build_restore_archive(snapshot(90, recreated), snapshot(50, custom), {})).records_of_kind(
            POLICY
        )
    ] == [b"3"]


def test_restore_changes_list_services_and_user_keys() -> None:

    def snapshot_with(services: Mapping[str, str], *records: SnapshotRecord) -> Snapshot:
        specs = {name: to_data(make_spec(name, revision=revision)) for name, revision in services.items()}
        return snapshot(9, key(keys.DESIRED_SERVICES, json.dumps({"services": specs}).encode()), *records)

    current = snapshot_with({"web": "r2", "new": "r1"}, key("a", b"2"), *(key(f"k{n}", b"") for n in range(5)))
    assert describe_restore_changes(current, snapshot_with({"web": "r1", "lost": "r1"}, key("a", b"1"), key("b", b"1"))) == [
        ("restore", "service lost"),
        ("remove", "service new"),
        ("revert", "service web"),
        ("restore", "1 of your own keys: b"),
        ("remove", "5 of your own keys: k0, k1, k2, …"),
        ("revert", "1 of your own keys: a"),
    ]
    assert describe_restore_changes(current, current) == []


def test_restore_changes_list_a_service_whose_replicas_change() -> None:
    """Scaling does not change the revision."""
    documents = ({"services": {"web": to_data(make_spec("web", replicas=Replicas(min=n, max=n)))}} for n in (3, 0))
    current, old = (snapshot(9, key(keys.DESIRED_SERVICES, json.dumps(document).encode())) for document in documents)
    assert describe_restore_changes(current, old) == [("revert", "service web")]


def test_invalid_report_time_cannot_block_a_restore() -> None:
    times = (b"100", b"1e300", b"Infinity", b"9" * 400)
    reports = [key(keys.REPORTS.of(f"w{n}"), b'{"at": %b}' % at) for n, at in enumerate(times)]
    assert snapshot_time(snapshot(9, *reports).values) == 100
