"""Keep the cluster's secrets off the disk, except on a machine that deploys the hosts."""

from __future__ import annotations

import shutil
import tempfile
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Cluster
from fabfile.session.console.inputs import load_inventory
from fabfile.session.ssh.remote import Remote
from fabfile.session.state.operations import ClusterVault, pull_state, push_inventory
from fabfile.session.workspace.maintenance_history import read_maintenance_history
from fabfile.session.workspace.state import StateDirectory
from fabfile.session.workspace.vault import storage
from fabfile.session.workspace.vault.export import import_files, read_export
from fabfile.session.workspace.vault.service_secrets import load_service_secrets, set_secret
from fabfile.session.workspace.vault.store import Vault
from tests.integration.session.state.conftest import MANAGERS, Site
from tests.integration.session.state.test_operations import names, rotate, store
from tests.support.cli_types import RunCli
from tests.support.refusals import refused

PASSWORD = "production's password"


def end_process() -> None:
    storage._memory.clear()


def files_with_secrets(directory: Path) -> list[str]:
    markers = (PASSWORD.encode(), b"PRIVATE KEY", b"AGE-SECRET-KEY")
    files = (file for file in directory.rglob("*") if file.is_file())
    return sorted(file.name for file in files if any(marker in file.read_bytes() for marker in markers))


@pytest.fixture
def ann(site: Site) -> Cluster:
    """The operator who has deployed the cluster."""
    cluster = site.operator("ann")
    site.deploy(cluster)
    set_secret(cluster, "DB", PASSWORD, 1, vault=ClusterVault(cluster))
    return cluster


