"""Tests for planning a delivery, and for the order in which origins are tried. The hosts' answers are scripted."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from itertools import count
from typing import Any, cast
from unittest.mock import Mock

import pytest

from fabfile.common.errors import HostError, MultipleErrors, NexusError
from fabfile.config.model.cluster import Host
from fabfile.config.model.image import LocalImage, WorkerBuild
from fabfile.config.model.service import Published, Service, Services
from fabfile.delivery import planner, transfer
from fabfile.delivery.model import SourceUpload
from fabfile.delivery.plan import DeliveryPlan, Reason, Transfer, unavailable_warnings
from fabfile.delivery.progress import with_upload_progress
from fabfile.delivery.release import Release
from fabfile.deploy.progress_views import ConsoleProgress
from fabfile.ssh.execute import CommandResult
from fabfile.ssh.fleet import Fleet
from nexus_agents.protocol.codec import decode, encode
from nexus_agents.protocol.delivery import Cause, DeliveryReport, Missing
from nexus_agents.protocol.peers import FailedAttempt, FetchError, Fetches, FetchEvent, FetchState
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.protocol.versions import ServiceVersions
from tests.support.messages import make_spec
from tests.support.samples.cluster import CLUSTER, bare_facts

WORKERS = tuple(Host(name, name, ("worker",)) for name in ("w1", "w2", "w3"))


class ScriptedHost:
    """A host whose `fault` is a FetchError, "broken" for corrupt agents, or "dies" after it has received an upload."""

    is_disconnected, seconds_since_failure = False, 0.0

    def __init__(self, host: Host) -> None:
        self.host, self.fault, self.has_images = host, "", False

    def run(self, argv: list[str], stdin: list[bytes], on_line: Any = None, **_: Any) -> CommandResult:
        if self.fault == "dies":
            raise HostError(self.host.name, "connection lost")
        if self.fault == "broken":
            return CommandResult(2, b"", "")
        for fetch in decode(Fetches, stdin[0]).fetches if argv[-1] == "fetch" else ():
            event = FetchEvent(artifact=fetch.artifact, state=FetchState.INSTALLED, origin=fetch.origins[0].host)
            if self.fault:
                failure = FailedAttempt(origin=event.origin, error=FetchError(self.fault), detail=self.fault)
                event = replace(event, state=FetchState.FAILED, failures=(failure,))
            self.has_images = not self.fault
            on_line(encode(event).decode())
        return CommandResult(0, b"", "")


class ScriptedFleet(dict[str, ScriptedHost]):
    """The hosts, and an `ImageUpload` to them."""

    sizes = (50 << 20,) * 3

    def __init__(self) -> None:
        super().__init__({host.name: ScriptedHost(host) for host in WORKERS})
        self.cluster, self.uploads = replace(CLUSTER, hosts=WORKERS), list[str]()

    def missing(self, _fleet: Any, required: dict[str, list[str]], _facts: Any) -> dict[str, list[str]]:
        return {host: [] if self[host].has_images else names for host, names in required.items()}

    @contextmanager
    def shared(self, remote: ScriptedHost, _progress: Any) -> Iterator[None]:
        if remote.fault in ("broken", FetchError.DISK_FULL):
            raise HostError(remote.host.name, remote.fault)
        self.uploads.append(remote.host.name)
        yield

    def load(self, remotes: list[ScriptedHost], _progress: Any) -> None:
        self.uploads += (hosts := [remote.host.name for remote in remotes])
        for host in hosts:
            if self[host].fault == FetchError.DISK_FULL:
                raise MultipleErrors([HostError(host, "not enough disk space")])
            self[host].has_images = True

    def plan(self, *specs: ServiceSpec, **facts: Any) -> DeliveryPlan:
        """Plan for a cluster in which the last spec of each name is the desired one."""
        published = Published(services={spec.name: spec for spec in specs}, versions=ServiceVersions(active=specs))
        return planner.plan_delivery(cast(Fleet, self), self.keys(), dict.fromkeys(self, bare_facts(**facts)), published)

    def deliver(self, faults: dict[str, str], *, is_required: bool = True) -> None:
        """Deliver an image that only the operator has."""
        for host, fault in faults.items():
            self[host].fault = fault
        needs = tuple(entry.need for entry in self.plan(built("1")).unavailable)
        image = LocalImage("web", "1", "web", "amd64", ())
        self.run(Transfer(artifact=needs[0].artifact, needs=needs, local=image, is_required=is_required))

    def run(self, planned: Transfer) -> None:
        transfer.deliver(cast(Fleet, self), DeliveryPlan((planned,)), {name: name for name in self}, ConsoleProgress())


@pytest.fixture
def fleet(monkeypatch: pytest.MonkeyPatch) -> ScriptedFleet:
    fleet = ScriptedFleet()
    monkeypatch.setenv("PATH", "/nonexistent")  # the operator has no Docker
    monkeypatch.setattr(planner, "find_missing_images", fleet.missing)
    monkeypatch.setattr(transfer, "ImageUpload", lambda *_: fleet)
    return fleet


def built(version: str, **fields: Any) -> ServiceSpec:
    image = f"nexus.invalid/web:{version}"
    return replace(make_spec(image=image, variants={image: {"amd64": image}}, architectures=("amd64",)), **fields)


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
    fleet: ScriptedFleet, faults: dict[str, str], uploads: list[str]
) -> None:
    fleet.deliver(faults)
    assert (fleet.uploads, all(host.has_images for host in fleet.values())) == (uploads, True)


@pytest.mark.parametrize("sizes", [(2 << 20,) * 3, (500 << 20, 1000, 1000)])
def test_small_change_is_uploaded_to_each_host(fleet: ScriptedFleet, sizes: tuple[int, int, int]) -> None:
    fleet.sizes = sizes
    fleet.deliver({})
    assert fleet.uploads == ["w1", "w2", "w3"]


@pytest.mark.parametrize("host", ["w1", "w3"])
def test_full_disk_stops_a_new_version(fleet: ScriptedFleet, host: str) -> None:
    with pytest.raises(MultipleErrors, match=f"{host}: not enough disk space"):
        fleet.deliver({host: FetchError.DISK_FULL})
    assert fleet.uploads == ["w1"]


def test_full_disk_only_warns_for_a_published_version(fleet: ScriptedFleet, capsys: pytest.CaptureFixture[str]) -> None:
    fleet.deliver({"w1": FetchError.DISK_FULL}, is_required=False)
    assert (fleet.uploads, fleet["w3"].has_images) == (["w1", "w2"], True)
    assert "warning: w1 cannot get" in capsys.readouterr().err


def test_error_explains_how_to_continue_without_a_lost_host(fleet: ScriptedFleet) -> None:
    fleet["w1"].is_disconnected = True
    with pytest.raises(MultipleErrors) as caught:
        fleet.deliver({"w3": FetchError.DISK_FULL})
    assert ["service.deploy" in error.hint for error in caught.value.errors] == [True, False]


def test_lost_host_is_not_tried_again(fleet: ScriptedFleet) -> None:
    fleet["w1"].is_disconnected = True
    fleet.deliver({}, is_required=False)
    assert fleet.uploads == ["w2"]


def test_new_worker_without_docker_gets_every_version_with_the_current_one_last(fleet: ScriptedFleet) -> None:
    old, new = built("1"), built("2", release_image="nexus.invalid/migrate:2")
    fleet["w2"].has_images = True
    plan = fleet.plan(new, old, built("3", unverified=True), new, docker="none")
    assert [item.artifact.build for item in plan.transfers] == [old.image, new.image, new.release_image]
    assert not fleet.plan(old, make_spec(), docker="none").has_work


def test_applications_without_a_build_or_an_origin_are_named(fleet: ScriptedFleet) -> None:
    specs = built("1", app="shop"), built("2", app="shop"), make_spec("cache", image="redis")
    for plan, reasons in (
        (fleet.plan(*specs, machine="aarch64"), {(Reason.ARCHITECTURE, True)}),
        (fleet.plan(*specs), {(Reason.NO_ORIGIN, False), (Reason.NO_ORIGIN, True)}),
    ):
        assert (plan.has_work, {(entry.reason, entry.need.is_current) for entry in plan.unavailable}) == (False, reasons)
        assert list(unavailable_warnings(plan.unavailable))[-1].endswith(": shop")


def test_other_worker_provides_only_an_image_that_can_be_verified(fleet: ScriptedFleet) -> None:
    spec = built("inputs-1", labels={"host": "w1"})
    fleet["w2"].has_images = True
    assert not fleet.plan(spec).has_work
    [planned] = fleet.plan(replace(spec, build_digests={str(spec.image): {"amd64": "d"}})).transfers
    assert (planned.holders, planned.artifact.digest) == (("w2",), "d")


def test_upload_reports_bytes_done_and_rate() -> None:
    lines, chunks = list[str](), [bytes(10_000)] * 5
    assert list(with_upload_progress(chunks, 50_000, lines.append, count().__next__)) == chunks
    assert lines == ["uploading 20 kB of 50 kB, 10 kB/s", "uploading 40 kB of 50 kB, 10 kB/s"]


@pytest.mark.parametrize(("is_up", "arrives"), [(True, True), (True, False), (False, False)])
def test_second_copy_is_required_of_a_host_that_is_up(
    fleet: ScriptedFleet, monkeypatch: pytest.MonkeyPatch, is_up: bool, arrives: bool
) -> None:
    need = fleet.plan(built("1")).unavailable[0].need
    failed = DeliveryReport(missing={need.artifact.id: Missing(cause=Cause.DISK_FULL)})
    reports = [DeliveryReport(), DeliveryReport(present=(need.artifact.id,)) if arrives else failed]
    monkeypatch.setattr(transfer, "KvStore", lambda _: Mock(read=lambda *_: reports.pop(0)))
    monkeypatch.setattr(transfer, "query_first_server", lambda *_: {need.host: False} if is_up else {})
    monkeypatch.setattr(transfer, "_RETRY_PERIOD", -1)
    with pytest.raises(NexusError, match="fewer than two hosts") if is_up and not arrives else nullcontext():
        transfer.wait_for_second_copies([], [need], print)
    assert len(reports) == (0 if is_up else 2)


def test_build_on_a_worker_is_not_repeated_if_a_copy_fails(fleet: ScriptedFleet, monkeypatch: pytest.MonkeyPatch) -> None:
    needs, built_on = tuple(entry.need for entry in fleet.plan(built("inputs-1")).unavailable), []
    monkeypatch.setattr(transfer, "build_on_worker", lambda remote, *_: built_on.append(remote.host.name))
    monkeypatch.setattr(transfer, "read_content_digest", lambda *_: "digest")
    fleet["w3"].fault, build = "dies", Mock(WorkerBuild, needs_buildkit=False)
    planned = Transfer(artifact=needs[0].artifact, needs=needs, holders=("w1",), local=build, builder="w1", is_required=True)
    with pytest.raises(MultipleErrors):
        fleet.run(planned)
    assert built_on == ["w1"]


def test_small_published_source_comes_from_a_host_that_has_it(fleet: ScriptedFleet) -> None:
    """This machine's cache lacks its files."""
    need = fleet.plan(make_spec(source_sha256="ab" * 32)).unavailable[0].need
    fleet.run(Transfer(artifact=need.artifact, needs=(need,), holders=("w3",), local=SourceUpload("web", "ab" * 32)))
    assert fleet[need.host].has_images


@pytest.mark.parametrize(("reachable", "awaited"), [("w1 w2", ""), ("w1", "w2 w3"), ("", "w1 w2 w3")])
def test_unreachable_hosts_are_awaited_unless_two_others_get_the_version(
    fleet: ScriptedFleet, reachable: str, awaited: str
) -> None:
    service = Service(name="web", check=make_spec().check, command=("run",), source_sha256="ab" * 32)
    facts = dict.fromkeys(reachable.split(), bare_facts())
    plan = planner.plan_delivery(cast(Fleet, fleet), facts, facts, Published(), Release(Services(entries=(service,))))
    assert [need.host for need in plan.second_copies] == awaited.split()
