"""Test the worker's main loop with a fake systemd that records its calls.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from nexus_agents.worker import systemd
from nexus_agents.worker.lifecycle import Unit
from nexus_agents.worker.units.service import render_unit
from tests.unit.agents.worker import test_agent as unit_tests
from tests.unit.agents.worker.test_agent import Host, at_address, fake_systemctl, make_assignment, spec

host = unit_tests.host

SYSTEMCTL_SHOW = """\
Id=nexus-svc-web.service
ActiveState=active
NRestarts=3
MainPID=421
CPUUsageNSec=1234567

CPUUsageNSec=[not set]
MainPID=0
NRestarts=0
Id=nexus-svc-my_job-2.service
ActiveState=activating
SubState=auto-restart
"""


def test_nothing_is_started_when_systemctl_fails(host: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Unit states are unknown when systemctl fails, for example during a systemd upgrade."""
    monkeypatch.setattr(systemd, "list_units", REAL_LIST_UNITS)
    units = fake_systemctl(tmp_path, monkeypatch, "echo 'Failed to connect to bus: Connection refused' >&2; exit 1")
    (units / "nexus-svc-web.service").write_text(render_unit(spec()))
    host.store_assignment(make_assignment(3, spec()))
    agent = host.agent(web=True)
    with suppress(Exception):  # with or without an exception: no step is taken
        host.run_for(agent, 3)
    assert host.calls == []


# systemd

REAL_LIST_UNITS = systemd.list_units


def test_list_units_merges_systemctl_output_and_unit_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The revision comes from the unit file. A unit that has only a file is inactive."""
    units = fake_systemctl(tmp_path, monkeypatch, f"cat <<'X'\n{SYSTEMCTL_SHOW}X")
    for name, revision in (("web", "r1"), ("idle", "r2")):
        (units / f"nexus-svc-{name}.service").write_text(render_unit(spec(name, revision)))
    (units / "nexus-svc-x.service.new").write_text("")
    (units / "other.service").write_text("")
    assert systemd.list_units() == (
        {"web": Unit("r1", "active", 3, 421), "my_job-2": Unit(None, "activating"), "idle": Unit("r2", "inactive")},
        {"web": 1234567, "my_job-2": -1},
    )


def test_list_units_is_empty_without_managed_units(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake_systemctl(tmp_path, monkeypatch, "exit 0")
    assert systemd.list_units() == ({}, {})


@pytest.mark.parametrize("cpu", ["CPUUsageNSec=18446744073709551615", "CPUUsageNSec=[not set]", "CPUUsageNSec=", ""])
def test_unmeasured_cpu_time_is_minus_one(cpu: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """systemd represents a missing value in several ways."""
    lines = f"Id=nexus-svc-web.service\nActiveState=active\nNRestarts=0\nMainPID=1\n{cpu}"
    fake_systemctl(tmp_path, monkeypatch, f"cat <<'X'\n{lines}\nX")
    assert systemd.list_units()[1] == {"web": -1}


def test_start_writes_files_then_reloads_then_restarts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only root can read the environment file. A stop removes both files."""
    log = tmp_path / "log"
    units = fake_systemctl(tmp_path, monkeypatch, f'ls {tmp_path}/units {tmp_path}/env >>{log}; echo "$*" >>{log}')
    monkeypatch.setattr(systemd, "RUNTIME_DIR", str(tmp_path / "env"))
    monkeypatch.setattr("nexus_agents.worker.units.service.RUNTIME_DIR", str(tmp_path / "env"))
    systemd.start([spec()], "w1")
    lines = log.read_text().splitlines()
    expected = ["nexus-svc-web.service", "daemon-reload", "restart --no-block nexus-svc-web.service"]
    assert sorted(expected, key=lines.index) == expected
    assert (units / "nexus-svc-web.service").read_text() == render_unit(spec())
    assert (tmp_path / "env" / "web.env").stat().st_mode & 0o777 == 0o600
    assert (tmp_path / "env").stat().st_mode & 0o777 == 0o700
    systemd.remove(["web"])
    assert list(units.iterdir()) == list((tmp_path / "env").iterdir()) == []


@pytest.mark.parametrize("fatal", ["daemon-reload", "restart"])
def test_interrupted_start_is_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fatal: str) -> None:
    """The agent dies after writing the unit file. Its successor must not mistake the old process for the new revision."""
    fake_systemctl(tmp_path, monkeypatch, f"[ $1 != show ] || cat <<'X'\n{SYSTEMCTL_SHOW}X")
    monkeypatch.setattr(systemd, "RUNTIME_DIR", str(tmp_path / "env"))
    monkeypatch.setattr("nexus_agents.worker.units.service.RUNTIME_DIR", str(tmp_path / "env"))
    real = systemd.systemctl

    def killed(*args: str, **options: Any) -> str:
        if args[0] == fatal:
            raise KeyboardInterrupt
        return real(*args, **options)

    monkeypatch.setattr(systemd, "systemctl", killed)
    with pytest.raises(KeyboardInterrupt):
        systemd.start([spec(revision="r2")], "w1")
    monkeypatch.setattr(systemd, "systemctl", real)
    assert systemd.list_units()[0]["web"].revision == systemd.UNFINISHED
    systemd.start([spec(revision="r2")], "w1")
    assert systemd.list_units()[0]["web"].revision == "r2"


def test_instances_start_with_one_reload_although_one_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake_systemctl(tmp_path, monkeypatch, f'[ $1 = show ] || echo "$*" >>{tmp_path}/log')
    monkeypatch.setattr(systemd, "RUNTIME_DIR", str(tmp_path))
    monkeypatch.setattr("nexus_agents.worker.units.service.RUNTIME_DIR", str(tmp_path))
    errors = systemd.start([at_address(2), spec("api", secrets_digest="missing"), at_address(3, slot=2)], "w1")
    units = "nexus-svc-web.service nexus-svc-web.2.service"
    assert errors.keys() == {"api"}
    assert (tmp_path / "log").read_text() == f"daemon-reload\nreset-failed {units}\nrestart --no-block {units}\n"
    assert {'NEXUS_INSTANCE="web.2"', 'NEXUS_SERVICE="web"'} <= set((tmp_path / "web.2.env").read_text().split())
    assert systemd.list_units(["web.2", "api"])[0] == {"web.2": Unit("r1", "inactive", address="198.19.1.3")}


@pytest.mark.parametrize(
    ("with_file", "without_file", "reloads"),
    [("loaded", "not-found", 0), ("loaded", "loaded", 2), ("not-found", "not-found", 1)],
    ids=["systemd follows the files", "it retains an earlier unit", "it has not noticed the new file"],
)
def test_systemd_is_reloaded_only_if_it_differs_from_the_files(tmp_path, monkeypatch, with_file, without_file, reloads):
    state = f"if [ -e {tmp_path}/units/$unit ]; then echo {with_file}; else echo {without_file}; fi"
    script = f'if [ $1 = show ]; then shift 4; for unit; do {state}; done; else echo "$1" >>{tmp_path}/log; fi'
    fake_systemctl(tmp_path, monkeypatch, script)
    monkeypatch.setattr(systemd, "RUNTIME_DIR", str(tmp_path))
    monkeypatch.setattr("nexus_agents.worker.units.service.RUNTIME_DIR", str(tmp_path))
    systemd.start([spec()], "w1")
    systemd.remove(["web"])
    assert (tmp_path / "log").read_text().split().count("daemon-reload") == reloads
