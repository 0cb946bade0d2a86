"""Every command that changes the cluster refuses agents of a newer minor version."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from fabfile.chaos.faults.catalog import ALL_FAULTS
from fabfile.cli.namespace import namespace
from fabfile.cli.program import NexusProgram
from fabfile.common.errors import HostError
from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Cluster
from fabfile.observe.doctor.fixes import hold_cluster_lock
from fabfile.operations.services.changes import publish_service
from fabfile.operations.services.one_off import prepare_worker
from fabfile.session import agent_versions, context
from fabfile.session.agent_versions import CURRENT_VERSION
from fabfile.session.console.inputs import load_inventory
from fabfile.session.context import Session
from fabfile.session.facts.paths import AGENT_ZIPAPP
from fabfile.session.ssh.remote import Remote
from fabfile.session.workspace.vault.store import Vault
from tests.support.refusals import refused
from tests.support.samples.cluster import bare_facts

COMMANDS = namespace()
NEXT = f"{CURRENT_VERSION[0]}.{CURRENT_VERSION[1] + 1}"
HOSTS = """\
cluster: c
hosts:
  m1: {ssh: 192.0.2.1, roles: [manager]}
  w1: {ssh: 192.0.2.2, roles: [worker]}
  w2: {ssh: 192.0.2.3, roles: [worker]}
alerts: {webhook: {url: 'https://alerts.example.org/'}}
"""

CHANGING = (
    "access.add ci ci.pub",
    "access.remove ci",
    "alerts.silence --for 5m",
    "alerts.test",
    "app.remove shop",
    "chaos.gameday",
    "chaos.hold launch",
    "chaos.restore-volume data",
    "chaos.unhold",
    *(f"chaos.{name}" for name in ALL_FAULTS),
    "deploy",
    "host.drain w1",
    "host.promote m1",
    "host.reboot --hosts w1",
    "host.remove w1",
    "host.replace w1 192.0.2.9",
    "host.restart w1 --unit consul",
    "host.undrain w1",
    "host.update --hosts w1",
    "pause --for 5m",
    "postgres.switchover",
    "resume",
    "secrets.rotate tokens",
    "secrets.set KEY --file hosts.yml",
    "secrets.unset KEY",
    "service.deploy",
    "service.restart web",
    "service.rollback web",
    "service.start web",
    "service.stop web",
    "snapshot.restore latest",
    "takeover",
    "upgrade consul 1.22.7",
    "volume.backup data",
    "volume.check data",
    "volume.move data w2",
    "volume.remove data",
    "volume.rename data files",
    "volume.restore data",
    "volume.salvage data",
)
# These need a cluster's answers to reach their change, so the function in which they check is called instead.
CHECKED_LATER: dict[str, Callable[[Session], object]] = {
    "doctor": lambda session: hold_cluster_lock(session, ["w1"]).__enter__(),
    "service.maintenance service.scale": lambda session: publish_service(session, "web", Mock(), Mock(), "test"),
    "service.run": lambda session: prepare_worker(session, Mock(), "w1"),
}
# These plan a deploy or open a volume's context before their first change, as `deploy` and `volume.restore` do.
CHECKED_BY_ANOTHER_FLOW = "add-worker demo host.add postgres.import recover"
# These lead out of a newer cluster, or run the operator's own program.
EXEMPT = """
    chaos.heal destroy host.rollback secrets.import trust unlock
    consul consul-ui host.exec host.shell postgres.psql service.exec service.forward
"""
CHANGE_NO_CLUSTER = """
    access.list alerts.list app.list audit chaos.list chaos.report dashboard detect events host.keys host.logs init
    lab.down lab.status requests
    lab.up logs metrics outdated plan secrets.export secrets.list service.import service.keys service.list service.logs
    snapshot.get snapshot.list snapshot.save status verify volume.backups volume.download volume.key volume.list
"""


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """Return a cluster whose hosts answer only the probe and the query for their version, which is the next one."""

    def refuse_connection(remote: Remote) -> None:
        raise HostError(remote.host.name, "is not part of this test")

    (tmp_path / "hosts.yml").write_text(HOSTS)
    (tmp_path / "services.yml").write_text("services: {web: {command: [sleep, infinity]}}\n")
    (tmp_path / "ci.pub").write_text("ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI" + "A" * 43)
    monkeypatch.setattr("fabfile.operations.access.commands.require_state_present", lambda _: None)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NEXUS_STATE", str(tmp_path / "state"))
    monkeypatch.setattr(Remote, "open", refuse_connection)
    monkeypatch.setattr("fabfile.session.console.inputs.pull_state", lambda _: ())
    monkeypatch.setattr("fabfile.operations.cluster.commands.secrets.read_cached_state", lambda _: Mock())
    monkeypatch.setattr("fabfile.operations.cluster.commands.snapshot.for_each_host", lambda *_: ({"m1": None}, []))
    facts = bare_facts(files={AGENT_ZIPAPP: Mock(sha256="other")})
    monkeypatch.setattr("fabfile.session.ssh.fleet.probe_host", lambda *_: facts)
    monkeypatch.setattr("fabfile.operations.cluster.upgrade.fetch_consul_versions", lambda _: {})
    monkeypatch.setattr(context, "build_agents", lambda _: Mock(sha256="current"))
    monkeypatch.setattr(agent_versions, "call", lambda *_, **__: f"nexus-agents {NEXT}.0")
    loaded = load_inventory("")
    Vault(loaded.state).ensure(loaded)
    return loaded


def test_every_command_is_in_one_table() -> None:
    names = " ".join((*CHECKED_LATER, CHECKED_BY_ANOTHER_FLOW, EXEMPT, CHANGE_NO_CLUSTER)).split()
    commands = (name for name in COMMANDS.task_names if not name.startswith(("test", "docs", "bench.")))
    assert sorted([*names, *(line.split()[0] for line in CHANGING)]) == sorted(commands)


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("command_line", CHANGING)
def test_changing_command_refuses_newer_agents(command_line: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match=r"^1$"):
        NexusProgram(COMMANDS).run(["inv", *command_line.split()])
    assert f"the agents are from Nexus Ops {NEXT}," in capsys.readouterr().err


@pytest.mark.parametrize("commands", CHECKED_LATER)
def test_later_check_refuses_newer_agents(commands: str, cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(context, "application_lock", lambda *_, **__: nullcontext())
    with Session(cluster) as session, refused(Refusal.AGENTS_TOO_NEW):
        CHECKED_LATER[commands](session)


@pytest.mark.parametrize("option", ["--passphrase-file=passphrase", "--recovery-key"])
def test_secrets_of_a_newer_cluster_can_be_exported(cluster: Cluster, option: str) -> None:
    Path("passphrase").write_text("a passphrase that is long enough\n")
    Vault(cluster.state).update(lambda secrets: replace(secrets, management="00000000-0000-4000-8000-000000000000"))
    NexusProgram(COMMANDS).run(["inv", "secrets.export", "export", option])
    assert Path("export").stat().st_size
