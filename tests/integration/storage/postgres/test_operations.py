"""`plan_databases`, `prepare_volumes` and `apply_moves` never retire the current copy, and leave failover on."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest

from fabfile.common.errors import OutdatedPlanError
from fabfile.deploy import postgres
from fabfile.deploy.progress_views import ConsoleProgress
from fabfile.storage.postgres import operations
from tests.integration.storage.postgres.site import FACTS, PASSWORDS, Killed, Site
from tests.support.consul.real_api import real_consul

# Killed also ends the threads that query the members.
pytestmark = [pytest.mark.linux, pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")]
NewSite = Callable[[int], Site]


@pytest.fixture(scope="module")
def new_site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NewSite]:
    """Create a site with this number of members. Three have failed over, so the volume's placement is not the leader."""

    def create(members: int) -> Site:
        site = Site(tmp_path_factory.mktemp("site"), consul)
        if members > 1:
            site.deploy(members)
            site.leader = "w3"
        return site

    with real_consul(tmp_path_factory.mktemp("consul")) as consul:
        yield create


@pytest.fixture(autouse=True)
def _no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    """A killed command would wait for the pause in vain. Old copies are named by the second."""
    monkeypatch.setattr(operations, "_PAUSE_TIMEOUT", 0)
    seconds = count()
    monkeypatch.setattr(
        "fabfile.storage.volumes.postgres.old_copy_suffix", lambda why: f"{why}-20270101T{next(seconds):06}Z"
    )


def killed_after_each_call(create: Callable[[], Site], command: Callable[[Site], None]) -> Iterator[Site]:
    """Yield a site for each remote call of the command, and then one on which it has finished."""
    for calls in count(1):
        site = create()
        site.calls_left = calls
        with suppress(Killed):
            command(site)
        has_finished, site.calls_left = site.calls_left > 0, math.inf
        print(f"after {calls} calls")
        site.commit()
        yield site
        if has_finished:
            assert calls > 10
            return


@pytest.mark.parametrize("then", [1, 3])
@pytest.mark.parametrize(("before", "after"), [(1, 3), (3, 1)], ids=["grow", "shrink"])
def test_interrupted_change_is_finished_or_undone(new_site: NewSite, before: int, after: int, then: int) -> None:
    for site in killed_after_each_call(lambda: new_site(before), lambda site: site.deploy(after)):
        source = site.leader
        site.deploy(then)
        site.commit()
        assert (len(site.hosts), site.leader, site.is_paused) == (then, source, False)
        assert list(site.volume(source).parent.glob("db-data.*")) == []


def test_shrink_retires_the_standbys_copies(new_site: NewSite) -> None:
    site = new_site(3)
    site.deploy(1)
    assert [site.volume(host).exists() for host in ("w1", "w2", "w3")] == [False, False, True]


@pytest.mark.parametrize("planned", ["w3", ""], ids=["failover", "election"])
def test_shrink_is_refused_if_another_member_leads_since_the_plan(new_site: NewSite, planned: str) -> None:
    site = new_site(3)
    site.leader = planned
    with pytest.raises(OutdatedPlanError):
        site.deploy(1, after_plan=lambda: setattr(site, "leader", "w1"))
    site.commit()
    assert (len(site.hosts), site.is_paused) == (3, False)


def test_database_without_a_leader_continues_from_one_copy(new_site: NewSite) -> None:
    site = new_site(3)
    site.leader = ""
    site.deploy(1)
    site.commit()
    assert site.hosts == [site.leader]


@pytest.fixture
def move(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Replace the member on w1, which is no longer a worker. The model needs no image."""
    for name in ("plan_published_supply", "supply_hosts"):
        monkeypatch.setattr(postgres, name, lambda *_: None)
    hosts: Any = SimpleNamespace(facts=FACTS, host_plans={}, secrets=PASSWORDS)

    def run(site: Site, after_plan: Callable[[], None] = lambda: None) -> None:
        site.set_workers("w2", "w3", "w4")
        plans = postgres.plan_moves(session := site.session(), hosts, site.published, None)
        after_plan()
        postgres.apply_moves(session, hosts, plans, "host.remove w1", ConsoleProgress())

    return run


def test_interrupted_move_of_a_member_is_finished(new_site: NewSite, move: Callable[..., None]) -> None:
    for site in killed_after_each_call(lambda: new_site(3), move):
        move(site)
        site.commit()
        assert (site.hosts, site.leader, site.is_paused) == (["w2", "w3", "w4"], "w3", False)


def test_outdated_move_does_not_retire_a_member_that_has_joined(new_site: NewSite, move: Callable[..., None]) -> None:
    site = new_site(3)
    with pytest.raises(OutdatedPlanError):
        move(site, after_plan=lambda: move(site))
    site.leader = "w4"
    site.commit()
