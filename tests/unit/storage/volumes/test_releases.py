"""Tests for finding the release commands that a restore undoes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.storage.volumes.releases import dependent_services, find_undone_releases
from nexus_agents.protocol.assignments import ReleaseRecord, ReleaseState
from nexus_agents.protocol.restores import UndoneRelease
from nexus_agents.protocol.spec import Group, ServiceSpec, VolumeMount

MEMBER = ServiceSpec(
    name="shop_db-1",
    app="shop",
    revision="r",
    group=Group(name="shop_db", member=1, generation=1),
    volumes=(VolumeMount(source="shop_db-data", target="/data"),),
)
WEB = ServiceSpec(name="shop_web", app="shop", revision="r", release=("migrate",), depends_on=("shop_db",))
DONE = ReleaseRecord(revision="r", state=ReleaseState.DONE, at=1000, ended_at=1100)


def test_dependents_include_indirect_ones_and_those_that_only_name_the_service() -> None:
    others = [
        replace(WEB, name="shop_front", depends_on=("shop_web",)),
        replace(WEB, name="shop_reports", depends_on=(), env={"URL": "postgres://app@db:5432/app"}),
        replace(WEB, name="shop_blog", depends_on=("shop_blog-db",), env={"URL": "postgres://app@blog-db/app"}),
        replace(WEB, name="wiki_web", app="wiki", depends_on=("wiki_db",), env={"URL": "postgres://app@db/app"}),
    ]
    found = dependent_services("shop_db-data", [MEMBER, WEB, *others])
    assert found == {"shop_db", "shop_db-1", "shop_web", "shop_front", "shop_reports"}


def test_database_of_the_default_application_is_not_the_one_that_another_names() -> None:
    database = ServiceSpec(name="db", revision="r", volumes=(VolumeMount(source="db-data", target="/data"),))
    assert dependent_services("db-data", [database, replace(WEB, env={"URL": "postgres://app@db/app"})]) == {"db"}


@pytest.mark.parametrize(
    ("record", "at", "is_undone"),
    [
        (DONE, 900, True),
        (DONE, 1050, True),  # in the middle of the migration
        (DONE, 1101, False),
        (DONE, None, True),  # a file
        (replace(DONE, state=ReleaseState.FAILED), 900, True),
        (replace(DONE, state=ReleaseState.RUNNING, ended_at=0), 9000, True),
        (replace(DONE, ended_at=0), 1200, True),  # from 0.6.0, and within the timeout
        (replace(DONE, ended_at=0), 1400, False),
    ],
)
def test_command_that_had_not_ended_is_undone(record: ReleaseRecord, at: float | None, is_undone: bool) -> None:
    undone = find_undone_releases("shop_db-data", [MEMBER, WEB], {WEB.name: record}, at)
    assert undone == ({WEB.name: UndoneRelease(started_at=1000)} if is_undone else {})


def test_service_with_its_database_in_a_secret_counts_unless_it_names_another() -> None:
    web = replace(WEB, depends_on=(), secret_env={"DATABASE_URL": ("", "DATABASE_URL", "")})
    cache = replace(WEB, name="shop_cache", release=(), volumes=(VolumeMount(source="shop_cache", target="/data"),))
    assert set(find_undone_releases("shop_db-data", [MEMBER, web], {WEB.name: DONE}, 900)) == {WEB.name}
    declared = replace(web, depends_on=("shop_db",))
    assert not find_undone_releases("shop_cache", [MEMBER, declared, replace(cache, depends_on=())], {WEB.name: DONE}, 900)


def test_only_a_later_success_repairs_it() -> None:
    later = replace(DONE, at=2000)
    records = (None, DONE, replace(later, state=ReleaseState.FAILED), later)
    assert [UndoneRelease(started_at=1000).is_repaired_by(record) for record in records] == [False, False, False, True]
