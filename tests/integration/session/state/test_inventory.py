"""Test that an outdated hosts.yml cannot undo another operator's deploy unnoticed."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.common.refusals import Refusal
from fabfile.config.model.ancestry import Ancestry
from fabfile.config.model.cluster import Cluster
from fabfile.deploy.data_risks import find_deploy_risks, refuse_outdated_hosts, refuse_undeployed_edits
from fabfile.session.state.inventory import as_successor
from fabfile.session.state.model import DeployedInventory, Endpoint
from fabfile.session.state.operations import compare_hosts_file, pull_state, push_inventory
from tests.integration.session.state.conftest import Site
from tests.support.refusals import refused
from tests.support.samples.plans import cluster_plan, deploy_plan
from tests.unit.session.workspace.test_git import git

OLD, NEW, EDITED = "", "domain: new.test\n", "domain: edited.test\n"


@pytest.fixture(autouse=True)
def _two_deploys(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fabfile.session.workspace.git._GIT_TIMEOUT", 60)
    for settings in (OLD, NEW):
        site.deploy(site.operator("ann", settings=settings))


def is_hosts_file_behind(cluster: Cluster) -> bool:
    return compare_hosts_file(cluster).is_outdated


def commit(cluster: Cluster) -> None:
    project = cluster.source.parent
    project.mkdir(exist_ok=True)
    cluster.source.write_text(cluster.text)
    for arguments in (("init", "-q"), ("add", "hosts.yml"), ("commit", "-qm", "Change")):
        git(project, *arguments)


def test_superseded_file_is_a_risk_and_does_not_replace_the_stored_one(site: Site) -> None:
    bo, before = site.operator("bo", settings=OLD), site.versions()
    pull_state(bo)
    with refused(Refusal.DATA_AT_RISK, naming="behind:hosts.yml"):
        refuse_outdated_hosts(bo)
    plan = cluster_plan({}, {}, cluster=bo)
    assert not find_deploy_risks(deploy_plan(plan))
    assert [r.id for r in find_deploy_risks(deploy_plan(replace(plan, host_changes=("- w2",))))] == ["behind:hosts.yml"]
    push_inventory(bo, bo.hosts, unless_behind=True)
    assert site.versions() == before


def test_checkout_that_had_the_deployed_file_may_return_to_an_earlier_one(site: Site) -> None:
    pull_state(site.operator("bo", settings=NEW))
    assert not any(is_hosts_file_behind(site.operator(name, settings=OLD)) for name in ("ann", "bo"))


def test_edit_is_behind_until_the_history_has_the_deployed_file(site: Site) -> None:
    edited = site.operator("bo", settings=EDITED)
    assert not is_hosts_file_behind(edited), "without Git, nothing is known"
    commit(site.operator("bo", settings=OLD))
    assert is_hosts_file_behind(edited)
    for settings in (NEW, OLD):  # a pull, and a revert
        commit(site.operator("bo", settings=settings))
        assert not is_hosts_file_behind(edited)


def test_command_without_a_plan_refuses_to_apply_an_edit(site: Site) -> None:
    commented, edited = (site.operator("bo", settings=text) for text in (f"{NEW}# a comment\n", EDITED))
    pull_state(commented)
    refuse_undeployed_edits(commented)
    with refused(Refusal.UNDEPLOYED_EDITS, naming="domain"):
        refuse_undeployed_edits(edited)
    with refused(Refusal.UNDEPLOYED_EDITS, naming="https.authority"):
        refuse_undeployed_edits(replace(edited, acme_authority="https://ca.example.org/directory"))
    smaller = replace(commented, hosts=commented.hosts[:-1])
    refuse_undeployed_edits(smaller, except_host=commented.hosts[-1].name)
    with refused(Refusal.UNDEPLOYED_EDITS, naming=commented.hosts[-1].name):
        refuse_undeployed_edits(smaller)


def test_hosts_that_a_deploy_did_not_reach_keep_their_address_and_keys() -> None:
    def inventory(w2: str, *keys: str) -> DeployedInventory:
        endpoints = {"m1": Endpoint(hostname="a", port=22, user="ops"), "w2": Endpoint(hostname=w2, port=2222, user="ops")}
        return DeployedInventory(text="", endpoints=endpoints, host_keys=keys)

    stored = inventory("b", "[b]:2222 ssh-ed25519 B", "a ssh-ed25519 OLD")
    successor = as_successor(inventory("unknown-alias", "a ssh-ed25519 NEW"), stored, ["m1"])
    assert successor == inventory("b", "[b]:2222 ssh-ed25519 B", "a ssh-ed25519 NEW")


def test_checkout_that_returns_to_an_older_commit_is_behind(site: Site) -> None:
    old, new = (site.operator("bo", settings=settings) for settings in (OLD, NEW))
    commit(old)
    commit(new)
    pull_state(new)
    assert not is_hosts_file_behind(old), "an edit"
    git(old.source.parent, "checkout", "-q", "HEAD~1")
    assert is_hosts_file_behind(old)


def test_committed_edit_of_an_old_file_is_behind_until_it_has_the_deployed_change(site: Site) -> None:
    """The deployed text itself is never committed, as when an operator edits the file again after add-worker."""
    for settings, is_behind in ((OLD, True), ("# a comment\n", True), (EDITED, True), (f"# a comment\n{NEW}", False)):
        commit(bo := site.operator("bo", settings=settings))
        assert is_hosts_file_behind(bo) is is_behind


def test_file_of_another_repository_is_unrelated(site: Site) -> None:
    commit(ann := site.operator("ann", settings=EDITED))
    site.deploy(ann)
    commit(bo := site.operator("bo", settings="domain: other.test\n"))
    assert compare_hosts_file(bo) is Ancestry.UNRELATED


def test_checkout_may_amend_the_file_that_it_deployed(site: Site) -> None:
    for settings in (NEW, EDITED):
        commit(ann := site.operator("ann", settings=settings))
    site.deploy(ann)
    amended = site.operator("ann", settings="domain: amended.test\n")
    amended.source.write_text(amended.text)
    git(amended.source.parent, "commit", "-qa", "--amend", "--no-edit")
    assert not is_hosts_file_behind(amended)
