"""Load the inventory from the managers in a project that has only `cluster`."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import InputError, MultipleErrors
from fabfile.common.refusals import Refusal
from fabfile.session.console.inputs import load_inventory
from fabfile.session.state.operations import push_inventory
from fabfile.session.workspace.vault.store import Vault
from tests.integration.session.state.conftest import MANAGERS, Site
from tests.support.cli_types import RunCli
from tests.support.refusals import refused

SETTINGS = "defaults: {user: admin, key: id, known_hosts: keys, ssh_config: none}\nconsul: {binary: bin/consul}\n"


@pytest.fixture
def project(site: Site, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A project that lists m1 and m2, after another has deployed the cluster. The working directory is inside it."""
    site.deploy(site.operator("ann", settings=SETTINGS))
    project = site.root / "shop"
    (project / "src").mkdir(parents=True)
    (project / "services.yml").write_text("app: shop\ncluster: [ci@198.18.0.1, ci@198.18.0.2]\nservices: {}\n")
    monkeypatch.chdir(project / "src")
    monkeypatch.setenv("HOME", str(project))
    return project


def test_inventory_comes_from_any_listed_manager_without_local_paths(site: Site, project: Path) -> None:
    site.down = {"m1"}
    cluster = load_inventory("")
    assert (cluster.name, cluster.has_hosts_file, cluster.source.parent) == ("prod", False, project)
    assert [(h.name, h.user, h.key) for h in cluster.hosts] == [(name, "ci", None) for name in (*MANAGERS, "w1")]
    assert (cluster.consul.file, cluster.ssh.known_hosts, cluster.ssh.use_config) == (None, None, True)
    assert Vault(project / ".nexus/prod").load() == Vault(site.operator("ann").state).load()
    assert load_inventory(str(cluster.source)) == cluster  # as the dashboard and drills run commands
    site.down = {"m1", "m2"}
    with pytest.raises(MultipleErrors):
        load_inventory("")


def test_nested_project_without_a_cluster_does_not_act_on_the_outer_one(project: Path) -> None:
    (project / "src/services.yml").write_text("app: blog\nservices: {}\n")
    with pytest.raises(InputError, match="has no `cluster`"):
        load_inventory("")


@pytest.mark.usefixtures("project")
def test_outdated_inventory_of_the_listed_manager_is_replaced(site: Site) -> None:
    site.down = {"m1"}
    changed = site.operator("ann", settings="domain: example.org\n")
    push_inventory(changed, changed.hosts)
    site.down = {"m2"}
    assert load_inventory("").domain == "example.org"


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize(
    ("old", "new"),
    [(b'"hostname": "198.18.0.4"', b'"hostname": "$(id)"'), (b'"admin"', b'"-oX"'), (b"cluster: prod", b"cluster: ../x")],
)
def test_hostile_inventory_is_refused(site: Site, old: bytes, new: bytes) -> None:
    for file in map(site.file, MANAGERS):
        file.write_bytes(file.read_bytes().replace(old, new))
    with refused(Refusal.CLUSTER_FORMAT):
        load_inventory("")


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize(
    "line",
    [
        "add-worker 198.18.0.9",
        "host.remove w1",
        "host.replace w1",
        "destroy",
        "host.rollback",
        "secrets.rotate gossip",
        "upgrade consul 1.22.7",
    ],
)
def test_commands_that_apply_hosts_yml_are_refused(run_cli: RunCli, line: str) -> None:
    code, _, err = run_cli(*line.split())
    assert (code, "this project has no hosts.yml" in err) == (1, True), err
