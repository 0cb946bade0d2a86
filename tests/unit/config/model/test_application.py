"""Test each application's part of the published state, and the services that are rebuilt from it."""

from __future__ import annotations

from dataclasses import replace

from fabfile.config.model.application import (
    ApplicationState,
    application_in,
    deployed_services,
    desired_application,
    diff_settings,
    list_applications,
    with_application,
    with_undeployed,
)
from fabfile.config.model.backups import backup_policies
from fabfile.config.model.service import Service
from nexus_agents.protocol.application_record import ApplicationRecord
from tests.support.samples.plans import parse_application, published_applications
from tests.unit.config.test_backups import BOTH, DUMP, PLAIN, POLICY, entry

WEB = {"image": "web:1", "port": 80}
SHOP = parse_application("shop", web=WEB | {"domain": "shop.test"}, db=entry())
# Its names look like those of `shop`.
DEFAULT = parse_application("", shop_admin=WEB | {"domain": "admin.test"}, db=entry(source="shop_logs"))
PUBLISHED = published_applications(SHOP, DEFAULT, cluster=BOTH)


def test_parts_follow_the_owner_and_not_the_name() -> None:
    assert [
        (app.name, app.service_names, [route.domain for route in app.routes], list(app.policies), app.volumes)
        for app in list_applications(PUBLISHED)
    ] == [
        ("default", {"shop_admin", "db"}, ["admin.test"], ["shop_logs"], ("shop_logs",)),
        ("shop", {"shop_web", "shop_db"}, ["shop.test"], ["shop_data"], ("shop_data",)),
    ]
    assert application_in(PUBLISHED, "blog") == ApplicationState(name="blog")


def test_replacing_a_part_leaves_the_other() -> None:
    after = with_application(PUBLISHED, ApplicationState(name="shop"))
    assert application_in(after, "default") == application_in(PUBLISHED, "default")
    assert (set(after.services), len(after.routes or ())) == ({"shop_admin", "db"}, 1)
    assert with_application(after, application_in(PUBLISHED, "shop")) == PUBLISHED


def test_route_without_a_spec_keeps_its_owner() -> None:
    assert [len(application_in(replace(PUBLISHED, services={}), name).routes) for name in ("shop", "default")] == [1, 1]


def test_application_still_owns_a_volume_that_it_no_longer_mounts() -> None:
    later = desired_application(BOTH, parse_application("shop", web=WEB), PUBLISHED.records["shop"])
    assert later.record
    assert later.record.volumes == later.volumes == ("shop_data",)


def test_setting_that_no_agent_needs_is_a_change() -> None:
    before, after = (
        desired_application(BOTH, parse_application("shop", db=db), ApplicationRecord())
        for db in (PLAIN, entry(False) | DUMP)
    )
    assert before.specs == after.specs
    assert list(diff_settings(before, after)) == ["~ shop_db (settings); changed: backup, restore, volumes"]
    assert not list(diff_settings(after, after))


def test_deployed_services_have_what_drills_and_volume_commands_need() -> None:
    configured = parse_application(
        "shop",
        web=WEB | {"domain": "shop.test", "slo": {"errors": "1%"}, "maintenance": True},
        db=entry(POLICY | {"to": "nearby"}) | DUMP,
        cache=entry(False, source="cache", writers=["cache"]) | {"update": "start-first"},
        single=WEB | {"update": "stop-first"},
    )
    deployed = deployed_services(published_applications(configured, DEFAULT, cluster=BOTH))
    assert len(deployed) == len(configured) + len(DEFAULT)
    for service in configured:
        rebuilt = deployed.service(service.name)
        assert (rebuilt.spec(), rebuilt.route_entries()) == (service.spec(), service.route_entries())
        for key in ("backup", "restore", "slo", "volume_backups", "volume_writers", "stop_first_reason"):
            assert getattr(rebuilt, key) == getattr(service, key), (service.name, key)
    assert backup_policies(BOTH, deployed)["shop_data"].dump == ("dump",)


def test_checkout_changes_the_mounts_of_a_deployed_service_only_to_add_a_volume() -> None:
    def merge(volume: str) -> Service:
        checkout = parse_application("shop", db=PLAIN | DUMP | {"volumes": [volume]}, new=WEB)
        merged = with_undeployed(deployed_services(PUBLISHED), checkout)
        assert merged.service("shop_new") == checkout.service("shop_new")
        assert merged.service("shop_db").restore == checkout.service("shop_db").restore
        return merged.service("shop_db")

    assert merge("data:/elsewhere").volumes == SHOP.service("shop_db").volumes
    assert merge("other:/data").pinned_volumes == ("shop_other",)
