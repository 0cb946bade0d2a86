"""Tests for the `destroy` command, with real scripts and directories as hosts."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml

from fabfile.deploy.plan.diff import diff_host
from fabfile.session.facts.cluster_format import CLUSTER_FORMAT
from fabfile.session.facts.manifest import Directory, Manifest
from fabfile.session.ssh import fleet
from tests.support.cli_types import RunCli
from tests.support.hosts.directory_hosts import DirectoryRemote, make_host_dir
from tests.support.hosts.script_host import GROUP, USER, apply, file, manifest_paths, probe, tree, unpack

HOSTS = """cluster: shop
hosts:
  m1: {ssh: 192.0.2.1, roles: [manager]}
  w1: {ssh: 192.0.2.2, roles: [worker]}
  b1: {ssh: 192.0.2.3, roles: [loadbalancer]}
"""
YES = ("--yes", "--cluster", "shop")


class Site:
    """A deployed three-host cluster.

    Attributes:
        roots: The root directories of the reachable hosts.
        state: The operator's state directory.
        before: Each host's file tree before its first deploy.
    """

    def __init__(self, directory: Path) -> None:
        self.directory, self.state = directory, directory / ".nexus/shop"
        self.roots = {name: make_host_dir(directory / name) for name in ("m1", "w1", "b1")}
        self.before = {name: tree(root) for name, root in self.roots.items()}
        self.commands: list[str] = []
        self.disconnected: set[str] = set()
        (directory / "hosts.yml").write_text(HOSTS)
        self.state.mkdir(parents=True, mode=0o700)
        (self.state / "cluster.json").write_text('{"id": "ab"}')
        for name, root in self.roots.items():
            roles = yaml.safe_load(HOSTS)["hosts"][name]["roles"]
            identity = json.dumps(
                {"cluster": "shop", "id": "ab", "host": name, "roles": roles, "format": CLUSTER_FORMAT}
            ).encode()
            manifest = Manifest(
                directories=(Directory("/etc/nexus", "0755", USER, GROUP),),
                files=(file("/etc/nexus/host.json", identity), file("/etc/managed", b"x")),
            )
            plan = diff_host(name, manifest, probe("sh", root, *manifest_paths(manifest)))
            assert apply("sh", unpack(plan, directory / f"in-{name}"), root).code == 0

    def clean_hosts(self) -> list[str]:
        return [name for name, root in self.roots.items() if tree(root) == self.before[name]]


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    site = Site(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("NEXUS_HOSTS", raising=False)
    monkeypatch.delenv("NEXUS_STATE", raising=False)
    monkeypatch.setattr(fleet, "Remote", lambda c, h: DirectoryRemote(c, h, site.roots, site.commands, site.disconnected))
    return site


def test_destroy_requires_cluster_name(site: Site, run_cli: RunCli) -> None:
    """Nothing is changed with --yes alone, with the wrong name, or without a terminal."""
    before = {name: tree(root) for name, root in site.roots.items()}
    for args, message in (
        ("--yes", "--yes --cluster shop"),
        ("--yes --cluster prod", "defines the cluster shop"),
        ("", "without a terminal"),
    ):
        code, _, err = run_cli("destroy", *args.split())
        assert (code, message in err) == (1, True), err
    assert {name: tree(root) for name, root in site.roots.items()} == before


def test_dry_run_lists_hosts_and_volumes(site: Site, run_cli: RunCli) -> None:
    (site.roots["w1"] / "var/lib/nexus-volumes/db").mkdir(parents=True)
    code, out, err = run_cli("destroy", "--dry-run")
    assert code == 0
    assert "db " in out
    assert "1 volume (" in err
    assert "will stay in /var/lib/nexus-volumes; --volumes deletes them" in err
    assert err.endswith("nothing was changed\n")
    report = json.loads(run_cli("destroy", "--dry-run", "--json")[1])
    assert [(host["name"], host["state"]) for host in report["hosts"]] == [("m1", "there"), ("w1", "there"), ("b1", "there")]
    assert site.clean_hosts() == []


def test_destroy_restores_hosts_and_archives_state(site: Site, run_cli: RunCli) -> None:
    """The orchestrator is stopped first so that it moves no service. A second run has nothing to do."""
    code, _, err = run_cli("destroy", *YES)
    assert (code, site.clean_hosts()) == (0, ["m1", "w1", "b1"]), err
    assert site.commands == ["m1: systemctl stop nexus-orchestrator.service nexus-alerts.service"]
    assert err.index("load balancers: b1") < err.index("workers: w1") < err.index("managers: m1")
    assert (site.state / "before-destroy-1/cluster.json").is_file()
    assert "are saved in .nexus/shop/before-destroy-1" in err
    code, _, err = run_cli("destroy")
    assert (code, err.splitlines()[1:]) == (0, ["nothing to remove"])


@pytest.mark.slow
def test_unreachable_host_is_cleaned_by_next_run(site: Site, run_cli: RunCli) -> None:
    """The first run fails, names the host and keeps the state directory."""
    root = site.roots.pop("w1")
    code, _, err = run_cli("destroy", *YES)
    assert (code, site.clean_hosts()) == (1, ["m1", "b1"])
    assert "not clean yet: w1\nhint: run the same command again" in err
    assert (site.state / "cluster.json").is_file()
    site.roots["w1"] = root
    code, out, _ = run_cli("destroy", *YES, "--json")
    assert (code, site.clean_hosts()) == (0, ["m1", "b1", "w1"])
    assert [host["state"] for host in json.loads(out)["hosts"]] == ["nothing", "clean", "nothing"]


@pytest.mark.slow
def test_partial_destroy_stops_consul_and_keeps_state(site: Site, run_cli: RunCli) -> None:
    """Destroying only the sole manager is refused."""
    assert run_cli("destroy", "--hosts", "m1", *YES)[0] == 1
    assert site.commands == []
    code, _, err = run_cli("destroy", "--hosts", "w1", *YES)
    assert (code, site.clean_hosts()) == (0, ["w1"]), err
    assert site.commands[-1] == "w1: systemctl stop consul.service"
    assert "inv deploy sets them up again, inv host.remove removes them" in err
    assert (site.state / "cluster.json").is_file()


@pytest.mark.slow
def test_dead_manager_does_not_block_destroying_worker(site: Site, run_cli: RunCli) -> None:
    """The manager is not selected, and cannot be locked."""
    (site.directory / "hosts.yml").write_text(HOSTS + "  m2: {ssh: 192.0.2.4, roles: [manager]}\n")
    code, _, err = run_cli("destroy", "--hosts", "w1", *YES)
    assert (code, site.clean_hosts()) == (0, ["w1"]), err


@pytest.mark.slow
def test_failed_drill_undo_aborts_before_consul_stops(site: Site, run_cli: RunCli) -> None:
    """The undo needs the host's Consul. Without it, the injected fault would remain in the cluster."""
    fault = site.roots["w1"] / "var/lib/nexus/faults/a1"
    fault.mkdir(parents=True)
    (fault / "fault.sh").touch()
    program = site.roots["w1"] / "usr/bin/sh"
    program.parent.mkdir(parents=True)
    program.write_text("#!/bin/sh\necho failed Consul is unreachable on this host; exit 3\n")
    program.chmod(0o755)
    code, _, err = run_cli("destroy", "--hosts", "w1", *YES)
    assert (code, site.commands) == (1, [])
    assert "failed to undo a leftover fault, so nothing was changed: Consul is unreachable on this host" in err


@pytest.mark.slow
def test_lost_connection_fails_run_and_next_run_succeeds(site: Site, run_cli: RunCli) -> None:
    """Cleaning continues on the host, which the next run detects."""
    site.disconnected.add("w1")
    code, _, err = run_cli("destroy", *YES)
    site.disconnected.clear()
    assert code == 1
    assert "w1: the connection was lost; cleaning continues on the host" in err
    assert run_cli("destroy", *YES)[0] == 0
    assert site.clean_hosts() == ["m1", "w1", "b1"]


@pytest.mark.slow
def test_destroy_works_without_state_directory(site: Site, run_cli: RunCli) -> None:
    """A cluster whose secrets are lost can only be rebuilt, so the hosts' own identity is used."""
    (site.state / "cluster.json").unlink()
    code, _, err = run_cli("destroy", *YES)
    assert (code, site.clean_hosts()) == (0, ["m1", "w1", "b1"]), err
