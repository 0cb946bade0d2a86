"""Test the Consul client, and how it turns failed requests into errors with a host, a path and a hint.

These cases need the real clock. The others are in tests/unit.
"""

from __future__ import annotations

from typing import Any

from fabfile.session.consul_client.kv import KvStore
from tests.unit.session.consul_client.test_api import fake_remote


def test_kv_read_outlasts_the_loss_of_the_leader() -> None:
    server: Any = fake_remote("m2", 200, b"")
    responses = iter([(500, b"rpc error getting client: connection refused"), (200, b'{"Results": []}')])
    server.http.request = lambda *_: fake_remote("m2", *next(responses)).http.request("", "", None, {})
    assert list(KvStore([server]).get_prefixes(["x"])) == []
