"""Pull and push the cluster's state, with the real script."""

from __future__ import annotations

import shutil
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from threading import Event
from typing import Any
from unittest.mock import MagicMock

import pytest

from fabfile.common.errors import RefusedError
from fabfile.common.refusals import Refusal
from fabfile.config.model.application import ApplicationState
from fabfile.config.model.cluster import Cluster
from fabfile.operations.apps import operations as apps
from fabfile.session.context import Session
from fabfile.session.ssh.fleet import shared_remote
from fabfile.session.ssh.remote import Remote
from fabfile.session.state.inventory import load_deployed_cluster
from fabfile.session.state.operations import (
    ClusterVault,
    pull_state,
    push_history,
    push_inventory,
    push_state,
    require_current_state,
    retain_managers,
)
from fabfile.session.workspace.state import StateDirectory
from fabfile.session.workspace.vault.export import export_state, import_state
from fabfile.session.workspace.vault.service_secrets import app_secret_names, load_service_secrets, set_secret
from fabfile.session.workspace.vault.store import Vault
from tests.integration.session.state.conftest import MANAGERS, Site
from tests.support.refusals import refused


@pytest.fixture
def ann(site: Site) -> Cluster:
    """The operator who has deployed the cluster."""
    cluster = site.operator("ann")
    site.deploy(cluster)
    return cluster


def store(cluster: Cluster, name: str) -> None:
    pull_state(cluster)
    set_secret(cluster, name, "value", 1, vault=ClusterVault(cluster))


def names(cluster: Cluster) -> set[str]:
    pull_state(cluster)
    return set(load_service_secrets(cluster).values)


def rotate(cluster: Cluster) -> None:
    pull_state(cluster)
    ClusterVault(cluster).update(lambda secrets: replace(secrets, gossip="new", serial=secrets.serial + 1))


def test_fresh_clone_gets_everything_without_waiting_for_a_hung_manager(
    site: Site, ann: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    StateDirectory(ann.state).save_versions({"consul": "1.22.7"})
    site.deploy(ann)
    StateDirectory(ann.state).save_verified_at(5.0)
    push_history(ann)
    run, released, bo = Remote.run, Event(), site.operator("bo")

    def hang(remote: Remote, *args: Any, **kwargs: Any) -> Any:
        return released.wait() if remote.host.name == "m1" else run(remote, *args, **kwargs)

    monkeypatch.setattr(Remote, "run", hang)
    assert pull_state(bo) == []
    released.set()
    assert Vault(bo.state).load() == Vault(ann.state).load()
    for name in ("cluster.json", "versions.json", "verified.json"):
        assert (bo.state / name).read_bytes() == (ann.state / name).read_bytes()
    assert {host: site.file(host).stat().st_mode & 0o777 for host in site.versions()} == dict.fromkeys(MANAGERS, 0o600)
    opened = shared_remote(bo, bo.host("m2"))
    assert Session(bo)["m2"] is opened


def test_manager_that_missed_a_change_is_outvoted_and_updated(site: Site, ann: Cluster) -> None:
    site.down = {"m1"}
    rotate(ann)
    site.down = {"m3"}
    bo = site.operator("bo")
    pull_state(bo)
    assert Vault(bo.state).load() == Vault(ann.state).load()
    site.down = {"m2", "m3"}
    assert len(pull_state(bo)) == 1
    assert Vault(bo.state).load() == Vault(ann.state).load()
    site.down = set()
    site.deploy(bo)
    assert len(set(site.versions().values())) == 1


def test_minority_allows_a_repair_but_no_change(site: Site, ann: Cluster) -> None:
    site.down, before = {"m2", "m3"}, site.versions()
    site.deploy(ann)
    with refused(Refusal.STATE_WITHOUT_MAJORITY, naming="m3"):
        store(ann, "A")
    with refused(Refusal.STATE_WITHOUT_MAJORITY):
        require_current_state(ann)
    with pytest.raises(RefusedError, match=r"\nm3: (?!m3)"):
        require_current_state(ann)
    site.down = set(MANAGERS)
    with refused(Refusal.STATE_WITHOUT_MAJORITY):
        store(ann, "A")
    site.down = set()
    with refused(Refusal.STATE_WITHOUT_MAJORITY):  # an outdated hosts.yml
        store(site.operator("bo", ["m1"]), "A")
    assert (site.versions(), names(ann)) == (before, set())


def test_last_survivor_suffices_once_the_lost_managers_have_left_consul(site: Site, ann: Cluster) -> None:
    site.down = {"m2", "m3"}
    retain_managers(ann, {"m1"})
    store(ann, "A")
    site.down = set()
    site.deploy(ann)
    assert (names(site.operator("bo")), len(set(site.versions().values()))) == ({"A"}, 1)


def test_one_full_disk_blocks_nothing(site: Site, ann: Cluster) -> None:
    site.full = {"m1"}
    store(ann, "A")
    assert names(site.operator("bo")) == {"A"}
    assert not list(site.file("m1").parent.glob("*.new*"))


def test_diverged_copies_are_refused_until_a_majority_decides(site: Site, ann: Cluster) -> None:
    site.full = {"m2", "m3"}
    with refused(Refusal.STATE_WITHOUT_MAJORITY):
        store(ann, "LOST")
    site.full, site.down = set(), {"m1"}
    store(ann, "KEPT")
    site.down, bo = {"m3"}, site.operator("bo")
    with refused(Refusal.STATE_CONFLICT, naming=("m1", "m2")):
        pull_state(bo)
    site.down = set()
    store(bo, "NEXT")
    assert (names(ann), len(set(site.versions().values()))) == ({"KEPT", "NEXT"}, 1)


def test_concurrent_changes_all_survive(site: Site, ann: Cluster) -> None:
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda name: store(site.operator(name), name), "ABC"))
    assert names(ann) == set("ABC")