@pytest.fixture(params=["hosts.yml", "cluster"])
def clone(request: pytest.FixtureRequest, site: Site, ann: Cluster, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A fresh clone, which is also the working, home, cache and temporary directory."""
    clone = site.root / "clone"
    clone.mkdir()
    if request.param == "hosts.yml":
        (clone / "hosts.yml").write_text(ann.text)
    else:
        (clone / "services.yml").write_text("app: shop\ncluster: [198.18.0.1]\nservices: {}\n")
    monkeypatch.chdir(clone)
    for name in ("HOME", "NEXUS_CACHE"):
        monkeypatch.setenv(name, str(clone))
    monkeypatch.setattr(tempfile, "tempdir", str(clone))
    return clone


def test_clone_reads_and_changes_secrets_without_storing_them(clone: Path, ann: Cluster) -> None:
    cluster = load_inventory("")
    assert load_service_secrets(cluster).values["DB"].value == PASSWORD
    store(cluster, "NEW")
    assert (names(ann), files_with_secrets(clone)) == ({"DB", "NEW"}, [])
    end_process()
    assert Vault(cluster.state).load() is None
    assert names(load_inventory("")) == {"DB", "NEW"}


def test_plan_and_deploy_without_host_changes_store_no_secrets(site: Site, ann: Cluster) -> None:
    bo = site.operator("bo", settings="metrics_from: [198.18.0.0/24]\n")
    pull_state(bo)
    assert Vault(bo.state).ensure(bo).certs.keys() > Vault(ann.state).ensure(ann).certs.keys()
    assert push_inventory(bo, bo.hosts, unless_behind=True) == []
    assert files_with_secrets(bo.source.parent) == []


@pytest.mark.slow
def test_export_from_a_clone_is_complete_and_leaves_no_cache(site: Site, clone: Path, ann: Cluster, run_cli: RunCli) -> None:
    (site.root / "passphrase").write_text("a passphrase\n")
    assert run_cli("secrets.export", "prod.age", "--passphrase-file", str(site.root / "passphrase"))[0] == 0
    assert read_export(clone / "prod.age", "prod", "a passphrase")["secrets.json"] == Vault(ann.state).path.read_bytes()
    pull_state(ann)
    assert read_maintenance_history(ann.state) == read_maintenance_history(clone / ".nexus/prod")
    assert files_with_secrets(clone) == []


def test_cache_of_the_deployer_stays_current_and_restores_lost_managers(site: Site, ann: Cluster) -> None:
    bo = site.operator("bo")
    site.deploy(bo)
    assert files_with_secrets(bo.state) == ["replicated.json", "secrets.json"]
    rotate(ann)
    end_process()
    store(bo, "OWN")
    store(ann, "OTHER")
    pull_state(bo)
    end_process()
    for host in MANAGERS:
        shutil.rmtree(site.root / host)
    site.deploy(bo)
    assert names(cy := site.operator("cy")) == {"DB", "OWN", "OTHER"}
    assert Vault(cy.state).load() == Vault(ann.state).load()


def test_running_command_adopts_a_cache_that_another_has_created(site: Site, ann: Cluster) -> None:
    pull_state(bo := site.operator("bo"))
    rotate(ann)
    shutil.copytree(ann.state, bo.state, dirs_exist_ok=True)
    storage.enable_cache(bo.state)
    assert Vault(bo.state).load() == Vault(ann.state).load()


def test_change_that_no_manager_can_store_is_not_lost(site: Site, ann: Cluster) -> None:
    pull_state(bo := site.operator("bo"))
    for host in MANAGERS:
        site.file(host).unlink()
    store(bo, "LAST")
    end_process()
    assert names(bo) == {"DB", "LAST"}


def test_draft_does_not_become_a_cache(site: Site, ann: Cluster) -> None:
    set_secret(bo := site.operator("bo"), "DRAFT", "value", 1)
    assert names(bo) == {"DB"}
    assert not [file for file in bo.state.rglob("*.json") if PASSWORD in file.read_text()]


def test_import_creates_the_cache_only_if_it_succeeds(site: Site, ann: Cluster) -> None:
    old = {"secrets.json": Vault(ann.state).path.read_bytes()}
    rotate(ann)
    pull_state(bo := site.operator("bo"))
    with refused(Refusal.SECRETS_CONFLICT):
        import_files(old, site.root, bo.state, replace=False)
    assert files_with_secrets(bo.state) == []
    import_files(old, site.root, bo.state, replace=True)
    assert Vault(bo.state).path.read_bytes() == old["secrets.json"]


def test_clone_without_a_cache_retains_its_own_records(site: Site, ann: Cluster) -> None:
    pull_state(bo := site.operator("bo"))
    StateDirectory(bo.state).save_verified_at(5.0)
    StateDirectory(ann.state).save_versions({"consul": "1.22.7"})
    site.deploy(ann)
    end_process()
    pull_state(bo)
    assert (StateDirectory(bo.state).verified_at(), StateDirectory(bo.state).versions()) == (5.0, {"consul": "1.22.7"})


def test_clone_without_a_cache_does_not_follow_another_cluster(site: Site, clone: Path) -> None:
    cluster = load_inventory("")
    own_id = StateDirectory(cluster.state).cluster_id
    end_process()
    for host in MANAGERS:
        site.file(host).unlink()
    site.deploy(site.operator("cy"))
    if cluster.has_hosts_file:
        load_inventory("")
    else:
        with refused(Refusal.OTHER_CLUSTER):
            load_inventory("")
    assert (Vault(cluster.state).load(), StateDirectory(cluster.state).cluster_id) == (None, own_id)


@pytest.mark.parametrize("clone", ["cluster"], indirect=True)
def test_host_keys_stay_pinned_without_a_cache(site: Site, clone: Path) -> None:
    line = "198.18.0.4 ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f\n"
    (keys := site.root / "keys").write_text(line)
    deployer = site.operator("ann")
    site.deploy(replace(deployer, ssh=replace(deployer.ssh, known_hosts=keys)))
    assert (load_inventory("").ssh.fallback_known_hosts[-1].read_text(), files_with_secrets(clone)) == (line, [])


@pytest.mark.usefixtures("clone")
def test_each_manager_is_queried_once(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    run, calls = Remote.run, list[str]()

    def count(remote: Remote, *args: Any, **kwargs: Any) -> Any:
        calls.append(remote.host.ssh)
        return run(remote, *args, **kwargs)

    monkeypatch.setattr(Remote, "run", count)
    site.down = {"m3"}  # so that the command needs the answers of both others
    load_inventory("")
    assert (Counter(calls)["198.18.0.1"], Counter(calls)["198.18.0.2"]) == (1, 1)
