"""Snapshots of each command's help, and of its output for sample clusters, at 80 columns.

The files in tests/golden/commands pin the wording, so other tests can assert codes and fields instead of sentences.
`NEXUS_GOLDEN=write` regenerates them.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.chaos.faults.catalog import ALL_FAULTS
from fabfile.chaos.views import show_record
from fabfile.cli import program
from fabfile.cli.namespace import namespace
from fabfile.deploy.plan.diff import diff_host
from fabfile.deploy.plan.model import Supply
from fabfile.deploy.views import show_plan
from fabfile.health.model import ClusterHealth
from fabfile.health.usage import Usage
from fabfile.observe.dashboard.model.state import DashboardState
from fabfile.observe.doctor.model import Diagnostics
from fabfile.session.console import output
from fabfile.storage.volumes.model import Placement, VolumeDirectory, VolumeSurvey
from nexus_agents.protocol.routes import Route
from nexus_agents.protocol.spec import VolumeMount
from tests.support.golden import GOLDEN_DIR, assert_golden
from tests.support.messages import make_spec
from tests.support.samples import drill_records
from tests.support.samples.backup_health import backup_health, failing_values
from tests.support.samples.cluster import CLUSTER, CONTEXT, desired_manifest, facts_for
from tests.support.samples.dashboard import applications, one_dead, outages_of, six_hosts
from tests.support.samples.diagnostics import GB, NOW, make_diagnostics
from tests.support.samples.plans import cluster_plan, deploy_plan

SNAPSHOTS = GOLDEN_DIR / "commands"
COLUMNS = 80
COMMANDS = namespace()
DRILLS = [f"chaos.{name}" for name in ALL_FAULTS]
PROGRAM_SNAPSHOT = "inv"  # the overview and the lists of commands
DRILLS_SNAPSHOT = "chaos.DRILL"  # all generated drill commands
SNAPSHOT_NAMES = sorted({PROGRAM_SNAPSHOT, DRILLS_SNAPSHOT, *COMMANDS.task_names} - set(DRILLS))


class Session:
    """Runs the program in process, and records a transcript."""

    def __init__(self, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
        self._capsys, self._monkeypatch = capsys, monkeypatch
        self.transcript: list[str] = []

    def execute(self, command_line: str) -> tuple[int, str]:
        """Return the exit code, and stdout followed by stderr."""
        code = 0
        with self._monkeypatch.context() as patch:
            patch.setattr("sys.argv", ["inv", *command_line.split()])
            try:
                program.main("inv")
            except SystemExit as stop:
                code = int(stop.code or 0)
        return code, self._read_output()

    def help(self, command_line: str) -> str:
        """Return the help text, and check that it fits the terminal."""
        code, text = self.execute(command_line)
        assert code == 0, text
        assert [line for line in text.splitlines() if len(line) > COLUMNS] == []
        return text

    def record(self, title: str, text: str) -> None:
        self.transcript.append(f"$ inv {title}\n{text.rstrip()}\n")

    def run(self, command_line: str, case: str = "") -> None:
        code, text = self.execute(command_line)
        self.record(f"{command_line}  # {case}" if case else command_line, f"{text.rstrip()}\n[exit code {code}]")

    def record_view(self, title: str) -> None:
        """Record what a view has just printed, for a command that cannot run without hosts."""
        self.record(title, self._read_output())

    def stub(self, query: str, result: object) -> None:
        """Make a function that queries the hosts return `result`."""
        self._monkeypatch.setattr(f"fabfile.{query}", lambda *_: result)

    def stub_survey(self, survey: VolumeSurvey) -> None:
        """Make the volume commands find `survey`, and no reachable manager."""
        self._monkeypatch.setattr("fabfile.storage.volumes.commands.survey_volumes", lambda s, *_: (survey, s.via(())))

    def _read_output(self) -> str:
        captured = self._capsys.readouterr()
        return re.sub(r"(?m) +$", "", captured.out + captured.err)  # tables pad their last column


@pytest.fixture
def session(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Session:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", str(COLUMNS))
    monkeypatch.setattr(program, "namespace", lambda *_: COMMANDS)  # building it for every run would take seconds
    monkeypatch.setattr(output, "program_name", "inv")
    monkeypatch.setattr(program, "install_output_sanitizer", lambda: None)  # it would outlive the test
    Path("hosts.yml").write_text("cluster: prod\nhosts: {m1: {ssh: 198.18.0.1, roles: [manager, worker]}}\n")
    session = Session(capsys, monkeypatch)
    for package in ("health", "operations.services", "observe.doctor"):
        session.stub(f"{package}.commands.require_state_present", None)
    return session


def sample_diagnostics() -> dict[str, Diagnostics]:
    def diagnostics(state: DashboardState) -> Diagnostics:
        assert state.diagnostics
        errors = {name: reading.error for name, reading in state.host_readings.items() if reading.error}
        found = make_diagnostics(state.cluster, state.status, dict.fromkeys(errors), errors, specs=state.diagnostics.specs)
        return replace(found, outages=outages_of(state.cluster, found.health.consul.services_health.services))

    return {"healthy": diagnostics(six_hosts(NOW)), "w2 is down": diagnostics(one_dead(NOW))}


def applications_health() -> ClusterHealth:
    diagnostics = applications(NOW).diagnostics
    assert diagnostics
    return diagnostics.health


def record_status(session: Session) -> None:
    routes = [Route(service="api", domain="shop.example.org", path="/api"), Route(service="web", domain="shop.example.org")]
    session.stub("health.commands.fetch_routes", routes)
    for case, diagnostics in sample_diagnostics().items():
        session.stub("health.commands.fetch_cluster_health", diagnostics.health)
        session.run("status", case)
    session.run("status --verbose", case)
    urls = {"shop_web": "shop.example.org", "shop-staging_web": "staging.example.org"}
    session.stub("health.commands.fetch_routes", [Route(service=name, domain=domain) for name, domain in urls.items()])
    session.stub("health.commands.fetch_cluster_health", applications_health())
    session.run("status", "several applications")


def record_service_list(session: Session) -> None:
    session.stub("operations.services.commands.fetch_usage", dict.fromkeys(("web", "shop_web"), Usage(12.3, 180_000_000)))
    for case, diagnostics in sample_diagnostics().items():
        session.stub("operations.services.commands.fetch_services_health", diagnostics.health.consul.services_health)
        session.run("service.list", case)
    session.stub("operations.services.commands.fetch_services_health", applications_health().consul.services_health)
    session.run("service.list", "several applications")
    session.run("service.list --name web", "several applications")


def record_doctor(session: Session) -> None:
    for case, diagnostics in sample_diagnostics().items():
        session.stub("observe.doctor.commands.collect_diagnostics", diagnostics)
        session.run("doctor", case)


def record_volume_list(session: Session) -> None:
    data = VolumeDirectory("data", "w1", 3 * GB, NOW)
    healthy = VolumeSurvey(
        placements={"data": Placement("data", "w1")},
        directories=(data, VolumeDirectory("data.moved-20231101T120000Z", "w2", 2 * GB, NOW - 13 * 86_400)),
        specs=(make_spec("db", volumes=(VolumeMount(source="data", target="/data"),)),),
        free={"w1": 50 * GB, "w2": 50 * GB},
    )
    degraded = replace(healthy, directories=(), free={"w2": 50 * GB}, unreachable={"w1": "no route to host"})
    for case, survey in (("healthy", healthy), ("w1 is unreachable", degraded)):
        session.stub_survey(survey)
        session.run("volume.list", case)
    Path("hosts.yml").write_text(Path("hosts.yml").read_text() + "backups: {nearby: {host: m1}}\n")
    session.stub_survey(replace(healthy, directories=(data,)))
    session.stub("storage.volumes.commands.fetch_backup_health", backup_health(failing_values(NOW), NOW))
    session.run("volume.list", "backups fail")


def record_plan(session: Session) -> None:
    hosts = tuple(replace(host, port=2222) if host.name == "w1" else host for host in CLUSTER.hosts)
    cluster = replace(CLUSTER, hosts=hosts)
    facts = {name: facts_for(desired_manifest(name)) for name in ("m1", "w1")}
    context = replace(CONTEXT, cluster=cluster)
    plans = {name: diff_host(name, desired_manifest(name, context=context), facts[name]) for name in facts}
    show_plan(deploy_plan(cluster_plan(facts, plans, cluster=cluster, supply=Supply(docker_installs=("w1",)))))
    session.record_view("plan  # w1 has a new SSH port and needs Docker")

    Path("hosts.yml").write_text("cluster: prod\nhosts:\n  m1: {ssh: 198.18.0.1, roles: [managr]}\n")
    Path("services.yml").write_text("services:\n  web:\n    command: run\n    port: 0\n    replica: 2\n")
    session.run("plan", "errors in both configuration files")


def record_drills(session: Session) -> None:
    """Record the help of all drills, and two verdicts. An option is shown only where its text first occurs."""
    seen: set[str] = set()
    for drill in DRILLS:
        header, *options, footer = re.split(
            r"(?m)^(?=  -|      --|\nExit codes)", session.help(f"{drill} --help").rstrip() + "\n"
        )
        new_options = [option for option in options if " ".join(option.split()) not in seen]
        seen.update(" ".join(option.split()) for option in options)
        omitted = len(options) - len(new_options)
        session.record(
            f"{drill} --help", "".join([header, *new_options, f"  [{omitted} more, as above]\n" if omitted else "", footer])
        )
    for record in (drill_records.passed(), drill_records.failed()):
        show_record(record, [record], None)
        session.record_view(f"chaos.{record.drill}")


def record_program(session: Session) -> None:
    for command_line in ("--help", "--list", "service --help"):
        session.record(command_line, session.help(command_line))
    session.run("depoly")


RECORDERS: dict[str, Callable[[Session], None]] = {
    PROGRAM_SNAPSHOT: record_program,
    DRILLS_SNAPSHOT: record_drills,
    "chaos.list": lambda session: session.run("chaos.list"),
    "doctor": record_doctor,
    "plan": record_plan,
    "service.list": record_service_list,
    "status": record_status,
    "volume.list": record_volume_list,
}


@pytest.mark.parametrize("name", SNAPSHOT_NAMES)
def test_help_and_output_match_the_snapshot(session: Session, name: str) -> None:
    if name in COMMANDS.task_names:
        session.record(f"{name} --help", session.help(f"{name} --help"))
    if name in RECORDERS:
        RECORDERS[name](session)
    assert_golden(SNAPSHOTS / f"{name}.txt", "\n".join(session.transcript))


def test_every_snapshot_and_recorder_belongs_to_a_command() -> None:
    assert {path.name for path in SNAPSHOTS.iterdir()} - {f"{name}.txt" for name in SNAPSHOT_NAMES} == set()
    assert RECORDERS.keys() <= set(SNAPSHOT_NAMES)
