"""A restriction that a deploy removes stays for earlier code, and a snapshot restore keeps the present ones."""

from __future__ import annotations

from dataclasses import replace

import bcrypt
import pytest

from fabfile.config.model.access_changes import kept_restrictions_notice
from fabfile.config.model.handover import plan_handover
from fabfile.config.model.versions import build_rollback_spec
from fabfile.deploy.publish import ApplicationChange, plan_writes
from fabfile.health.secrets import find_pending_secrets
from fabfile.operations.cluster.restore_access import describe_access, with_present_access
from fabfile.operations.cluster.restore_plan import merge_keys
from fabfile.session.consul_client.kv import Put
from fabfile.session.consul_client.published_services import parse_published
from fabfile.storage.volumes.rename_plan import record_prefixes, renamed_records
from nexus_agents.access.visibility import find_own, visible_entries
from nexus_agents.balancer.route_versions import with_kept_restrictions
from nexus_agents.common.network_state import NetworkState
from nexus_agents.orchestrator.network_table import make_endpoint
from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.earlier_access import list_versions
from nexus_agents.protocol.network import NetworkTable, ServiceEntry, TableVersion
from nexus_agents.protocol.restrictions import NO_CLIENT
from nexus_agents.protocol.rollouts import Rollout, RolloutState
from tests.support.key_deploys import plan_as_key, plan_as_operator, with_secrets
from tests.support.kv_views import kv_view
from tests.support.samples.cluster import SECRETS
from tests.support.samples.plans import parse_application

WEB, OFFICE = "shop_web", "198.18.1.0/24"
RESTRICTED = {"allow_from": [OFFICE]}
VAULT = with_secrets(SECRETS, "shop", {"PASSWORD": "first password"})
EMPTY = kv_view({})


def shop(code, *, others=None, **web):
    defaults = {"image": f"ghcr.io/me/web:{code}", "port": 80, "domain": "shop.example"}
    return parse_application("shop", web={k: v for k, v in (defaults | web).items() if v}, **(others or {}))


def publish(values, change):
    """Return the values after a publication. The replaced version becomes the previous one."""
    writes = plan_writes(parse_published(values), {}, change, 0, list_versions(values))
    stored = {write.key: encode(write.message) for write in writes if isinstance(write, Put)}
    if (replaced := change.before.specs.get(WEB)) and replaced.revision != change.after.specs[WEB].revision:
        stored[keys.PREVIOUS_VERSIONS.of(WEB)] = encode(replaced)
    return kv_view({**values.raw, **stored})


def deploy(values, services, secrets=VAULT):
    plan = plan_as_operator(services, values, secrets)
    change = ApplicationChange(before=plan.before, after=plan.after, services=plan.services, secrets=secrets.services)
    return publish(values, change)


def spec_in(values):
    return parse_published(values).services[WEB]


def served(values, *specs, old_files=(), live=("w1",), **fields):
    """Return the route of a load balancer while these versions have an instance."""
    endpoints = tuple(replace(make_endpoint("w1", WEB, spec, "198.19.1.2"), **fields) for spec in specs)
    services = {specs[0].name: ServiceEntry(address="", endpoints=endpoints)}
    table = NetworkTable(version=TableVersion(), hosts={}, services=services)
    network = NetworkState(table=table, health={}, live_hosts=live)
    [route] = with_kept_restrictions(values.get(keys.ROUTES), network, old_files)
    return route


FIRST = deploy(EMPTY, shop(1, **RESTRICTED))
SECOND = deploy(FIRST, shop(2))
OLD, NEW = spec_in(FIRST), spec_in(SECOND)


def test_restriction_lasts_until_the_earlier_code_has_stopped():
    assert served(SECOND, OLD).networks == served(SECOND, OLD, NEW).networks == (OFFICE,)
    assert served(SECOND, OLD, draining=True).networks == (OFFICE,)
    assert served(SECOND, NEW).networks == served(SECOND, OLD, draining=True, live=()).networks == ()


def test_plan_names_the_kept_restriction_once():
    line = "! shop_web: earlier code keeps allow_from whenever it serves, also after a revert or a rollback"
    assert line in plan_as_operator(shop(2), FIRST, VAULT).changes
    assert line not in plan_as_operator(shop(3), SECOND, VAULT).changes
    assert not plan_as_operator(shop(2), SECOND, VAULT).changes


