"""Test the decoding and caching of KV entries."""

from __future__ import annotations

from nexus_agents.protocol import keys
from nexus_agents.protocol.reports import WorkerReport
from tests.support.kv_views import kv_view


def test_only_changed_values_are_decoded_again() -> None:
    values = {keys.REPORTS.of(host): WorkerReport(epoch=1) for host in ("w1", "w2", "w3")}
    first = kv_view(values)
    before = first.all(keys.REPORTS)
    second = kv_view({**values, keys.REPORTS.of("w2"): WorkerReport(epoch=2), keys.REPORTS.of("w3"): "damaged"}, first)
    after = second.all(keys.REPORTS)
    assert after == {"w1": WorkerReport(epoch=1), "w2": WorkerReport(epoch=2)}
    assert after["w1"] is before["w1"]
