"""Which hosts have the file service, and what it knows."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from fabfile.deploy.plan.diff import UnitAction, diff_host
from fabfile.session.facts.paths import FILES_PATHS, FILES_SETTINGS_FILE, FILES_SOCKET
from fabfile.session.network.checks import missing_packages
from tests.support.samples.cluster import CLUSTER, SECRETS, bare_facts, desired_manifest, facts_for
from tests.unit.health.test_model import all_facts, evaluate


@pytest.mark.parametrize(("host", "mesh", "is_needed"), [("m1", True, True), ("all1", False, False), ("w1", True, False)])
def test_only_managers_with_other_hosts_need_the_package(host: str, mesh: bool, is_needed: bool) -> None:
    facts = bare_facts(lacks=frozenset({"cryptography"}))
    assert missing_packages(CLUSTER.host(host), facts, mesh) == (("python3-cryptography",) if is_needed else ())


def test_settings_have_only_derived_secrets() -> None:
    text = next(file.content or b"" for file in desired_manifest("m1").files if file.path == FILES_SETTINGS_FILE).decode()
    assert json.loads(text)["hosts"].keys() == {"w1", "lb1", "mw1", "all1"}
    assert not any(
        secret in text for secret in (str(SECRETS.snapshots), *(token.secret for token in SECRETS.tokens.values()))
    )


def test_demoted_manager_loses_the_file_service() -> None:
    plan = diff_host("h", desired_manifest("w1"), facts_for(desired_manifest("mw1")))
    assert {change.path for change in plan.files if change.desired is None} >= set(FILES_PATHS)
    assert {unit.name: unit.action for unit in plan.units}[FILES_SOCKET] is UnitAction.STOP


def test_missing_socket_is_a_problem() -> None:
    assert evaluate().problems == ()
    deployed = replace(all_facts()["m1"], units={})
    assert f"m1: {FILES_SOCKET} is absent" in evaluate(facts=all_facts(m1=deployed)).problems
