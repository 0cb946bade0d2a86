"""Tests for the diff between a host and its desired state, and for the resulting action list."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.config.model.secrets import KeyPair, Token
from fabfile.deploy.plan.diff import (
    ChangeKind,
    HostPlan,
    UnitAction,
    describe_host_plan,
    diff_host,
    render_actions,
    summarize_host_plan,
)
from fabfile.session.facts.manifest import Account, Directory, Manifest, Unit, text_file
from fabfile.session.facts.model import Facts, FirewallRulesFact
from tests.support.samples.cluster import AGENTS, CONTEXT, SECRETS, VERSIONS, active, bare_facts, desired_manifest, facts_for

NAMES = st.text("abcdefgh", min_size=1, max_size=3)
PATHS = st.lists(NAMES, min_size=1, max_size=3).map(lambda parts: "/" + "/".join(parts))
MODES = st.sampled_from(["0644", "0600", "0755", "4755"])
OWNERS = st.sampled_from(["root", "consul", "caddy"])
FILES = st.builds(text_file, PATHS, st.text(max_size=40), MODES, OWNERS, OWNERS)
UNITS = st.builds(Unit, NAMES.map(lambda n: f"{n}.service"), NAMES, NAMES)
MANIFESTS = st.builds(
    Manifest,
    st.lists(st.builds(Account, NAMES, PATHS), max_size=3, unique_by=lambda a: a.name).map(tuple),
    st.lists(st.builds(Directory, PATHS, MODES, OWNERS, OWNERS), max_size=2, unique_by=lambda d: d.path).map(tuple),
    st.lists(FILES, max_size=6, unique_by=lambda f: f.path).map(tuple),
    st.lists(UNITS, max_size=3, unique_by=lambda u: u.name).map(tuple),
)


def unit_plan(unit: Unit, **overrides: object) -> HostPlan:
    manifest = Manifest(units=(unit,))
    return diff_host("h1", manifest, replace(facts_for(manifest), **overrides))  # type: ignore[arg-type]


@given(MANIFESTS)
def test_host_in_desired_state_has_empty_plan(manifest: Manifest) -> None:
    plan = diff_host("h1", manifest, facts_for(manifest))
    assert plan.is_empty
    assert list(describe_host_plan(plan)) == []
    assert summarize_host_plan(plan) == "nothing"
    assert plan.missing_blobs() == ()


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("name", ["m1", "w1", "lb1", "mw1", "all1"])
def test_deployed_host_of_any_role_has_empty_plan(name: str, version: str) -> None:
    manifest = desired_manifest(name, version)
    assert diff_host(name, manifest, facts_for(manifest)).is_empty


@given(MANIFESTS, MANIFESTS)
def test_applying_file_changes_yields_desired_files(before: Manifest, after: Manifest) -> None:
    facts = facts_for(before)
    plan = diff_host("h1", after, facts)
    files = dict(facts.files)
    for item in plan.files:
        if item.desired is None:
            assert item.kind is ChangeKind.REMOVE
            del files[item.path]
        else:
            assert (item.kind is ChangeKind.CREATE) == (item.path not in files)
            files[item.path] = facts_for(Manifest(files=(item.desired,))).files[item.path]
    assert files == facts_for(after).files


@given(MANIFESTS, MANIFESTS)
def test_nonempty_plan_has_description_and_summary(before: Manifest, after: Manifest) -> None:
    plan = diff_host("h1", after, facts_for(before))
    assert plan.is_empty == (list(describe_host_plan(plan)) == [])
    assert plan.is_empty == (summarize_host_plan(plan) == "nothing")


def test_interrupted_commit_makes_plan_nonempty() -> None:
    """Even if the files match now, recovery would change them at the next boot."""
    manifest = Manifest(files=(text_file("/a", "a"),))
    assert not diff_host("h1", manifest, facts_for(manifest, pending="abc")).is_empty


def test_unmanaged_files_are_left_alone() -> None:
    files = facts_for(Manifest(files=(text_file("/etc/unmanaged", "x"),))).files
    assert diff_host("h1", Manifest(), bare_facts(files=files)).files == ()


def test_missing_file_is_not_removed_again() -> None:
    old = Manifest(files=(text_file("/etc/x", "x"),))
    assert diff_host("h1", Manifest(), facts_for(old, files={})).files == ()


UNIT = Unit("consul.service", "r1", "l1")


@pytest.mark.parametrize(
    ("overrides", "action"),
    [
        ({}, None),
        ({"units": {}}, UnitAction.START),
        ({"units": {}, "stamps": {}}, UnitAction.START),
        ({"units": {}, "stamps": {"consul.service": "r0 l1"}}, UnitAction.RESTART),
        ({"units": {}, "stamps": {"consul.service": "r1 l0"}}, UnitAction.RESTART),
        ({"units": {"consul.service": replace(active(), load="not-found", active="inactive")}}, UnitAction.START),
        ({"units": {"consul.service": replace(active(), active="failed", sub="failed")}}, UnitAction.RESTART),
        ({"units": {"consul.service": replace(active(), active="activating", sub="auto-restart")}}, UnitAction.RESTART),
        ({"stamps": {}}, UnitAction.RESTART),
        ({"stamps": {"consul.service": "r0 l1"}}, UnitAction.RESTART),
        ({"stamps": {"consul.service": "r0 l0"}}, UnitAction.RESTART),
        ({"stamps": {"consul.service": "r1 l0"}}, UnitAction.RELOAD),
        ({"units": {"consul.service": active(enabled=False)}}, UnitAction.START),
        ({"units": {"consul.service": active(enabled=True)}}, None),
    ],
)
def test_unit_action_depends_on_state_and_stamps(overrides: dict[str, object], action: UnitAction | None) -> None:
    """An absent unit is started. A failed unit or a changed restart stamp restarts; a changed reload stamp reloads.

    A unit whose file is missing may still run with its old configuration, so a start suffices only if the stamps match.
    """
    assert [u.action for u in unit_plan(UNIT, **overrides).units] == ([action] if action else [])


def test_flushed_or_modified_rules_reload_firewall() -> None:
    manifest = desired_manifest("w1")
    (digest,) = (f.sha256 for f in manifest.files if f.path == "/etc/nexus/firewall.nft")
    assert diff_host("w1", manifest, facts_for(manifest, rules=FirewallRulesFact(digest, "a", "a"))).is_empty
    plan = diff_host("w1", manifest, facts_for(manifest, rules=FirewallRulesFact(digest, "a", None)))
    assert list(describe_host_plan(plan)) == ["> reload nexus-firewall.service (its rules are not active)"]
    plan = diff_host("w1", manifest, facts_for(manifest, rules=FirewallRulesFact(digest, "a", "b")))
    assert list(describe_host_plan(plan)) == ["> reload nexus-firewall.service (the active rules were modified)"]


@pytest.mark.parametrize("unit_state", [{"enabled": False}, {"load": "not-found"}])
def test_flushed_rules_reload_running_unit_instead_of_start(unit_state: dict[str, Any]) -> None:
    """The unit is also disabled or its file is deleted. `systemctl start` has no effect on a running unit."""
    manifest = desired_manifest("w1")
    (digest,) = (f.sha256 for f in manifest.files if f.path == "/etc/nexus/firewall.nft")
    units = {**facts_for(manifest).units, "nexus-firewall.service": replace(active(), **unit_state)}
    plan = diff_host("w1", manifest, facts_for(manifest, units=units, rules=FirewallRulesFact(digest, "a", None)))
    assert [(u.action, u.reason) for u in plan.units] == [(UnitAction.RELOAD, "its rules are not active")]
    plan = diff_host("w1", manifest, facts_for(manifest, units=units, rules=FirewallRulesFact(digest, "a", "a")))
    assert [u.action for u in plan.units] == [UnitAction.START]


def test_outdated_unit_triggers_daemon_reload() -> None:
    manifest = desired_manifest("w1")
    units = facts_for(manifest).units
    changed = {**units, "consul.service": replace(active(), outdated=True)}
    plan = diff_host("w1", manifest, facts_for(manifest, units=changed))
    assert not plan.is_empty
    assert list(describe_host_plan(plan)) == [
        "> daemon-reload (systemd has not loaded the current unit file of consul.service)"
    ]
    assert summarize_host_plan(plan) == "daemon-reload"


def test_removed_unit_is_stopped() -> None:
    plan = diff_host("h1", Manifest(), facts_for(Manifest(units=(UNIT,))))
    assert [(u.action, u.name) for u in plan.units] == [(UnitAction.STOP, "consul.service")]


def test_failed_stop_is_retried() -> None:
    """A unit that failed to stop keeps its stamp, which is how the next plan finds it."""
    manifest = Manifest(files=(text_file("/a", "a"),))
    plan = diff_host("h1", manifest, facts_for(manifest, stamps={"caddy.service": "r l"}))
    assert [(u.action, u.name) for u in plan.units] == [(UnitAction.STOP, "caddy.service")]


def test_only_missing_accounts_are_created() -> None:
    manifest = Manifest(accounts=(Account("consul", "/c"), Account("caddy", "/d")))
    plan = diff_host("h1", manifest, facts_for(manifest, users=frozenset({"root", "caddy"})))
    assert list(describe_host_plan(plan)) == ["+ user consul"]


def test_only_missing_blobs_are_uploaded() -> None:
    """A blob that two files share is uploaded once."""
    a, b, c = text_file("/a", "same"), text_file("/b", "same"), text_file("/c", "there")
    plan = diff_host("h1", Manifest(files=(a, b, c)), bare_facts(store=frozenset({c.sha256})))
    assert [f.sha256 for f in plan.missing_blobs()] == [a.sha256]


def rows(plan: HostPlan, who: str = "ann@laptop deploy") -> list[list[str]]:
    return [line.split("\t") for line in render_actions(plan, who).splitlines()]


def test_first_deploy_action_list() -> None:
    assert rows(diff_host("lb1", desired_manifest("lb1"), bare_facts())) == [
        ["base", "-"],
        ["id", desired_manifest("lb1").id],
        ["operator", "ann@laptop deploy"],
        ["put", "/etc/nexus/host.json"],
        ["put", "/etc/systemd/system/nexus-recover.service"],
        ["put", "/etc/needrestart/conf.d/nexus.conf"],
        ["put", "/etc/nexus/firewall.nft"],
        ["put", "/usr/local/lib/nexus/firewall.sh"],
        ["put", "/etc/systemd/system/nexus-firewall.service"],
        ["put", "/etc/systemd/system/nftables.service.d/nexus-firewall.conf"],
        ["put", "/usr/local/lib/nexus/network.sh"],
        ["put", "/etc/systemd/system/nexus-network.service"],
        ["put", "/etc/nexus/secret-mesh-key"],
        ["put", "/etc/nexus/mesh.peers"],
        ["put", "/etc/systemd/system/nexus-mesh.service"],
        ["put", "/usr/local/bin/consul"],
        ["put", "/etc/consul.d/consul.hcl"],
        ["put", "/etc/consul.d/secret-tokens.hcl"],
        ["put", "/etc/consul.d/tls/ca.pem"],
        ["put", "/etc/consul.d/tls/cert.pem"],
        ["put", "/etc/consul.d/tls/secret-key.pem"],
        ["put", "/etc/consul.d/secret-gossip.hcl"],
        ["put", "/etc/systemd/system/consul.service"],
        ["put", "/usr/local/bin/caddy"],
        ["put", "/etc/caddy/Caddyfile"],
        ["put", "/etc/systemd/system/caddy.service"],
        ["put", "/etc/systemd/system/nexus-upstreams.service"],
        ["put", "/etc/nexus/router.json"],
        ["put", "/etc/nexus/secret-router-token"],
        ["put", "/usr/local/lib/nexus/reset-clients.sh"],
        ["put", "/etc/systemd/system/nexus-router.service"],
        ["put", "/usr/local/lib/nexus/instance-network.sh"],
        ["put", "/etc/systemd/system/nexus-dns.service"],
        ["put", "/usr/local/lib/nexus/images.sh"],
        ["put", "/etc/systemd/system/nexus-peer@.service"],
        ["put", "/etc/systemd/system/nexus-peer.socket"],
        ["put", "/usr/local/lib/nexus/nexus-agents.pyz"],
        ["put", "/etc/nexus/balancer.json"],
        ["put", "/etc/nexus/secret-balancer-token"],
        ["put", "/etc/systemd/system/nexus-balancer.service"],
        ["put", "/etc/nexus/delivery.json"],
        ["put", "/etc/nexus/secret-delivery-token"],
        ["put", "/etc/systemd/system/nexus-delivery.service"],
        ["put", "/etc/nexus/metrics.json"],
        ["put", "/etc/nexus/secret-metrics-token"],
        ["put", "/etc/systemd/system/nexus-metrics.service"],
        ["put", "/etc/nexus/gate.json"],
        ["put", "/etc/nexus/secret-gate-token"],
        ["put", "/usr/local/lib/nexus/gate-shell"],
        ["put", "/etc/systemd/system/nexus-gate.socket"],
        ["put", "/etc/systemd/system/nexus-gate.service"],
        ["check", "unit", "/etc/systemd/system/nexus-recover.service"],
        ["check", "nft", "/etc/nexus/firewall.nft"],
        ["check", "unit", "/etc/systemd/system/nexus-firewall.service"],
        ["check", "unit", "/etc/systemd/system/nexus-network.service"],
        ["check", "unit", "/etc/systemd/system/nexus-mesh.service"],
        ["check", "consul", "/etc/consul.d"],
        ["check", "unit", "/etc/systemd/system/consul.service"],
        ["check", "caddy", "/etc/caddy/Caddyfile"],
        ["check", "unit", "/etc/systemd/system/caddy.service"],
        ["check", "unit", "/etc/systemd/system/nexus-upstreams.service"],
        ["check", "unit", "/etc/systemd/system/nexus-router.service"],
        ["check", "unit", "/etc/systemd/system/nexus-dns.service"],
        ["check", "unit", "/etc/systemd/system/nexus-peer@.service"],
        ["check", "unit", "/etc/systemd/system/nexus-balancer.service"],
        ["check", "unit", "/etc/systemd/system/nexus-delivery.service"],
        ["check", "unit", "/etc/systemd/system/nexus-metrics.service"],
        ["check", "unit", "/etc/systemd/system/nexus-gate.service"],
        ["unit", "nexus-firewall.service", "start"],
        ["unit", "nexus-network.service", "start"],
        ["unit", "nexus-mesh.service", "start"],
        ["unit", "consul.service", "start"],
        ["unit", "nexus-upstreams.service", "start"],
        ["unit", "caddy.service", "start"],
        ["unit", "nexus-router.service", "start"],
        ["unit", "nexus-dns.service", "start"],
        ["unit", "nexus-peer.socket", "start"],
        ["unit", "nexus-balancer.service", "start"],
        ["unit", "nexus-delivery.service", "start"],
        ["unit", "nexus-metrics.service", "start"],
        ["end"],
    ]


def test_binary_upgrade_validates_config_and_restarts_unit() -> None:
    """The configuration is validated with the new binary even if it is unchanged."""
    before, after = desired_manifest("w1", "1.17.0"), desired_manifest("w1", "1.22.7")
    config = next(f for f in before.files if f.path.endswith("consul.hcl"))
    after = replace(after, files=tuple(config if f.path == config.path else f for f in after.files))
    assert rows(diff_host("w1", after, facts_for(before)))[3:] == [
        ["put", "/usr/local/bin/consul"],
        ["check", "consul", "/etc/consul.d"],
        ["unit", "consul.service", "restart"],
        ["end"],
    ]


_NEW = KeyPair("NEW\n", "NEW KEY\n")


@pytest.mark.parametrize(
    ("overrides", "action"),
    [
        ({"tokens": SECRETS.tokens | {"agent/lb1": Token("a", "new")}}, "reload"),
        ({"certs": SECRETS.certs | {"lb1": _NEW}}, "reload"),
        ({"trusted": (*SECRETS.trusted, _NEW.cert)}, "reload"),
        ({"trusted": (_NEW.cert,)}, "restart"),
        ({"gossip": "bmV3" * 11}, None),
    ],
)
def test_secret_change_restarts_consul_only_if_oldest_ca_is_removed(overrides: dict[str, Any], action: str | None) -> None:
    """New tokens and certificates need only a reload. Connections verified by a removed CA must be closed."""
    context = replace(CONTEXT, secrets=replace(SECRETS, **overrides))
    actions = rows(diff_host("lb1", desired_manifest("lb1", context=context), facts_for(desired_manifest("lb1"))))
    assert [r[2] for r in actions if r[:2] == ["unit", "consul.service"]] == ([action] if action else [])


@pytest.mark.parametrize(
    ("name", "units"),
    [
        ("w1", ["router", "worker", "delivery", "metrics"]),
        ("all1", ["router", "orchestrator", "worker", "balancer", "delivery", "metrics"]),
    ],
)
def test_new_agent_build_restarts_only_agents(name: str, units: list[str]) -> None:
    context = replace(CONTEXT, agents=replace(AGENTS, sha256="b0" * 32))
    assert rows(diff_host(name, desired_manifest(name, context=context), facts_for(desired_manifest(name))))[3:] == [
        ["put", "/usr/local/lib/nexus/nexus-agents.pyz"],
        *(["unit", f"nexus-{agent}.service", "restart"] for agent in units),
        *([["unit", "nexus-files.socket", "restart"]] if "orchestrator" in units else []),
        ["end"],
    ]


def test_removed_role_drops_its_files_and_stops_its_units() -> None:
    plan = diff_host("h", desired_manifest("mw1"), facts_for(desired_manifest("all1")))
    actions = rows(plan)
    assert [r[1] for r in actions if r[0] == "drop"] == [
        "/usr/local/bin/caddy",
        "/etc/caddy/Caddyfile",
        "/etc/systemd/system/caddy.service",
        "/etc/systemd/system/nexus-upstreams.service",
        "/etc/nexus/balancer.json",
        "/etc/nexus/secret-balancer-token",
        "/etc/systemd/system/nexus-balancer.service",
    ]
    stopped = [r[1] for r in actions if r[::2] == ["unit", "stop"]]
    assert stopped == ["caddy.service", "nexus-balancer.service", "nexus-upstreams.service"]


@given(st.text())
def test_operator_name_cannot_break_action_list(who: str) -> None:
    """Any account name or command must remain one field on one line."""
    plan = diff_host("h1", Manifest(), bare_facts())
    lines = render_actions(plan, who).split("\n")
    assert len(lines) == 5
    assert lines[2].startswith("operator\t")
    assert lines[2].count("\t") == 1
    assert lines[3:] == ["end", ""]


@given(MANIFESTS, MANIFESTS)
def test_plan_records_base_generation(before: Manifest, after: Manifest) -> None:
    """A host that has changed since can then reject the plan."""
    facts: Facts = facts_for(before)
    plan = diff_host("h1", after, facts)
    assert (plan.base, plan.is_recorded) == (before.id, before.id == after.id)
    assert rows(plan)[0] == ["base", before.id]


def test_unconfirmed_firewall_rules_are_reloaded() -> None:
    """Otherwise a deploy after an interrupted one would succeed, and the rules would revert seconds later."""
    manifest = desired_manifest("w1")
    plan = diff_host("w1", manifest, facts_for(manifest, firewall_rollback_armed=True))
    assert [(u.action, u.name) for u in plan.units] == [(UnitAction.RELOAD, "nexus-firewall.service")]
