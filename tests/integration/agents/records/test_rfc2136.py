"""Tests for ownership, fencing and dynamic updates, against a real Knot DNS."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from nexus_agents.protocol.dns import RESYNC_INTERVAL, DomainStatus, RecordState, ownership_name
from nexus_agents.records.publisher import BATCH_SIZE, Targets, ZonePublisher
from nexus_agents.records.rfc2136 import Rfc2136Client
from tests.support.knot import Knot

from .conftest import APP, FOREIGN, ONE, TWO, V6

pytestmark = pytest.mark.linux


def publisher(
    knot: Knot,
    epoch: int = 1,
    is_primary: Callable[[], bool] = lambda: True,
    clock: Callable[[], float] = float,
    **changes: Any,
) -> ZonePublisher:
    settings = replace(knot.settings, **changes)
    return ZonePublisher(settings, partial(Rfc2136Client, settings), epoch=epoch, is_primary=is_primary, clock=clock)


def publish(knot: Knot, domain: str, *addresses: str, **options: Any) -> DomainStatus:
    targets = Targets(records={domain: addresses}, deletable=frozenset({ONE, TWO, V6, FOREIGN}))
    return publisher(knot, **options).publish(targets)[domain]


@pytest.mark.parametrize("domain", [APP, "shop.test", "*.shop.test", "a.b.eu.shop.test", "other.test"])
def test_records_are_created_changed_and_deleted_without_touching_other_types(knot: Knot, domain: str) -> None:
    knot.set(domain, "TXT", "unrelated")
    assert publish(knot, domain, ONE, TWO, V6) == DomainStatus(state=RecordState.SYNCED, addresses=(ONE, TWO, V6))
    assert (knot.lookup(domain), knot.lookup(domain, "AAAA")) == ([ONE, TWO], [V6])
    assert knot.lookup(ownership_name(domain), "TXT") == ["heritage=nexus-ops,owner=prod,epoch=1"]
    assert publish(knot, domain, TWO, ttl=5).state is RecordState.SYNCED
    assert (knot.lookup(domain), knot.lookup(domain, "AAAA")) == ([TWO], [])
    assert publish(knot, domain).state is RecordState.SYNCED
    assert (knot.lookup(domain), knot.lookup(domain, "TXT")) == ([], ["unrelated"])
    assert "heritage" not in str(knot.lookup(ownership_name(domain), "TXT"))


@pytest.mark.parametrize(("kind", "value"), [("A", FOREIGN), ("AAAA", V6)])
def test_foreign_records_are_replaced_only_with_adopt(knot: Knot, kind: str, value: str) -> None:
    knot.set(APP, kind, value)
    assert publish(knot, APP, ONE) == DomainStatus(state=RecordState.NOT_ADOPTED, addresses=(value,))
    assert publish(knot, APP, adopt=(APP,)).state is RecordState.NOT_ADOPTED  # a removal adopts nothing
    assert knot.lookup(APP, kind) == [value]
    assert publish(knot, APP, ONE, adopt=(APP,)).state is RecordState.SYNCED
    assert (knot.lookup(APP), knot.lookup(APP, "AAAA")) == ([ONE], [])


def test_another_clusters_records_are_never_changed(knot: Knot) -> None:
    publish(knot, APP, FOREIGN, owner="staging")
    expected = DomainStatus(state=RecordState.OTHER_OWNER, addresses=(FOREIGN,), detail="staging/1")
    assert publish(knot, APP, ONE, epoch=9, adopt=(APP,)) == publish(knot, APP) == expected


@pytest.mark.parametrize("owner", ["old", "prod"], ids=["new cluster", "reinstalled hosts"])
def test_records_of_a_predecessor_are_adopted_only_as_reported(knot: Knot, owner: str) -> None:
    publish(knot, APP, FOREIGN, owner=owner, epoch=7)
    reported = publish(knot, APP, ONE, adopt=(APP,)).detail
    assert not publish(knot, APP, ONE, adopt_from=f"{owner}/6").state.is_ok
    assert not publish(knot, APP, adopt_from=reported).state.is_ok  # a removal adopts nothing
    assert publish(knot, APP, ONE, adopt_from=reported).state is RecordState.SYNCED
    assert knot.lookup(ownership_name(APP), "TXT") == ["heritage=nexus-ops,owner=prod,epoch=1"]


@pytest.mark.parametrize("target", ["cdn.invalid", "missing.shop.test"])
def test_cname_is_never_replaced(knot: Knot, target: str) -> None:
    knot.set(APP, "CNAME", f"{target}.")
    assert publish(knot, APP, ONE, adopt=(APP,)) == DomainStatus(state=RecordState.CNAME, detail=target)


@pytest.mark.parametrize(("kind", "value"), [("A", FOREIGN), ("CNAME", "cdn.invalid."), ("TXT", "unrelated")])
def test_answers_from_a_wildcard_are_not_the_domains_records(knot: Knot, kind: str, value: str) -> None:
    knot.set("*.shop.test", kind, value)
    assert publish(knot, APP, ONE).state is RecordState.SYNCED
    assert publish(knot, APP).state is RecordState.SYNCED
    assert knot.lookup(APP, kind) == [value]


def test_new_primary_fences_the_old_one_even_without_a_change(knot: Knot) -> None:
    publish(knot, APP, ONE, epoch=9)
    publish(knot, APP, ONE, epoch=10)
    assert publish(knot, APP, TWO, epoch=9) == DomainStatus(state=RecordState.FENCED, addresses=(ONE,), detail="prod/10")


@pytest.mark.parametrize("existing", [(), (ONE,)])
def test_server_rejects_a_primary_that_stalled_just_before_its_write(knot: Knot, existing: tuple[str, ...]) -> None:
    publish(knot, APP, *existing)
    stalled = publish(knot, APP, TWO, is_primary=lambda: publish(knot, APP, ONE, epoch=2).state.is_ok)
    assert stalled.state is RecordState.FAILED
    assert knot.lookup(APP) == [ONE]


@pytest.mark.parametrize(
    "options",
    [
        {"secret": "d3Jvbmc="},
        {"secret": "not base64"},
        {"key_name": "unknown"},
        {"key_algorithm": "hmac-sha512"},
        {"port": 1},
        {"zones": ("test",)},
        {"is_primary": lambda: False},
    ],
)
def test_failure_is_reported_without_the_secret(knot: Knot, options: dict[str, Any]) -> None:
    status = publish(knot, APP, ONE, **options)
    assert status.state is RecordState.FAILED
    assert options.get("secret", knot.settings.secret) not in status.detail
    assert knot.lookup(APP) == []


def test_rejected_key_names_the_setting(knot: Knot) -> None:
    assert "dns.rfc2136.secret" in publish(knot, APP, ONE, secret="d3Jvbmc=").detail
    assert "dns.rfc2136.key" in publish(knot, APP, ONE, key_name="unknown").detail


def test_delegated_name_is_not_written_to_the_parent_zone(knot: Knot) -> None:
    knot.set(APP, "NS", "ns.invalid.")
    before = knot.lookup("shop.test", "SOA")
    assert publish(knot, APP, ONE).state is RecordState.FAILED
    assert knot.lookup("shop.test", "SOA") == before


def test_resync_writes_only_what_was_edited(knot: Knot) -> None:
    at, writes = 0.0, []
    zone = publisher(knot, clock=lambda: at, is_primary=lambda: writes.append(at) is None)
    targets = Targets(records={f"n{n}.shop.test": (ONE,) for n in range(BATCH_SIZE + 1)})
    assert zone.publish(targets).keys() == targets.records.keys()
    knot.set("n0.shop.test", "A", FOREIGN)
    assert zone.publish(targets) == {}
    at = RESYNC_INTERVAL
    assert {status.state for status in zone.publish(targets).values()} == {RecordState.SYNCED}
    assert (knot.lookup("n0.shop.test"), writes.count(at)) == ([ONE], 1)


def test_retries_back_off_but_a_change_does_not_wait(knot: Knot) -> None:
    at, attempts = 0, []
    zone = publisher(knot, clock=lambda: at, port=1)
    for at in range(100):
        if zone.publish(Targets(records={APP: (ONE,)})):
            attempts.append(at)
    assert attempts == [0, 1, 3, 7, 15, 31, 61, 91]
    assert zone.publish(Targets(records={APP: (TWO,)}))
