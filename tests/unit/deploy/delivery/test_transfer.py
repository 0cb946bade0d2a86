"""Tests for a delivery to hosts whose answers are scripted."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import count
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from fabfile.common.errors import HostError, MultipleErrors
from fabfile.config.model.cluster import Host
from fabfile.config.model.image import LocalImage, WorkerBuild
from fabfile.config.model.service import Published, Service, Services
from fabfile.deploy.delivery import planner, transfer
from fabfile.deploy.delivery.application_build import ApplicationBuild
from fabfile.deploy.delivery.model import SourceUpload
from fabfile.deploy.delivery.plan import DeliveryPlan, Transfer
from fabfile.deploy.delivery.progress import with_upload_progress
from fabfile.deploy.progress_views import ConsoleProgress
from fabfile.session.context import Session
from fabfile.session.ssh.execute import CommandResult
from nexus_agents.protocol.codec import decode, encode
from nexus_agents.protocol.peers import FailedAttempt, FetchError, Fetches, FetchEvent, FetchState
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.protocol.versions import ServiceVersions
from tests.support.messages import make_spec
from tests.support.samples.cluster import CLUSTER, bare_facts

WORKERS = tuple(Host(name, name, ("worker",)) for name in ("w1", "w2", "w3"))


class ScriptedHost:
    """A host whose `fault` is a FetchError, "broken" for corrupt agents, or "dies" after it has received an upload."""

    is_disconnected, seconds_since_failure, cluster = False, 0.0, SimpleNamespace(deploy_key=None)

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


class ScriptedSession(dict[str, ScriptedHost]):
    """The hosts, and an `ImageUpload` to them."""

    sizes = (50 << 20,) * 3

    def __init__(self) -> None:
        super().__init__({host.name: ScriptedHost(host) for host in WORKERS})
        self.cluster, self.uploads = replace(CLUSTER, hosts=WORKERS), list[str]()

    def missing(self, _session: Any, required: dict[str, list[str]], _facts: Any) -> dict[str, list[str]]:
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
        return planner.plan_delivery(cast(Session, self), self.keys(), dict.fromkeys(self, bare_facts(**facts)), published)

    def deliver(self, faults: dict[str, str], *, is_required: bool = True) -> None:
        """Deliver an image that only the operator has."""
        for host, fault in faults.items():
            self[host].fault = fault
        needs = tuple(entry.need for entry in self.plan(built("1")).unavailable)
        image = LocalImage("web", "1", "web", "amd64", ())
        self.run(Transfer(artifact=needs[0].artifact, needs=needs, local=image, is_required=is_required))

    def run(self, planned: Transfer) -> None:
        transfer.deliver(cast(Session, self), DeliveryPlan((planned,)), {name: name for name in self}, ConsoleProgress())


@pytest.fixture
def session(monkeypatch: pytest.MonkeyPatch) -> ScriptedSession:
    session = ScriptedSession()
    monkeypatch.setenv("PATH", "/nonexistent")  # the operator has no Docker
    monkeypatch.setattr(planner, "find_missing_images", session.missing)
    monkeypatch.setattr(transfer, "ImageUpload", lambda *_: session)
    return session


def built(version: str, **fields: Any) -> ServiceSpec:
    image = f"nexus.invalid/web:{version}"
    return replace(make_spec(image=image, variants={image: {"amd64": image}}, architectures=("amd64",)), **fields)


def test_other_worker_provides_only_an_image_that_can_be_verified(session: ScriptedSession) -> None:
    spec = built("inputs-1", labels={"host": "w1"})
    session["w2"].has_images = True
    assert not session.plan(spec).has_work
    [planned] = session.plan(replace(spec, build_digests={str(spec.image): {"amd64": "d"}})).transfers
    assert (planned.holders, planned.artifact.digest) == (("w2",), "d")


def test_upload_reports_bytes_done_and_rate() -> None:
    lines, chunks = list[str](), [bytes(10_000)] * 5
    assert list(with_upload_progress(chunks, 50_000, lines.append, count().__next__)) == chunks
    assert lines == ["uploading 20 kB of 50 kB, 10 kB/s", "uploading 40 kB of 50 kB, 10 kB/s"]


def test_build_on_a_worker_is_not_repeated_if_a_copy_fails(
    session: ScriptedSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    needs, built_on = tuple(entry.need for entry in session.plan(built("inputs-1")).unavailable), []
    monkeypatch.setattr(transfer, "build_on_worker", lambda remote, *_: built_on.append(remote.host.name))
    monkeypatch.setattr(transfer, "read_content_digest", lambda *_: "digest")
    session["w3"].fault, build = "dies", Mock(WorkerBuild, needs_buildkit=False)
    planned = Transfer(artifact=needs[0].artifact, needs=needs, holders=("w1",), local=build, builder="w1", is_required=True)
    with pytest.raises(MultipleErrors):
        session.run(planned)
    assert built_on == ["w1"]


def test_small_published_source_comes_from_a_host_that_has_it(session: ScriptedSession) -> None:
    """This machine's cache lacks its files."""
    need = session.plan(make_spec(source_sha256="ab" * 32)).unavailable[0].need
    session.run(Transfer(artifact=need.artifact, needs=(need,), holders=("w3",), local=SourceUpload("web", "ab" * 32)))
    assert session[need.host].has_images


@pytest.mark.parametrize(("reachable", "awaited"), [("w1 w2", ""), ("w1", "w2 w3"), ("", "w1 w2 w3")])
def test_unreachable_hosts_are_awaited_unless_two_others_get_the_version(
    session: ScriptedSession, reachable: str, awaited: str
) -> None:
    service = Service(name="web", check=make_spec().check, command=("run",), source_sha256="ab" * 32)
    facts = dict.fromkeys(reachable.split(), bare_facts())
    plan = planner.plan_delivery(
        cast(Session, session), facts, facts, Published(), ApplicationBuild(Services(entries=(service,)))
    )
    assert [need.host for need in plan.second_copies] == awaited.split()
