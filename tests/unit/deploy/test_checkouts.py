"""Test which checkouts may deploy an application without accepting a risk, with real Git repositories."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.common.refusals import Refusal
from fabfile.config.model.application import with_application
from fabfile.config.model.cluster import KeyLogin
from fabfile.config.model.service import Published
from fabfile.deploy.checkouts import application_checkout_risks, describe_checkout, record_without_changes
from fabfile.deploy.delivery.application_build import ApplicationBuild
from fabfile.deploy.plan.application import check_conflicts
from fabfile.deploy.plan.model import Supply
from fabfile.deploy.prepare_application import plan_application
from fabfile.session.state.inventory import check_hosts_listed
from fabfile.session.workspace.services_file import parse_services_text
from nexus_agents.protocol.application_record import ApplicationRecord
from tests.support.refusals import refused
from tests.support.samples.cluster import CLUSTER, SECRETS
from tests.support.samples.plans import no_databases, parse_application, published_applications
from tests.unit.session.workspace.test_git import clone, commit, git

KEY = KeyLogin("ci", "shop")


@dataclass
class Deploys:
    """The published state, as successive deploys leave it."""

    published: Published = field(default_factory=Published)

    def risks(self, directory: Path, environment: str = "", key: KeyLogin | None = None) -> list[str]:
        """Return the IDs of a deploy's risks, and apply it if there are none."""
        file, published = directory / "services.yml", self.published
        services = parse_services_text(file.read_text(), file, environment=environment)
        record, ancestry = describe_checkout(services, published.records.get(services.app, ApplicationRecord()), key)
        cluster = replace(CLUSTER, deploy_key=key)
        plan = plan_application(
            cluster, ApplicationBuild(services), no_databases(published, SECRETS), facts={}, record=record, supply=Supply()
        )
        risks = application_checkout_risks(cluster, plan, ancestry, published)
        if not risks and (stored := plan.after.record if plan.publishes else record_without_changes(plan, ancestry)):
            self.published = replace(
                with_application(published, plan.after), records={**published.records, services.app: stored}
            )
        return [risk.id for risk in risks]


def edit(directory: Path, version: str, app: str = "app: shop") -> Path:
    text = f"{app}\nservices: {{web: {{command: [run, {version}]}}}}\n"
    (directory / "services.yml").write_text(text + ("environments: {staging: {}}\n" if app else ""))
    return directory


def release(directory: Path, version: str, app: str = "app: shop") -> Path:
    commit(edit(directory, version, app), version)
    return directory


def new_repository(directory: Path, app: str = "app: shop") -> Path:
    git(directory.parent, "init", "-q", "-b", "main", directory.name)
    return release(release(directory, directory.name, app), f"{directory.name}-1", app)


@pytest.fixture
def ann(tmp_path: Path) -> Path:
    return new_repository(tmp_path / "ann")


@pytest.fixture
def deploys(ann: Path) -> Deploys:
    deploys = Deploys()
    assert not deploys.risks(ann)
    return deploys


@pytest.mark.parametrize("options", [(), ("--depth=1",)])
def test_local_commit_does_not_hide_a_missing_one(ann: Path, deploys: Deploys, options: tuple[str, ...]) -> None:
    bo = clone(ann, "bo", *options)
    assert not deploys.risks(release(ann, "restricted"))
    commit(bo, "readme")
    assert deploys.risks(bo) == ["behind:shop"]
    git(bo, "pull", "-q", "--rebase")
    assert not deploys.risks(release(bo, "next"))


def test_environment_may_switch_branches_but_not_repositories(ann: Path, deploys: Deploys) -> None:
    for checkout in (release(clone(ann, "bo"), "one"), release(clone(ann, "cy"), "two"), ann):
        assert not deploys.risks(checkout, "staging")
    assert deploys.risks(new_repository(ann.with_name("other")), "staging") == ["unrelated:shop-staging"]


def test_only_the_checkout_that_deployed_a_commit_may_amend_it(ann: Path, deploys: Deploys) -> None:
    for checkout, expected in ((clone(ann, "bo"), ["behind:shop"]), (ann, [])):
        for version in ("typo", "fixed"):
            git(edit(checkout, version), "commit", "-qa", "--amend", "--no-edit")
        assert deploys.risks(checkout) == expected


def test_other_branch_of_the_checkout_that_deployed_is_behind(ann: Path, deploys: Deploys) -> None:
    git(ann, "checkout", "-q", "-b", "old", "HEAD~1")
    commit(ann, "readme")
    assert deploys.risks(ann) == ["behind:shop"]


def test_rebased_commit_is_contained(ann: Path, deploys: Deploys) -> None:
    bo = release(clone(ann, "bo"), "hotfix")
    assert not deploys.risks(bo)
    commit(ann, "readme")
    git(bo, "pull", "-q", "--rebase")
    assert not deploys.risks(release(bo, "next"))


def test_squashed_branch_is_contained(ann: Path, deploys: Deploys) -> None:
    bo = release(release(clone(ann, "bo"), "one"), "two")
    assert not deploys.risks(bo)
    git(ann, "pull", "-q", "--squash", "--no-rebase", str(bo))
    git(ann, "commit", "-qm", "Squashed")
    assert not deploys.risks(clone(release(ann, "next"), "ci"))