def test_change_of_restrictions_alone_applies_at_once():
    assert served(deploy(FIRST, shop(1)), OLD).networks == ()
    assert served(deploy(SECOND, shop(2, allow_from=["198.18.2.0/24"])), OLD).networks == ("198.18.2.0/24",)


def test_deploy_of_the_earlier_code_without_the_restriction_opens_it():
    assert "! shop_web: this version no longer keeps allow_from" in plan_as_operator(shop(1), SECOND, VAULT).changes
    assert served(deploy(SECOND, shop(1)), OLD).networks == ()


def test_return_to_the_previous_image_of_a_tag_keeps_the_restriction():
    """After a revert, a deploy of the same services.yml keeps the image that worked."""
    old, new = (f"1@sha256:{digit * 64}" for digit in "12")
    first = deploy(EMPTY, shop(old, **RESTRICTED))
    assert served(deploy(deploy(first, shop(new)), shop(old)), spec_in(first)).networks == (OFFICE,)


def test_rollback_with_a_new_secret_value_keeps_the_restriction():
    first = deploy(EMPTY, shop(1, secrets=["PASSWORD"], **RESTRICTED))
    second = deploy(first, shop(2, secrets=["PASSWORD"]), with_secrets(VAULT, "shop", {"PASSWORD": "another one"}))
    before = plan_as_operator(shop(2, secrets=["PASSWORD"]), second, VAULT).before
    spec = build_rollback_spec(spec_in(second), spec_in(first))
    assert spec.revision != spec_in(first).revision
    assert "keeps allow_from" in kept_restrictions_notice(second.get(keys.ROUTES), spec)
    assert served(publish(second, ApplicationChange(before=before, after=before.with_spec(spec))), spec).networks == (
        OFFICE,
    )


def test_restriction_survives_the_rename_of_a_volume():
    first = deploy(EMPTY, shop(1, volumes=["data:/data"], **RESTRICTED))
    second = deploy(first, shop(2, volumes=["data:/data"]))
    before = plan_as_operator(shop(2, volumes=["data:/data"]), second, VAULT).before
    rolled_back = before.with_spec(build_rollback_spec(spec_in(second), spec_in(first)))
    values = publish(second, ApplicationChange(before=before, after=rolled_back))
    prefixes = record_prefixes("shop_data", "shop_notes")
    read = kv_view({key: value for key, value in values.raw.items() if key.startswith(tuple(prefixes))})
    records = renamed_records(read, "shop_data", "shop_notes")
    renamed = kv_view({**values.raw, **{key: encode(record) for key, record in records.items()}})
    assert spec_in(renamed).revision != spec_in(first).revision
    assert served(renamed, spec_in(renamed)).networks == (OFFICE,)
    assert served(deploy(renamed, shop(3, volumes=["notes:/data"])), spec_in(renamed)).networks == (OFFICE,)
    assert served(renamed, renamed.get(keys.PREVIOUS_VERSIONS.of(WEB))).networks == ()


def test_restriction_survives_a_deploy_without_routes():
    assert served(deploy(deploy(FIRST, shop(2, domain=None)), shop(2)), OLD).networks == (OFFICE,)


def test_restriction_stays_for_earlier_code_behind_a_proxy():
    """As with nginx and PHP-FPM, the service that gets a login of its own is not the one with the route."""

    def proxied(code, **web):
        return shop(1, others={"php": {"image": f"ghcr.io/me/php:{code}", "port": 9000}}, depends_on=["php"], **web)

    first = deploy(EMPTY, proxied(1, **RESTRICTED))
    second = deploy(first, proxied(2))
    old, new = (parse_published(values).services["shop_php"] for values in (first, second))
    assert (served(second, old).networks, served(second, new).networks) == ((OFFICE,), ())
    line = "! shop_php: earlier code keeps allow_from whenever it serves, also after a revert or a rollback"
    assert line in plan_as_operator(proxied(2), first, VAULT).changes
    assert served(deploy(second, proxied(3)), old).networks == (OFFICE,)
    assert served(deploy(second, proxied(1)), old).networks == ()
    assert deploy(first, proxied(1)).get(keys.ROUTES).earlier == ()


