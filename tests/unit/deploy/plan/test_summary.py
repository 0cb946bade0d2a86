"""The summary of a plan is short, and still shows what is disruptive."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from fabfile.deploy.plan.diff import diff_host
from fabfile.deploy.plan.model import ClusterPlan
from fabfile.deploy.plan.summary import disruptions, host_summaries
from fabfile.deploy.views import plan_lines, summary_lines
from fabfile.session.facts.manifest import Manifest
from fabfile.session.facts.model import Facts
from fabfile.session.facts.paths import CONSUL_CONFIG_FILE
from tests.support.samples.cluster import CLUSTER, CONTEXT, bare_facts, desired_manifest, facts_for
from tests.support.samples.plans import cluster_plan, deploy_plan


def manifest(**settings: Any) -> Manifest:
    return desired_manifest("w1", context=replace(CONTEXT, cluster=replace(CLUSTER, **settings)))


def plan_for(facts: Facts, desired: Manifest | None = None) -> ClusterPlan:
    plans = {"w1": diff_host("w1", desired or manifest(), facts)}
    return cluster_plan({"w1": facts}, plans)


def test_new_host_takes_one_line_and_announces_the_firewall() -> None:
    plan = deploy_plan(plan_for(bare_facts()))
    _, host, firewall = summary_lines(plan)
    assert host.startswith("  + w1  new worker at ")
    assert firewall == "  ! w1: the firewall closes all ports except 22/tcp, 8302/udp"
    assert len(list(plan_lines(plan, diffs=True, verbose=False))) < 10 < len(list(plan_lines(plan, diffs=False)))


@pytest.mark.parametrize(("is_new", "text"), [(False, "overwrites a manual edit of"), (True, "replaces the existing")])
def test_overwritten_file_is_named_and_plan_shows_its_diff(is_new: bool, text: str) -> None:
    facts = facts_for(manifest())
    edit = {CONSUL_CONFIG_FILE: replace(facts.files[CONSUL_CONFIG_FILE], sha256="0" * 64, content=b"mine\n")}
    plan = deploy_plan(plan_for(bare_facts(files=edit) if is_new else replace(facts, files={**facts.files, **edit})))
    assert f"  ! w1: {text} {CONSUL_CONFIG_FILE}" in summary_lines(plan)
    assert "      -mine" in plan_lines(plan, diffs=True, verbose=False)


def test_upgrade_names_the_version_and_the_restart() -> None:
    plan = plan_for(facts_for(desired_manifest("w1", "1.20.0")), desired_manifest("w1", "1.21.0"))
    [line] = host_summaries(plan)
    assert "1.21.0" in line
    assert "restart consul" in line
    assert list(disruptions(plan)) == []


def test_hosts_with_equal_changes_share_a_line() -> None:
    plan = plan_for(facts_for(manifest(firewall=False)))
    [line] = host_summaries(replace(plan, host_plans=dict.fromkeys(("w1", "w2"), plan.host_plans["w1"])))
    assert line.startswith("~ w1, w2  ")


def test_lost_role_names_removals_stops_and_closed_ports() -> None:
    text = "\n".join(summary_lines(deploy_plan(plan_for(facts_for(desired_manifest("lb1"))))))
    for part in ("; remove ", "Caddyfile", "; stop caddy, nexus-balancer", "closes 80/tcp", "closes 443/tcp"):
        assert part in text


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ({}, {"admin_from": ("192.0.2.0/24",)}, ["the firewall restricts 22/tcp to 192.0.2.0/24"]),
        ({"admin_from": ("192.0.2.0/24",)}, {"admin_from": ("fd00::/8",)}, ["the firewall restricts 22/tcp to fd00::/8"]),
        ({"admin_from": ("192.0.2.0/24",)}, {}, []),
        ({"firewall": False}, {}, ["the firewall closes all ports except 22/tcp, 8302/udp"]),
        ({}, {"firewall": False}, ["the managed firewall no longer blocks incoming traffic"]),
    ],
)
def test_firewall_changes(before: dict[str, Any], after: dict[str, Any], expected: list[str]) -> None:
    plan = plan_for(facts_for(manifest(**before)), manifest(**after))
    assert list(disruptions(plan)) == [f"! w1: {text}" for text in expected]
