"""Tests for the Consul membership checks before a deploy: duplicate names and unlisted members."""

from __future__ import annotations

import json
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from fabfile.common.refusals import Refusal
from fabfile.deploy.plan.observe import refuse_orphans_and_duplicates, refuse_unlisted_members
from fabfile.session.context import Session
from tests.support.refusals import refused
from tests.support.samples.cluster import CLUSTER, active, bare_facts, desired_manifest, facts_for
from tests.support.sessions import StubSession

MEMBERS = [{"Name": "w1", "Status": 1, "Addr": "10.0.0.2"}, {"Name": "lb1", "Status": 4, "Addr": "10.0.0.3"}]


class FakeSession(StubSession):
    """A fake session of one manager whose Consul returns the member list with the given HTTP status."""

    def __init__(self, code: int = 200) -> None:
        super().__init__(CLUSTER, {"m1": self})
        self.requests, self._code = list[str](), code
        self.http, self.token, self.host, self.is_disconnected = self, None, CLUSTER.host("m1"), False

    def request(self, _: str, path: str, *__: Any) -> SimpleNamespace:
        self.requests.append(path.partition("?")[0])
        return SimpleNamespace(status=self._code, headers={}, body=json.dumps(MEMBERS).encode())


def test_new_machine_with_name_of_live_member_is_refused() -> None:
    """It is accepted if the member is dead or Consul cannot list the members yet."""
    running = facts_for(desired_manifest("m1"), units={"consul.service": active()})
    facts = {"m1": running, "w1": bare_facts(), "lb1": bare_facts()}
    session: Any = FakeSession()
    with refused(Refusal.DUPLICATE_HOST_NAME, naming=("w1", "10.0.0.2")):
        refuse_orphans_and_duplicates(session, facts, [CLUSTER.host("w1")])
    refuse_orphans_and_duplicates(session, facts, [CLUSTER.host("lb1")])
    assert session.requests == ["/v1/agent/members"] * 2
    first_start: Any = FakeSession(500)
    refuse_orphans_and_duplicates(first_start, facts, [CLUSTER.host("w1")])


def test_worker_keeps_its_role_while_consul_is_down() -> None:
    former = replace(CLUSTER.host("w1"), roles=("loadbalancer",))
    session = Session(replace(CLUSTER, hosts=(CLUSTER.host("m1"), former)))
    with refused(Refusal.NO_LEADER, naming="w1"):
        refuse_orphans_and_duplicates(session, {"w1": facts_for(desired_manifest("w1"))}, [former])


def test_routine_deploy_does_not_query_members() -> None:
    session: Any = FakeSession()
    refuse_orphans_and_duplicates(session, {name: facts_for(desired_manifest(name)) for name in ("m1", "w1")}, CLUSTER.hosts)
    assert session.requests == []


def test_unlisted_live_manager_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """A manager that is being removed is exempt. An unlisted worker causes a warning, and dead members are ignored."""
    pool = (("m1", 1, "consul"), ("m8", 4, "consul"), ("m9", 1, "consul"), ("w9", 1, "node"))
    monkeypatch.setitem(globals(), "MEMBERS", [{"Name": n, "Status": s, "Tags": {"role": r}} for n, s, r in pool])
    session: Any = FakeSession()
    failing: Any = FakeSession(500)
    facts, messages = {"m1": facts_for(desired_manifest("m1"))}, list[str]()
    with refused(Refusal.UNLISTED_MEMBER, naming="m9"):
        refuse_unlisted_members(session.reporting_to(messages.append), facts)
    refuse_unlisted_members(failing.reporting_to(messages.append), facts)
    refuse_unlisted_members(session.reporting_to(messages.append), facts, removed_host="m9")
    assert [line.split()[1] for line in messages] == ["w9"]
