"""An existing cluster keeps its programs when the toolkit's defaults change. Releases come from a server on loopback."""

from __future__ import annotations

import json
import shutil
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import get_args

import pytest

from fabfile.common.errors import ArtifactUnavailableError
from fabfile.config.model.cluster import Cluster
from fabfile.deploy.plan.binaries import record_installed_versions, resolve_binaries
from fabfile.session.artifacts import binaries
from fabfile.session.artifacts.model import Binaries, Pins, Program
from fabfile.session.facts import paths
from fabfile.session.facts.manifest import File, Manifest
from fabfile.session.facts.model import Facts
from fabfile.session.workspace.hosts_file import load_hosts_text
from fabfile.session.workspace.state import SECRETS_FILE, StateDirectory
from fabfile.session.workspace.vault.export import import_files
from fabfile.session.workspace.vault.serialization import serialize_secrets
from fabfile.session.workspace.vault.store import Vault
from tests.integration.session.artifacts.test_binaries import Server, discard_output, server
from tests.integration.session.artifacts.test_checksums import publish
from tests.support.samples.cluster import bare_facts, facts_for

__all__ = ["server"]

PROGRAMS: tuple[Program, ...] = get_args(Program)
PATHS = dict(
    zip(PROGRAMS, (paths.CONSUL_BINARY, paths.CADDY_BINARY, paths.RESTIC_BINARY, paths.REST_SERVER_BINARY), strict=True)
)
OLD = dict(zip(PROGRAMS, ("1.8.7", "2.6.2", "0.1.0", "0.1.0"), strict=True))  # the first two are known to be vulnerable
NEW = dict.fromkeys(PROGRAMS, "9.0.0")
VERSION_KEYS = "consul: {version: 1.8.7}\ncaddy: {version: 2.6.2}\n"
ROLES = "roles: [manager, worker, loadbalancer]"


@dataclass
class Site:
    """A project, the toolkit's pins, and what each host has installed. A host without facts is new, and is ARM."""

    root: Path
    pins: dict[Program, Pins]
    facts: dict[str, Facts] = field(default_factory=lambda: {"h1": bare_facts()})

    @property
    def state(self) -> StateDirectory:
        return StateDirectory(self.cluster().state)

    def cluster(self, settings: str = "", hosts: tuple[str, ...] = ("h1",)) -> Cluster:
        entries = "".join(f"  {name}: {{ssh: {name}.invalid, {ROLES}}}\n" for name in hosts)
        text = f"cluster: c\n{settings}backups: {{local: {{host: {hosts[-1]}}}}}\nhosts:\n{entries}"
        return load_hosts_text(text, self.root / "hosts.yml", {"HOME": "/"}, self.root)[0]

    def set_defaults(self, versions: dict[Program, str]) -> None:
        """Install another toolkit, on a machine with an empty cache."""
        self.pins.update({program: replace(self.pins[program], default=version) for program, version in versions.items()})
        shutil.rmtree(self.root / "cache", ignore_errors=True)

    def resolve(self, cluster: Cluster) -> Binaries:
        facts = {host.name: self.facts.get(host.name) or bare_facts(machine="aarch64") for host in cluster.hosts}
        return resolve_binaries(cluster, cluster.hosts, facts, self.state, discard_output)

    def plan(self, cluster: Cluster) -> dict[Program, str]:
        return {
            program: build.version_text for program, builds in self.resolve(cluster).items() for build in builds.values()
        }

    def deploy(self, cluster: Cluster) -> None:
        builds = self.resolve(cluster)
        self.facts["h1"] = facts_for(Manifest(files=tuple(File(PATHS[p], builds[p]["amd64"].sha256) for p in PROGRAMS)))
        record_installed_versions(self.state, cluster, builds, self.facts)

    def forget_backup_programs(self) -> None:
        """Leave the record that 0.8.0 has."""
        (self.state.path / "versions.json").write_text(json.dumps({name: OLD[name] for name in PROGRAMS[:2]}))


