"""Keep the state of a rehearsal and that of production apart."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace

import pytest

from fabfile.common.errors import HostError
from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Cluster
from fabfile.session.console.inputs import load_inventory
from fabfile.session.ssh.remote import Remote
from fabfile.session.state.cache import cache_state, read_cached_state
from fabfile.session.state.operations import pull_state, push_history, push_state
from fabfile.session.workspace.state import StateDirectory
from fabfile.session.workspace.vault.export import import_files
from fabfile.session.workspace.vault.store import Vault
from tests.integration.session.state.conftest import MANAGERS, Site
from tests.integration.session.state.test_operations import names, store
from tests.support.refusals import refused


@pytest.fixture
def production(site: Site, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    cluster = site.operator("ann")
    site.deploy(cluster)
    (site.root / "shop").mkdir()
    monkeypatch.chdir(site.root / "shop")
    monkeypatch.setenv("HOME", str(site.root))
    return cluster


def import_copy(site: Site, production: Cluster, *, new_hosts: bool = False) -> Cluster:
    rehearsal = site.operator("copy", network=1)
    files = {file.name: file.read_bytes() for file in production.state.glob("*.json")}
    import_files(files, site.root, rehearsal.state, replace=False, new_hosts=new_hosts)
    return rehearsal


def discover(site: Site, *addresses: str) -> Cluster:
    (site.root / "shop/services.yml").write_text(json.dumps({"app": "shop", "cluster": addresses, "services": {}}))
    return load_inventory("")


@pytest.mark.slow_variants
@pytest.mark.parametrize("continues_history", [True, False], ids=["as 0.3.0", "current"])
@pytest.mark.parametrize("down", [{"m2", "m3"}, set()], ids=["minority", "all"])
def test_cache_never_replaces_the_state_of_other_managers(
    site: Site, production: Cluster, continues_history: bool, down: set[str]
) -> None:
    rehearsal, before = import_copy(site, production), site.versions()
    for host in MANAGERS if continues_history else ():
        shutil.copytree(site.root / host, site.root / f"{host}@1")
    site.deploy(rehearsal)
    store(discover(site, "198.18.1.1"), "REHEARSED")
    assert names(rehearsal) == {"REHEARSED"}
    site.down = down
    for cluster in (discover(site, "198.18.0.1"), site.operator("copy")):
        assert (names(cluster), cluster.host("w1").ssh) == (set(), "198.18.0.4")
        push_history(cluster)
    assert site.versions() == before
    site.down = set()
    store(production, "LIVE")
    site.down = {f"{host}@1" for host in down}
    assert names(site.operator("ann", network=1)) == {"REHEARSED"}
    with refused(Refusal.OTHER_CLUSTER):
        discover(site, "198.18.0.1", "198.18.1.1")


def test_cache_cannot_outvote_the_managers(site: Site, production: Cluster) -> None:
    state, before = read_cached_state(production.state), site.versions()
    assert state
    cache_state(production.state, replace(state, secrets=replace(state.secrets, gossip="other")).as_version("0" * 16))
    site.deploy(production)
    assert (site.versions(), Vault(production.state).load()) == (before, state.secrets)


def test_interrupted_recovery_does_not_lead_an_application_to_production(site: Site, production: Cluster) -> None:
    rehearsal = import_copy(site, production)
    push_state(rehearsal, Vault(rehearsal.state).ensure(rehearsal))
    with refused(Refusal.UNKNOWN_CLUSTER):
        discover(site, "198.18.1.1")


def test_copy_on_new_hosts_and_production_refuse_each_other(site: Site, production: Cluster) -> None:
    rehearsal = import_copy(site, production, new_hosts=True)
    with refused(Refusal.OTHER_CLUSTER):
        pull_state(site.operator("copy"))
    site.deploy(rehearsal)
    with refused(Refusal.OTHER_CLUSTER):
        pull_state(site.operator("ann", network=1))
    discover(site, "198.18.1.1")
    with refused(Refusal.OTHER_CLUSTER):
        discover(site, "198.18.0.1")
    identity = {"format": 2, "cluster": "prod", "id": StateDirectory(production.state).cluster_id}
    with pytest.raises(HostError, match="state directory"):
        Remote(rehearsal, production.host("w1")).accept_identity(json.dumps(identity).encode())
    old, new = (Vault(cluster.state).ensure(cluster).mesh for cluster in (production, rehearsal))
    assert all(new[host] != node and new[host].subnet == node.subnet for host, node in old.items())