def test_planned_keys_stay_local_and_yield_to_a_rotation(site: Site, ann: Cluster) -> None:
    bo = site.operator("bo", settings="metrics_from: [198.18.0.0/24]\n")
    pull_state(bo)
    planned = Vault(bo.state).ensure(bo)
    store(bo, "A")
    assert names(ann) == {"A"}
    assert Vault(ann.state).ensure(ann).certs.keys() < planned.certs.keys()
    store(ann, "B")
    push_state(bo, planned)
    assert (names(ann), Vault(ann.state).load()) == ({"A", "B"}, Vault(bo.state).load())
    rotate(ann)
    with refused(Refusal.SECRETS_OUTDATED):
        push_state(bo, planned)


def test_only_current_managers_have_a_copy(site: Site) -> None:
    one, three = site.operator("ann", ["m1"]), site.operator("ann")
    store(one, "EARLY")
    assert not site.versions()
    site.deploy(one)
    push_state(three, Vault(three.state).ensure(three))
    assert list(site.versions()) == ["m1"]  # the others may still fail to join
    push_inventory(three, three.hosts)
    site.file("m2").unlink()  # as host.replace cleans it
    store(three, "LATE")
    assert list(site.versions()) == ["m1", "m3"]
    push_state(one, Vault(one.state).ensure(one), demoted=[one.host("m3")])
    assert (list(site.versions()), names(site.operator("bo", ["m1"]))) == (["m1"], {"EARLY", "LATE"})


def test_corrupt_files_are_repaired_and_newer_ones_refused(site: Site, ann: Cluster) -> None:
    secrets = Vault(ann.state).load()
    for file in (site.file("m1"), *(ann.state / name for name in ("secrets.json", "cluster.json", "replicated.json"))):
        file.write_bytes(file.read_bytes()[:20])
    site.deploy(ann)
    assert (Vault(ann.state).load(), site.file("m1").stat().st_size) == (secrets, site.file("m2").stat().st_size)
    for file in map(site.file, MANAGERS):
        file.write_bytes(file.read_bytes().replace(b'{"format": ', b'{"format": 9'))
    with refused(Refusal.CLUSTER_FORMAT):
        pull_state(site.operator("bo"))


def test_other_cluster_replaces_only_secrets_that_were_never_deployed(site: Site, ann: Cluster) -> None:
    draft = site.operator("bo")
    set_secret(draft, "DRAFT", "value", 1)
    assert len(pull_state(draft)) == 1
    assert Vault(draft.state).load() == Vault(ann.state).load()
    assert "DRAFT" in (draft.state / "before-import-1/secrets.json").read_text()
    for host in MANAGERS:
        site.file(host).unlink()
    site.deploy(site.operator("cy"))
    theirs, mine = site.versions(), Vault(ann.state).ensure(ann)
    with refused(Refusal.STATE_WITHOUT_MAJORITY):
        site.deploy(ann)
    assert (site.versions(), Vault(ann.state).load()) == (theirs, mine)


@pytest.mark.slow
def test_export_restores_lost_managers_but_never_rewinds_running_ones(site: Site, ann: Cluster) -> None:
    export = site.root / "export.age"
    export.write_bytes(export_state(ann.state, "passphrase"))
    store(ann, "LATER")
    import_state(export, ann.state, "passphrase", replace=True)
    assert names(ann) == {"LATER"}
    for directory in (*MANAGERS, "ann"):
        shutil.rmtree(site.root / directory)
    import_state(export, ann.state, "passphrase", replace=False)
    store(ann, "NEW_BUCKET_KEY")
    site.deploy(ann)
    assert names(site.operator("bo")) == {"NEW_BUCKET_KEY"}


def test_value_that_a_colleague_has_just_set_is_not_lost(site: Site, ann: Cluster) -> None:
    store(bo := site.operator("bo"), "DB")
    with refused(Refusal.CONCURRENT_CHANGE, naming="DB"):
        set_secret(ann, "DB", "other", 2, vault=ClusterVault(ann), overwrite=False)
    set_secret(ann, "DB", "other", 2, vault=ClusterVault(ann))
    assert (names(bo), load_service_secrets(bo, previous=True).values["DB"].value) == ({"DB"}, "value")


def test_secret_of_a_newer_hosts_file_is_not_the_default_applications(site: Site, ann: Cluster) -> None:
    push_inventory(replace(ann, text=ann.text + "\nregistries: {a.example: {username: u, password: PULL}}\n"), ann.hosts)
    bo = site.operator("bo")
    for name in ("PULL", "DB"):
        store(bo, name)
    assert app_secret_names(bo, "default", load_deployed_cluster(bo)) == ("DB",)


def test_removed_application_loses_its_secrets_on_the_managers(
    site: Site, ann: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_secret(ann, "DB", "value", 1, "shop", vault=ClusterVault(ann))
    for name in ("application_lock", "store"):
        monkeypatch.setattr(Session, name, MagicMock())
    monkeypatch.setattr(apps, "fetch_application", lambda _, name: ApplicationState(name=name))
    apps._forget(Session(ann), ApplicationState(name="shop"), ["DB"], "app.remove shop")
    bo = site.operator("bo")
    pull_state(bo)
    assert not load_service_secrets(bo, "shop").values