def test_unpushed_commit_that_changed_nothing_does_not_block_ci(ann: Path, deploys: Deploys) -> None:
    commit(bo := clone(ann, "bo"), "readme")
    assert not deploys.risks(bo)
    assert not deploys.risks(clone(release(ann, "next"), "ci"))


def test_uncommitted_edit_is_protected_from_other_checkouts_until_it_is_committed(ann: Path, deploys: Deploys) -> None:
    bo = clone(ann, "bo")
    for version in ("restricted", "ann-1", "restricted"):
        assert not deploys.risks(edit(ann, version))
    assert deploys.risks(bo) == ["behind:shop"]
    commit(bo, "readme")
    assert deploys.risks(bo) == ["behind:shop"]
    assert not deploys.risks(clone(release(ann, "more-restricted"), "ci"))


def test_shallow_clone_deploys_only_from_the_same_repository(ann: Path, deploys: Deploys) -> None:
    stranger = clone(new_repository(ann.with_name("other")), "stranger", "--depth=1")
    for job in ("first", "second"):  # after a complete clone, and after a shallow one
        assert deploys.risks(stranger) == ["unrelated:shop"]
        for step in "abc":
            release(ann, job + step)
        assert not deploys.risks(clone(ann, job, "--depth=1"))


def test_protocol_and_credentials_do_not_make_another_repository(ann: Path, deploys: Deploys) -> None:
    git(ann, "remote", "add", "origin", "git@work:Acme/shop.git")
    assert not deploys.risks(release(ann, "a"))
    ci = clone(release(release(release(ann, "b"), "c"), "d"), "ci", "--depth=1")
    git(ci, "remote", "set-url", "origin", "https://job:token@git.example.org/acme/shop")
    assert not deploys.risks(ci)


@pytest.mark.parametrize(
    ("old", "new", "risk"),
    [("", "app: shop", "rename:default:shop"), ("app: shop", "", "rename:shop:default"), ("app: a", "app: b", "rename:a:b")],
)
def test_changing_app_is_a_risk(tmp_path: Path, old: str, new: str, risk: str) -> None:
    deploys, project = Deploys(), new_repository(tmp_path / "project", old)
    assert not deploys.risks(project)
    assert deploys.risks(clone(release(project, "renamed", new), "ci")) == [risk]


def test_application_in_another_directory_or_repository_is_no_rename(ann: Path, deploys: Deploys) -> None:
    (ann / "blog").mkdir()
    assert not deploys.risks(release(ann / "blog", "blog", "app: blog"))
    assert not deploys.risks(new_repository(ann.with_name("wiki"), "app: wiki"))


def test_removal_drops_only_the_named_host() -> None:
    check_hosts_listed(CLUSTER, ["m1", "w8"], "w8")
    with refused(Refusal.UNLISTED_MEMBER, naming="w9"):
        check_hosts_listed(CLUSTER, ["w8", "w9"], "w8")


def test_renamed_application_with_a_domain_is_referred_to_the_guide() -> None:
    web = {"image": "web:1", "port": 80, "domain": "a.test"}
    with pytest.raises(InputError) as caught:
        check_conflicts(parse_application("new", web=web), published_applications(parse_application("old", web=web)))
    assert "docs/guides/applications.md" in caught.value.hint


def test_copy_without_git_may_replace_only_another_such_copy(deploys: Deploys, tmp_path: Path) -> None:
    (copy := tmp_path / "unpacked").mkdir()
    assert deploys.risks(edit(copy, "old")) == ["unrelated:shop"]
    for version in ("one", "two"):
        assert not deploys.risks(edit(copy, version, "app: blog"))


@pytest.mark.parametrize("change", [edit, release])
def test_own_changes_do_not_hide_those_that_a_key_has_not_committed(ann, deploys, change):
    holder = clone(ann, "holder")
    assert not deploys.risks(edit(holder, "hotfix"), key=KEY)
    record = deploys.published.records["shop"]  # as if the edit had been to the code
    record = replace(record, commit=replace(record.commit, has_edited_services=False))
    deploys.published = replace(deploys.published, records={"shop": record})
    assert deploys.risks(change(ann, "other")) == ["behind:shop"]


def test_deploy_without_changes_leaves_the_code_of_a_key_protected(ann):
    deploys, stale = Deploys(), clone(ann, "stale")
    assert not deploys.risks(clone(release(ann, "by-key"), "ci"), "staging", KEY)
    commit(ann, "readme")
    assert not deploys.risks(ann, "staging")
    assert deploys.risks(stale, "staging") == ["behind:shop-staging"]


def test_revert_from_a_shallow_clone_is_no_squash_merge(ann, deploys):
    for version in ("good", "bad", "worse"):
        release(ann, version)
    assert not deploys.risks(clone(ann, "first-job", "--depth=1"), key=KEY)
    commit(bo := clone(ann, "bo"), "local")
    git(ann, "revert", "--no-edit", "HEAD", "HEAD~1")
    assert not deploys.risks(clone(ann, "second-job", "--depth=1"), key=KEY)
    assert deploys.risks(bo) == ["behind:shop"]
