"""The `inv doctor` command: exit codes, output, --fix and the support bundle."""

from __future__ import annotations

import json
import re
import tarfile
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from invoke.context import Context
from invoke.exceptions import Exit

from fabfile.cli.namespace import namespace
from fabfile.common.errors import HostError
from fabfile.common.resources import RESOURCES_DIR
from fabfile.health.history import LoggedEvent
from fabfile.health.problems import Severity
from fabfile.observe.doctor import bundle
from fabfile.observe.doctor.commands import doctor
from fabfile.observe.doctor.diagnose import ALL_CHECKS
from fabfile.observe.doctor.model import Diagnosis, Diagnostics, Finding
from fabfile.observe.doctor.views import show_diagnosis
from fabfile.session.console import output
from fabfile.session.facts.diagnostics import MaintenanceHistory
from fabfile.session.workspace.vault.store import Vault
from nexus_agents.protocol.leadership import Event
from tests.support.messages import make_spec
from tests.support.samples.cluster import SECRETS, active
from tests.support.samples.diagnostics import FACTS, UNITS, make_diagnostics

STOPPED = make_diagnostics(
    facts={"w1": replace(FACTS, units=UNITS | {"consul.service": replace(active(), active="failed")})}
)


@pytest.fixture
def run_doctor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., int]:
    """Return a function that runs doctor and returns its exit code.

    Each collection returns the next of `readings`. Without any, doctor runs against an unreachable cluster.
    """
    (tmp_path / "hosts.yml").write_text("cluster: prod\nhosts: {m1: {ssh: 127.0.0.1, port: 1, roles: [manager, worker]}}\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("NEXUS_HOSTS", raising=False)
    monkeypatch.setenv("NEXUS_CACHE", str(tmp_path / "cache"))

    def call(*readings: Diagnostics, **options: Any) -> int:
        if readings:
            remaining = list(readings)
            monkeypatch.setattr(
                "fabfile.observe.doctor.commands.collect_diagnostics",
                lambda *_: remaining.pop(0) if len(remaining) > 1 else remaining[0],
            )
        try:
            doctor(Context(), **options)
        except Exit as raised:
            return int(raised.code)
        return 0

    return call


def test_unreachable_cluster_and_invalid_services_file_are_both_reported(
    run_doctor: Callable[..., int], capsys: pytest.CaptureFixture[str]
) -> None:
    Path("services.yml").write_text("services: {web: {command: run, prot: 1}}\n")
    assert run_doctor(json=True) == 1
    findings = {f["check"]: f for f in json.loads(capsys.readouterr().out)["findings"]}
    assert findings["host"]["text"].startswith("127.0.0.1:1 is closed")
    assert "unknown key" in findings["local files"]["text"]


def test_risks_alone_fail_only_with_strict(run_doctor: Callable[..., int], capsys: pytest.CaptureFixture[str]) -> None:
    risky = make_diagnostics(maintenance=MaintenanceHistory())
    assert (
        run_doctor(make_diagnostics()),
        run_doctor(make_diagnostics(), strict=True),
        run_doctor(risky),
        run_doctor(risky, strict=True),
        run_doctor(STOPPED),
    ) == (0, 0, 0, 1, 1)
    assert "no problems found; 1 risk\n" in capsys.readouterr().out


def test_output_starts_with_worst_finding_and_fits_80_columns(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Commands are never wrapped, so they may be wider."""
    monkeypatch.setenv("COLUMNS", "80")
    command = "inv " + "x" * 90
    worst = Finding("a", Severity.DOWN, "word " * 60, (command,), ("w1",), 5.0)
    show_diagnosis(Diagnosis("prod", (worst, Finding("b", Severity.RISK, "b", ()))))
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith("DOWN: w1: word word")
    assert [line for line in lines if len(line) > 79] == [f"{' ' * 9}> {command}"]


def test_fix_steps_use_name_of_running_program(
    run_doctor: Callable[..., int], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(output, "program_name", "nexus")
    run_doctor(STOPPED)
    assert "> nexus deploy --hosts w1" in capsys.readouterr().out
    run_doctor(STOPPED, json=True)
    assert json.loads(capsys.readouterr().out)["findings"][0]["fix_steps"] == ["nexus deploy --hosts w1"]


def test_fix_requires_confirmation_and_diagnoses_again(
    run_doctor: Callable[..., int], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[str] = []

    def start(_session: object, findings: tuple[Finding, ...], _report: object) -> list[HostError]:
        started.extend(finding.line for finding in findings)
        return []

    monkeypatch.setattr("fabfile.observe.doctor.commands.hold_cluster_lock", lambda *_: nullcontext())
    monkeypatch.setattr("fabfile.observe.doctor.commands.start_units", start)
    monkeypatch.setattr("sys.stdin", open("/dev/null"))  # noqa: SIM115  closed with the test
    assert run_doctor(STOPPED, make_diagnostics(), fix=True) == 1
    assert "add --yes" in capsys.readouterr().err
    assert started == []
    assert run_doctor(STOPPED, make_diagnostics(), fix=True, yes=True) == 0
    assert started == ["w1: consul.service is failed"]
    assert run_doctor(make_diagnostics(), fix=True) == 0
    assert "nothing can be fixed automatically" in capsys.readouterr().err


def test_bundle_is_redacted_private_and_never_overwritten(
    run_doctor: Callable[..., int], monkeypatch: pytest.MonkeyPatch
) -> None:
    Vault(Path(".nexus/prod").absolute()).save(replace(SECRETS, management="man-age-ment"))
    specs = {"web": make_spec(image="w:1", env={"DB_PASSWORD": "hunter2"})}
    leaky = make_diagnostics(config_warnings=("it is man-age-ment",), specs=specs)
    mesh_key = SECRETS.mesh["m1"].private_key or ""
    logs = {"m1": f"token-of-worker/w1 and hunter2 for all\nwg: invalid key {mesh_key}"}
    monkeypatch.setattr(bundle, "for_each_host", lambda *_: (logs, []))
    monkeypatch.setattr(
        bundle, "fetch_events", lambda *_, **__: iter([LoggedEvent(1, Event(text="placed web, man-age-ment"))])
    )
    monkeypatch.setattr("fabfile.session.ssh.fleet.Fleet.__getitem__", lambda *_: None)
    assert run_doctor(leaky, bundle="a.tar.gz") == 0
    assert Path("a.tar.gz").stat().st_mode & 0o777 == 0o600
    with tarfile.open("a.tar.gz") as archive:
        files = {m.name: (archive.extractfile(m) or archive).read().decode() for m in archive}  # type: ignore[union-attr]
    assert {name.partition("/")[2] for name in files} == {
        "README.txt",
        "doctor.json",
        "status.json",
        "hosts.json",
        "services.json",
        "events.json",
        "logs/m1.log",
    }
    everything = "".join(files.values())
    assert "<management>" in everything
    assert mesh_key not in everything
    assert [secret for secret in ("man-age-ment", "token-of", "hunter2", SECRETS.gossip) if secret in everything] == []
    assert run_doctor(leaky, bundle="a.tar.gz") == 1


def test_fix_steps_cite_existing_commands_and_pages() -> None:
    """Each step must also fit 80 columns after indentation."""
    commands = set(namespace().task_names)
    for check in ALL_CHECKS:
        for step in check.fix_steps.splitlines():
            assert len(step) <= 69, step
            for name in re.findall(r"\binv ([a-z][\w.-]*)", step):
                assert name in commands, f"{check.name}: inv {name}"
            if step.startswith("docs/"):
                assert (RESOURCES_DIR / step.partition("#")[0]).is_file(), step