def test_code_that_had_no_route_stays_closed():
    private = deploy(EMPTY, shop(1, domain=None))
    assert served(deploy(private, shop(2)), spec_in(private)).networks == (NO_CLIENT,)
    assert served(deploy(private, shop(1)), spec_in(private)).networks == ()


def test_host_without_the_new_static_files_keeps_the_restriction():
    def with_files(services, checksum):
        return replace(services, entries=(replace(services.entries[0], static="public", static_sha256=checksum),))

    first = deploy(EMPTY, with_files(shop(1, **RESTRICTED), "a" * 64))
    second = deploy(first, with_files(shop(1), "b" * 64))
    assert served(second, spec_in(second), old_files=["a" * 64]).networks == (OFFICE,)
    assert served(second, spec_in(first)).networks == (OFFICE,)
    assert served(second, spec_in(second)).networks == ()


def test_removed_login_service_stays_until_the_new_code_is_healthy():
    login = {"login": {"image": "ghcr.io/me/login:1", "port": 80}}
    first = deploy(EMPTY, shop(1, others=login, forward_auth={"service": "login", "uri": "/verify"}))
    plan = plan_as_operator(shop(2), first, VAULT)
    interim = plan_handover(plan.before, plan.after).interim
    assert (interim.specs[WEB], interim.routes) == (plan.after.specs[WEB], plan.before.routes)
    assert "shop_login" in interim.specs
    values = publish(first, ApplicationChange(before=plan.before, after=interim, services=plan.services))
    values = publish(values, ApplicationChange(before=interim, after=plan.after, services=plan.services))
    assert served(values, spec_in(first)).forward_auth.service == "shop_login"


def test_deploy_key_sees_no_kept_password_hash_and_no_other_application():
    values = deploy(deploy(EMPTY, shop(1, basic_auth={"ann": "PASSWORD"})), shop(2))
    assert b"$2b$" in values.raw[keys.ROUTES]
    own, other = (kv_view(visible_entries(values, find_own(app, values))) for app in ("shop", "blog"))
    assert own.get(keys.ROUTES).earlier[0].routes[0].accounts == {"ann": ""}
    assert other.data(keys.ROUTES) == {"routes": []}


@pytest.mark.parametrize(
    ("then", "now", "networks", "lines"),
    [
        (shop(1), shop(2, **RESTRICTED), (OFFICE,), []),
        (shop(1, allow_from=["198.18.0.0/15"]), shop(1, **RESTRICTED), (OFFICE,), []),
        (shop(1, **RESTRICTED), shop(2), (OFFICE,), ["shop.example/: allow_from added"]),
        (
            shop(1),
            shop(2, domain="b.example", **RESTRICTED),
            (OFFICE,),
            ["b.example/: no longer served", "shop.example/: now served, with allow_from"],
        ),
        (shop(1), shop(2, domain=None), (), ["shop.example/: now served, open to everyone"]),
    ],
)
def test_restore_keeps_restrictions_and_lists_each_change_of_access(then, now, networks, lines):
    snapshot = deploy(EMPTY, then)
    current = deploy(snapshot, now)
    restored = with_present_access(current, snapshot)
    assert served(restored, spec_in(snapshot)).networks == networks
    assert list(describe_access(current, restored)) == [("access", line) for line in lines]


def test_restore_keeps_the_limits_of_a_published_port():
    snapshot = deploy(EMPTY, shop(1, publish=[2222]))
    current = deploy(snapshot, shop(2, publish=[{"port": 2222, **RESTRICTED}]))
    spec = spec_in(with_present_access(current, snapshot))
    assert (spec.image, spec.revision, spec.ports) == (OLD.image, spec_in(snapshot).revision, spec_in(current).ports)


def test_restore_keeps_secret_values_or_says_that_it_cannot():
    snapshot, rotated = (
        deploy(EMPTY, shop(1, secrets=["PASSWORD"])),
        with_secrets(VAULT, "shop", {"PASSWORD": "another one"}),
    )
    current = deploy(snapshot, shop(1, secrets=["PASSWORD"]), rotated)
    assert spec_in(with_present_access(current, snapshot)) == spec_in(current)
    current = deploy(snapshot, shop(2), rotated)
    assert [action for action, _ in describe_access(current, with_present_access(current, snapshot))] == ["secrets"]


