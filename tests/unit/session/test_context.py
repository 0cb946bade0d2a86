"""A session's choice of managers, and the hosts that its version check queries."""

from __future__ import annotations

from dataclasses import replace
from threading import Event

import pytest

from fabfile.common.errors import HostError
from fabfile.common.refusals import Refusal
from fabfile.common.version import PREVIOUS_VERSION
from fabfile.session import agent_versions
from fabfile.session.context import Session
from fabfile.session.ssh.fleet import active_fleets
from fabfile.session.ssh.remote import Remote
from tests.support.refusals import refused
from tests.support.samples.cluster import bare_facts, make_cluster

CLUSTER = make_cluster(m1="manager", m2="manager", m3="manager", w1="worker")
PREVIOUS = "nexus-agents {}.{}.0".format(*PREVIOUS_VERSION)
NEWER = "nexus-agents 99.0.0"


def names(session: Session) -> list[str]:
    return [remote.host.name for remote in session.managers]


def test_choice_of_managers_leaves_the_original_session_unchanged() -> None:
    session = Session(CLUSTER)
    chosen = session.via([session["m3"], session["m1"]])
    assert (names(chosen), names(chosen.reporting_to(print))) == (["m3", "m1"], ["m3", "m1"])
    assert names(session) == names(chosen.via_all()) == ["m1", "m2", "m3"]
    assert names(chosen.via_reachable({"m2": bare_facts(), "w1": bare_facts()})) == ["m2"]
    assert names(session.via(())) == []


def test_derived_sessions_share_the_inventory() -> None:
    session = Session(CLUSTER)
    session.via(()).via_all().cluster = replace(CLUSTER, name="other")
    assert session.cluster.name == "other"


def test_only_connected_managers_and_given_hosts_are_queried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Remote, "is_disconnected", property(lambda remote: remote.host.name != "m2"))
    monkeypatch.setattr(agent_versions, "call", lambda *_, **__: PREVIOUS)
    session = Session(CLUSTER)
    assert session.check_versions() == {"m2": PREVIOUS_VERSION}
    assert list(session.check_versions([session["w1"]])) == ["m2", "w1"]


@pytest.mark.parametrize("is_disconnected", [True, False], ids=["dead", "hung"])
def test_other_managers_do_not_delay_the_refusal(monkeypatch: pytest.MonkeyPatch, is_disconnected: bool) -> None:
    monkeypatch.setattr(Remote, "is_disconnected", is_disconnected)
    monkeypatch.setattr(agent_versions, "_SLOW_HOST_TIMEOUT", 0)
    has_ended = Event()

    def call(remote: Remote, *_: object, **__: object) -> str:
        if remote.host.name != "m3" and not has_ended.wait(30):
            pytest.fail("the check has waited for this manager")
        return NEWER

    monkeypatch.setattr(agent_versions, "call", call)
    with refused(Refusal.AGENTS_TOO_NEW, naming="m3"), Session(CLUSTER, changes=True):
        pass
    has_ended.set()
    assert not active_fleets


def test_reading_session_queries_no_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Session, "check_versions", lambda *_: pytest.fail("checked"))
    with Session(CLUSTER):
        pass


def test_refusal_replaces_the_error_of_a_concurrent_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agent_versions, "call", lambda *_, **__: NEWER)
    with refused(Refusal.AGENTS_TOO_NEW), Session(CLUSTER).checking_versions():
        raise HostError("cluster", "the specs are corrupt")