@pytest.fixture
def site(server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    site = Site(tmp_path, {program: publish(server, program, NEW[program], OLD[program]) for program in PROGRAMS})
    monkeypatch.setattr(binaries, "load_pins", site.pins.get)
    monkeypatch.setenv("NEXUS_CACHE", str(tmp_path / "cache"))
    return site


@pytest.mark.parametrize("settings", ["", VERSION_KEYS], ids=["defaults", "versions"])
@pytest.mark.parametrize("hosts", [("h1",), ("h1", "h2")], ids=["deploy", "new host"])
@pytest.mark.parametrize("is_recorded", [True, False])
def test_existing_cluster_keeps_its_programs(site: Site, settings: str, hosts: tuple[str, ...], is_recorded: bool) -> None:
    site.deploy(site.cluster(settings))
    if not is_recorded:
        site.forget_backup_programs()
    site.set_defaults(NEW)
    assert site.plan(site.cluster(settings, hosts)) == OLD


def test_recovered_cluster_keeps_its_programs(site: Site) -> None:
    site.deploy(site.cluster())
    secrets = replace(Vault(site.state.path).ensure(site.cluster()), management="token")
    files = {"versions.json": json.dumps(site.state.versions()).encode(), SECRETS_FILE: serialize_secrets(secrets)}
    recovery = Site(site.root / "recovery", site.pins)
    import_files(files, Path("export"), recovery.state.path, replace=True, new_hosts=True)
    site.set_defaults(NEW)
    assert recovery.plan(recovery.cluster()) == OLD


def test_cluster_that_was_only_planned_gets_the_new_defaults(site: Site) -> None:
    assert site.plan(site.cluster()) == OLD
    site.set_defaults(NEW)
    assert site.plan(site.cluster()) == NEW


def test_unreachable_release_does_not_replace_an_unrecorded_program(site: Site, server: Server) -> None:
    site.deploy(site.cluster())
    site.forget_backup_programs()
    site.set_defaults(NEW)
    server.files = {path: archive for path, archive in server.files.items() if not path.startswith("/restic_0.1.0")}
    with pytest.raises(ArtifactUnavailableError, match="which restic the hosts have"):
        site.plan(site.cluster())


def test_upgrade_of_a_backup_program_lasts_once_it_is_deployed(site: Site) -> None:
    site.deploy(site.cluster())
    upgraded = replace(site.cluster(), backup_versions={"restic": NEW["restic"]})
    assert site.plan(upgraded) == {**OLD, "restic": NEW["restic"]}
    assert site.plan(site.cluster()) == OLD, "the upgrade was declined"
    site.deploy(upgraded)
    assert site.plan(site.cluster()) == {**OLD, "restic": NEW["restic"]}


def lose_old_restic(site: Site, server: Server) -> None:
    """Deploy, and continue on a machine that can download only another build of restic."""
    site.deploy(site.cluster())
    site.set_defaults(NEW)
    Vault(site.state.path).save(replace(Vault(site.state.path).ensure(site.cluster()), management="token"))
    server.files = {path: archive for path, archive in server.files.items() if not path.startswith("/restic_0.1.0")}


def test_recovery_installs_another_restic_if_the_recorded_one_is_unreachable(site: Site, server: Server) -> None:
    lose_old_restic(site, server)
    site.facts["h1"] = bare_facts()
    builds = site.resolve(site.cluster())
    assert site.plan(site.cluster()) == {**OLD, "restic": NEW["restic"]}
    assert site.state.versions() == OLD, "nothing is installed yet"
    site.facts["h1"] = facts_for(Manifest(files=(File(PATHS["restic"], builds["restic"]["amd64"].sha256),)))
    assert site.plan(site.cluster()) == {**OLD, "restic": NEW["restic"]}, "an interrupted recovery continues"
    assert site.state.versions()["restic"] == NEW["restic"]


def test_unreachable_release_does_not_replace_an_installed_program(site: Site, server: Server) -> None:
    lose_old_restic(site, server)
    cluster = site.cluster(hosts=("h1", "h2"))
    with pytest.raises(ArtifactUnavailableError):
        site.plan(cluster)
    with pytest.raises(ArtifactUnavailableError):  # `host.replace` probes only the new machine before it removes the old one
        resolve_binaries(cluster, [cluster.host("h2")], {"h2": bare_facts()}, site.state, discard_output)


def test_upgrade_to_an_unreachable_release_fails(site: Site, server: Server) -> None:
    lose_old_restic(site, server)
    site.facts["h1"] = bare_facts()
    with pytest.raises(ArtifactUnavailableError):
        site.plan(replace(site.cluster(), backup_versions={"restic": OLD["restic"]}))
