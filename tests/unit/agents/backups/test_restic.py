"""Test the interpretation of restic's output. test_capture.py runs the program."""

from __future__ import annotations

from typing import Any

import pytest

from nexus_agents.backups.restic import PENDING_HOST, classify, parse_snapshot
from nexus_agents.protocol.backups import FailureReason, SnapshotKind

ENTRY = {"id": "a", "time": "1970-01-02T01:30:00.5+01:30", "hostname": "w1", "summary": {"total_bytes_processed": 5}}


@pytest.mark.parametrize(
    ("fields", "kind"),
    [
        ({"tags": ["kind=dump"]}, SnapshotKind.DUMP),
        ({"tags": ["kind=dump"], "summary": None}, None),
        ({"tags": ["kind=files"], "summary": None}, SnapshotKind.FILES),
        ({"tags": ["kind=files"], "hostname": PENDING_HOST}, None),
        ({"tags": ["kind=other"]}, None),
        ({}, None),
    ],
)
def test_only_a_confirmed_snapshot_has_a_kind(fields: dict[str, Any], kind: SnapshotKind | None) -> None:
    snapshot = parse_snapshot({**ENTRY, **fields})
    assert snapshot
    assert (snapshot.kind, snapshot.at) == (kind, 86400.5)


@pytest.mark.parametrize(
    ("code", "errors", "reason"),
    [
        (12, ["Fatal: wrong password or no key found"], FailureReason.WRONG_KEY),
        (
            1,
            ["Stat(<config/>) returned error, retrying after 1.3s: Stat: The specified bucket does not exist"],
            FailureReason.NO_BUCKET,
        ),
        (1, ["Fatal: Stat: User: arn:aws:iam::1:user/b is not authorized to perform: s3:ListBucket"], FailureReason.DENIED),
        (2, ["github.com/restic/restic/internal/dump.sendTrees({0x1143910})", "\tx.go:55"], FailureReason.DAMAGED),
        (-9, [], FailureReason.INTERRUPTED),
        (1, ["Fatal: unable to open config file: unexpected HTTP response (401): 401 Unauthorized"], FailureReason.DENIED),
        (1, ["Fatal: write /var/cache/nexus-restic/restic-temp-pack-1: no space left on device"], FailureReason.OTHER),
        (1, ["subprocess sh: access denied", "Fatal: command failed: exit status 1"], FailureReason.DUMP_FAILED),
    ],
)
def test_classify(code: int, errors: list[str], reason: FailureReason) -> None:
    assert classify(code, errors).reason is reason


@pytest.mark.parametrize(("error", "cause"), [("connect: connection refused", "connection refused"), ("i/o timeout",) * 2])
def test_failed_connection_is_reported_without_the_request(error: str, cause: str) -> None:
    failure = classify(1, [f'Fatal: Head "http://a:***@198.19.2.1:871/a/config": dial tcp 198.19.2.1:871: {error}']).failure
    assert (failure.reason, failure.detail) == (FailureReason.UNREACHABLE, f"cannot connect to 198.19.2.1:871: {cause}")
