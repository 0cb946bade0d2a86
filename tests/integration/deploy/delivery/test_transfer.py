"""Tests for a delivery to hosts whose answers are scripted.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from fabfile.common.errors import MultipleErrors, NexusError
from fabfile.deploy.delivery import transfer
from fabfile.deploy.delivery.plan import Reason, unavailable_warnings
from nexus_agents.protocol.delivery import Cause, DeliveryReport, Missing
from nexus_agents.protocol.peers import FetchError
from tests.support.messages import make_spec
from tests.unit.deploy.delivery import test_transfer as unit_tests
from tests.unit.deploy.delivery.test_transfer import ScriptedSession, built

session = unit_tests.session


@pytest.mark.parametrize(
    ("faults", "uploads"),
    [
        ({}, ["w1"]),
        ({"w3": FetchError.CORRUPT}, ["w1", "w3"]),
        ({"w2": FetchError.UNREACHABLE}, ["w1", "w2"]),
        ({"w2": "broken"}, ["w1", "w2"]),
        ({"w1": "broken"}, ["w1", "w2", "w3"]),
        ({"w1": "dies"}, ["w1", "w1", "w2", "w3"]),
    ],
)
def test_only_a_host_that_cannot_fetch_gets_another_upload(
    session: ScriptedSession, faults: dict[str, str], uploads: list[str]
) -> None:
    session.deliver(faults)
    assert (session.uploads, all(host.has_images for host in session.values())) == (uploads, True)


@pytest.mark.parametrize("sizes", [(2 << 20,) * 3, (500 << 20, 1000, 1000)])
def test_small_change_is_uploaded_to_each_host(session: ScriptedSession, sizes: tuple[int, int, int]) -> None:
    session.sizes = sizes
    session.deliver({})
    assert session.uploads == ["w1", "w2", "w3"]


@pytest.mark.parametrize("host", ["w1", "w3"])
def test_full_disk_stops_a_new_version(session: ScriptedSession, host: str) -> None:
    with pytest.raises(MultipleErrors, match=f"{host}: not enough disk space"):
        session.deliver({host: FetchError.DISK_FULL})
    assert session.uploads == ["w1"]


def test_full_disk_only_warns_for_a_published_version(session: ScriptedSession, capsys: pytest.CaptureFixture[str]) -> None:
    session.deliver({"w1": FetchError.DISK_FULL}, is_required=False)
    assert (session.uploads, session["w3"].has_images) == (["w1", "w2"], True)
    assert "warning: w1 cannot get" in capsys.readouterr().err


def test_error_explains_how_to_continue_without_a_lost_host(session: ScriptedSession) -> None:
    session["w1"].is_disconnected = True
    with pytest.raises(MultipleErrors) as caught:
        session.deliver({"w3": FetchError.DISK_FULL})
    assert ["service.deploy" in error.hint for error in caught.value.errors] == [True, False]


def test_lost_host_is_not_tried_again(session: ScriptedSession) -> None:
    session["w1"].is_disconnected = True
    session.deliver({}, is_required=False)
    assert session.uploads == ["w2"]


def test_new_worker_without_docker_gets_every_version_with_the_current_one_last(session: ScriptedSession) -> None:
    old, new = built("1"), built("2", release_image="nexus.invalid/migrate:2")
    session["w2"].has_images = True
    plan = session.plan(new, old, built("3", unverified=True), new, docker="none")
    assert [item.artifact.build for item in plan.transfers] == [old.image, new.image, new.release_image]
    assert not session.plan(old, make_spec(), docker="none").has_work


def test_applications_without_a_build_or_an_origin_are_named(session: ScriptedSession) -> None:
    specs = built("1", app="shop"), built("2", app="shop"), make_spec("cache", image="redis")
    for plan, reasons in (
        (session.plan(*specs, machine="aarch64"), {(Reason.ARCHITECTURE, True)}),
        (session.plan(*specs), {(Reason.NO_ORIGIN, False), (Reason.NO_ORIGIN, True)}),
    ):
        assert (plan.has_work, {(entry.reason, entry.need.is_current) for entry in plan.unavailable}) == (False, reasons)
        assert list(unavailable_warnings(plan.unavailable))[-1].endswith(": shop")


@pytest.mark.parametrize(("is_up", "arrives"), [(True, True), (True, False), (False, False)])
def test_second_copy_is_required_of_a_host_that_is_up(
    session: ScriptedSession, monkeypatch: pytest.MonkeyPatch, is_up: bool, arrives: bool
) -> None:
    need = session.plan(built("1")).unavailable[0].need
    failed = DeliveryReport(missing={need.artifact.id: Missing(cause=Cause.DISK_FULL)})
    reports = [DeliveryReport(), DeliveryReport(present=(need.artifact.id,)) if arrives else failed]
    cluster = Mock(store=Mock(read=lambda *_: reports.pop(0)), query=lambda _: {need.host: False} if is_up else {})
    monkeypatch.setattr(transfer, "_RETRY_PERIOD", -1)
    with pytest.raises(NexusError, match="fewer than two hosts") if is_up and not arrives else nullcontext():
        transfer.wait_for_second_copies(cluster, [need])
    assert len(reports) == (0 if is_up else 2)
