"""`host.promote` when another manager wins the election, or the primary declines."""

from __future__ import annotations

from unittest.mock import MagicMock, Mock

import pytest

from fabfile.common.errors import RefusedError
from fabfile.health import primary
from fabfile.health.services import ServicesHealth
from fabfile.session.ssh.consul_http import HttpResponse
from nexus_agents.protocol.view import KvEntry, KvView
from tests.support.sessions import session_of


def promote(monkeypatch: pytest.MonkeyPatch, *terms: tuple[str, int]) -> int:
    """Promote m3 and return its epoch. `terms` has the primary and the epoch before and after each request."""
    healths = [ServicesHealth(primary=host, epoch=epoch) for host, epoch in terms]
    monkeypatch.setattr(primary, "_consul_with_leader", Mock())
    store = Mock(get=KvEntry, watch_prefix=lambda _: [KvView()])
    monkeypatch.setattr(primary, "KvStore", lambda _: store)
    monkeypatch.setattr(primary, "fetch_services_health", Mock(side_effect=healths))
    return primary.promote_manager(MagicMock(store=store), "m3")[0]


def test_request_is_repeated_after_a_lost_election(monkeypatch: pytest.MonkeyPatch) -> None:
    assert promote(monkeypatch, ("m1", 1), ("m2", 2), ("m2", 2), ("m3", 3)) == 3


@pytest.mark.parametrize("terms", [[("m1", 1), ("m1", 1)], [("m1", 1), ("m2", 2), ("m2", 2), ("m1", 3)]])
def test_decline_or_second_loss_is_final(monkeypatch: pytest.MonkeyPatch, terms: list[tuple[str, int]]) -> None:
    with pytest.raises(RefusedError):
        promote(monkeypatch, *terms)


def test_events_come_from_another_manager_if_a_returned_one_fails() -> None:
    def manager(status: int, body: bytes) -> Mock:
        def respond(_: str, target: str, *__: object) -> HttpResponse:
            answer = (200, b'"10.0.0.2:8300"') if "leader" in target else (status, body)
            return HttpResponse(answer[0], {"X-Consul-Index": "1"}, answer[1])

        return Mock(token=None, is_disconnected=False, http=Mock(request=respond))

    session = session_of([manager(500, b"rpc error making call: EOF"), manager(404, b"")])
    assert list(primary.fetch_events(session, forever=False)) == []