def reverted(values, previous):
    """Return the values after the primary has returned to `previous`."""
    record = Rollout(revision=spec_in(values).revision, state=RolloutState.REVERTED, previous=previous)
    return kv_view({**values.raw, keys.ROLLOUTS.of(WEB): encode(record)})


def test_restore_keeps_a_restriction_that_only_the_running_version_has():
    snapshot = deploy(EMPTY, shop(1))
    restricted = deploy(deploy(snapshot, shop(2)), shop(3, **RESTRICTED))
    current = reverted(deploy(restricted, shop(4)), spec_in(restricted))
    assert served(current, spec_in(restricted)).networks == (OFFICE,)
    assert served(with_present_access(current, snapshot), spec_in(snapshot)).networks == (OFFICE,)
    assert with_present_access(current, current).raw == current.raw
    assert list(describe_access(current, current)) == []


def test_restore_of_a_reverted_deploy_keeps_secret_values_or_says_that_it_cannot():
    first = deploy(EMPTY, shop(1, secrets=["PASSWORD"]))
    snapshot = reverted(deploy(first, shop(2, secrets=["PASSWORD"])), spec_in(first))
    current = deploy(first, shop(3, secrets=["PASSWORD"]), with_secrets(VAULT, "shop", {"PASSWORD": "another one"}))
    running = kv_view(merge_keys(current, snapshot, {})).get(keys.ROLLOUTS.of(WEB)).previous
    assert (running.image, running.secrets_digest) == (OLD.image, spec_in(current).secrets_digest)
    snapshot, current = reverted(deploy(first, shop(2)), spec_in(first)), deploy(first, shop(3))
    assert [action for action, _ in describe_access(current, with_present_access(current, snapshot))] == ["secrets"]


def test_deploy_after_a_restore_removes_the_restriction_of_the_restored_code():
    restored = with_present_access(SECOND, FIRST)
    assert served(restored, OLD).networks == (OFFICE,)
    assert served(deploy(restored, shop(1)), OLD).networks == ()


def test_kept_password_follows_its_secret():
    vault = with_secrets(VAULT, "shop", {"OTHER": "bob's password"})
    first = deploy(EMPTY, shop(1, basic_auth={"ann": "PASSWORD", "bob": "OTHER"}), vault)
    second, rotated = deploy(first, shop(2), vault), with_secrets(vault, "shop", {"PASSWORD": "another one"})
    assert not plan_as_operator(shop(2), second, vault).changes
    assert plan_as_operator(shop(2), second, rotated).changes == ("~ shop_web (earlier versions); changed: basic_auth",)
    assert plan_as_key(shop(2), second, rotated)[1]
    assert [secret.name for secret in find_pending_secrets(second, rotated.services, None, {})] == ["PASSWORD"]
    third = deploy(second, shop(2), rotated)
    accounts = served(third, spec_in(first)).accounts
    assert bcrypt.checkpw(b"another one", accounts["ann"].encode())
    assert accounts["bob"] == served(first, spec_in(first)).accounts["bob"]
    assert not plan_as_operator(shop(2), third, rotated).changes
    assert not plan_as_key(shop(2), third, rotated)[1]


@pytest.mark.parametrize(
    ("others", "value"), [({"bob": "OTHER"}, "another one"), ({}, "x" * 100)], ids=["unknown", "too long"]
)
def test_kept_password_without_a_usable_successor_admits_no_client(others, value):
    vault = with_secrets(VAULT, "shop", {"OTHER": "bob's password"})
    first = deploy(EMPTY, shop(1, basic_auth={"ann": "PASSWORD", **others}), vault)
    rotated = with_secrets(vault, "shop", {"PASSWORD": value})
    second = deploy(first, shop(2), rotated)
    assert not bcrypt.checkpw(b"first password", served(second, spec_in(first)).accounts["ann"].encode())
    assert not plan_as_operator(shop(2), second, rotated).changes
    assert not plan_as_key(shop(2), second, rotated)[1]
