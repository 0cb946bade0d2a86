"""What `backups` in hosts.yml installs on each host."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest
from pyrage import x25519

from fabfile.common.errors import RefusedError
from fabfile.config.model.cluster import BackupDestination
from fabfile.config.model.secrets import Token
from fabfile.deploy.desired.firewall import firewall_manifest, firewall_view
from fabfile.deploy.plan.diff import UnitAction, diff_host
from fabfile.operations.hosts.checks import Removal, check_not_backup_destination, describe_role_effects
from fabfile.session.facts import paths
from fabfile.session.facts.model import UnmanagedChain
from fabfile.session.workspace.vault.backups import backup_master_key
from tests.support.samples import cluster as samples
from tests.support.samples.cluster import desired_manifest, facts_for

NEARBY = BackupDestination(host="lb1")
CLUSTER = replace(samples.CLUSTER, backups={"nearby": NEARBY})
TOKENS = {
    f"{kind}/{h.name}": Token("", f"token-of-{kind}/{h.name}")
    for kind in ("backup", "backup-manager")
    for h in CLUSTER.hosts
}
SECRETS = replace(samples.SECRETS, tokens={**samples.SECRETS.tokens, **TOKENS}, snapshots=str(x25519.Identity.generate()))
CONTEXT = replace(samples.CONTEXT, cluster=CLUSTER, secrets=SECRETS)


@pytest.mark.parametrize(
    ("name", "agents"), [("m1", ["manager"]), ("w1", ["scheduler"]), ("lb1", ["server"]), ("all1", ["manager", "scheduler"])]
)
def test_enabling_and_disabling_backups_restarts_only_the_metrics_agent(name: str, agents: list[str]) -> None:
    off, on = (
        desired_manifest(name, context=replace(CONTEXT, cluster=samples.CLUSTER)),
        desired_manifest(name, context=CONTEXT),
    )
    for before, after, action in ((off, on, UnitAction.START), (on, off, UnitAction.STOP)):
        changes = {(unit.name, unit.action) for unit in diff_host(name, after, facts_for(before)).units}
        assert changes - {(paths.FIREWALL_UNIT, UnitAction.RELOAD), (paths.METRICS_UNIT, UnitAction.RESTART)} == {
            (f"nexus-backup-{a}.service", action) for a in agents
        }
    assert {file.path for file in on.files} <= set(paths.MANAGED_PATHS)
    assert len({file.path for file in on.files}) == len(on.files)
    assert NEARBY.path not in on.serialize(), "cleaning deletes the directories that a manifest lists"


def test_raising_max_size_restarts_only_the_backup_server() -> None:
    clusters = (replace(CLUSTER, backups={"local": BackupDestination(host="all1", max_size=n << 30)}) for n in (1, 2))
    before, after = (desired_manifest("all1", context=replace(CONTEXT, cluster=cluster)) for cluster in clusters)
    changes = [(unit.name, unit.action) for unit in diff_host("all1", after, facts_for(before)).units]
    assert changes == [(paths.BACKUP_SERVER_UNIT, UnitAction.RESTART)]


def test_only_managers_get_the_master_key() -> None:
    holders = {
        (host.name, file.mode, file.is_secret)
        for host in CLUSTER.hosts
        for file in desired_manifest(host.name, context=CONTEXT).files
        if backup_master_key(SECRETS).encode() in (file.content or b"")
    }
    assert holders == {(host.name, "0600", True) for host in CLUSTER.hosts_with_role("manager")}


@pytest.mark.parametrize(
    ("name", "ports"), [("m1", {"870", "875"}), ("w1", {"874", "876", "877"}), ("lb1", {"871", "872", "874"})]
)
@pytest.mark.parametrize("kind", ["nft", "ufw", "mesh-only", "coexist"])
def test_every_kind_of_firewall_opens_the_ports_on_the_mesh(name: str, ports: set[str], kind: str) -> None:
    chains = [UnmanagedChain("iptables", "INPUT")] if kind == "coexist" else []
    view = firewall_view(replace(CLUSTER, firewall=kind != "mesh-only"), CLUSTER.host(name), (), [22], kind == "ufw", chains)
    path = {"ufw": paths.FIREWALL_UFW_FILE, "coexist": paths.FIREWALL_COEXIST_FILE}.get(kind, paths.FIREWALL_RULES_FILE)
    rules = next(file.content or b"" for file in firewall_manifest(view).files if file.path == path).decode()
    assert set(re.findall(r"\b87\d\b", rules)) == ports
    if kind != "mesh-only":
        assert all(re.search("nexus-wg|nexus-ops-from", line) for line in re.findall(r".*\b87\d\b.*", rules))


def test_repository_host_is_not_removed_or_replaced_silently() -> None:
    check_not_backup_destination(CLUSTER, CLUSTER.host("w1"))
    with pytest.raises(RefusedError, match="nearby"):
        check_not_backup_destination(CLUSTER, CLUSTER.host("lb1"))
    assert NEARBY.path in dict(describe_role_effects(Removal(CLUSTER, CLUSTER.host("lb1"))))["backups"]
