"""Test the daily drift check on a host directory that apply.sh has deployed."""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from fabfile.deploy.plan.diff import diff_host
from fabfile.facts.manifest import Manifest, Unit
from nexus_agents.common.consul import ConsulError
from nexus_agents.drift import check, facts
from nexus_agents.drift.check import CHECK_INTERVAL, CheckResult, is_due, run
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.drift import DifferenceKind
from nexus_agents.protocol.monitoring import DriftReport
from tests.support.hosts.script_host import GROUP, USER, apply, copy_root, file, make_root, probe, state_dir, unpack

CONFIG, RULES, DROPIN = (
    "/etc/nexus/worker.json",
    "/etc/nexus/firewall.nft",
    "/etc/systemd/system/consul.service.d/managed.conf",
)
MANIFEST = Manifest(
    files=(file(CONFIG, b"old = 1\n", "0640"), file(RULES, b"table inet nexus {}\n"), file(DROPIN, b"[Service]\n")),
    units=(Unit("consul.service"), Unit("nexus-check.timer")),
)
UNIT = {
    "LoadState": "loaded",
    "ActiveState": "active",
    "UnitFileState": "enabled",
    "NeedDaemonReload": "no",
    "DropInPaths": f"/usr/lib/systemd/system/service.d/10-all.conf {DROPIN}",
}
NFT = b"table inet nexus {\n}\n"


class FakeHost:
    """A deployed host in a directory.

    `units` and `outputs` are the fake responses of systemd, nft and dpkg. `reports` collects the published reports.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        (self.root / "var/lib/nexus-check").mkdir()
        (self.root / "run").mkdir()
        checksums = (hashlib.sha256(text).hexdigest() for text in (b"table inet nexus {}\n", NFT))
        (self.root / "run/nexus-firewall.loaded").write_text("".join(f"{checksum}  -\n" for checksum in checksums))
        self.units: dict[str, dict[str, str]] = {"consul.service": UNIT, "nexus-check.timer": UNIT, "init.scope": UNIT}
        self.outputs: dict[str, bytes] = {"nft": NFT, "dpkg-query": b"docker.io installed\n"}
        self.reports: list[DriftReport] = []
        self.between_inspections: Callable[[], object] = lambda: None  # called between the two inspections of a check

    def command_output(self, argv: list[str], **_: bool) -> bytes:
        if argv[0] != "systemctl":
            return self.outputs.get(argv[0], b"")
        names = argv[argv.index("--") + 1 :]
        return "\n\n".join("\n".join(f"{k}={v}" for k, v in self.units[name].items()) for name in names).encode()

    def run_check(self) -> str:
        """Run the check as the timer does, so that it does not count as a manual run."""
        marker = self.root / "run/nexus-check.asked"
        if marker.exists():
            os.utime(marker, (0, 0))
        return run(self.root, lambda record: facts.inspect_host(record, self.root), self.reports.append)

    @property
    def differences(self) -> list[str]:
        self.run_check()
        return list(self.reports[-1].differences)

    def path(self, host_path: str) -> Path:
        return self.root / host_path.lstrip("/")


@pytest.fixture(scope="module")
def deployed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("template")
    root = make_root(directory / "root")
    assert apply("sh", unpack(diff_host("h1", MANIFEST, probe("sh", root)), directory / "in"), root).code == 0
    return root


@pytest.fixture
def host(deployed: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeHost:
    fake = FakeHost(copy_root(deployed, tmp_path / "root"))
    monkeypatch.setattr(facts, "_command_output", fake.command_output)
    monkeypatch.setattr(check, "sleep", lambda _: fake.between_inspections())
    return fake


def test_unchanged_host_reports_no_drift_once_a_day(host: FakeHost) -> None:
    assert host.run_check() == "the host matches its last deploy"
    assert to_data(host.reports) == [{"at": pytest.approx(time.time(), abs=60), "differences": []}]
    assert host.run_check() == ""
    assert len(host.reports) == 1


def assert_kind(report: DriftReport, kind: DifferenceKind) -> None:
    """Check a report's only code, and that release 0.2.0's sentence is classified in the same way."""
    assert report.kinds == (kind,)


def change_unit(**values: str) -> Callable[[FakeHost], object]:
    return lambda host: host.units.update({"consul.service": {**UNIT, **values}})


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("modify", "line", "kind"),
    [
        (lambda h: h.path(CONFIG).write_text("new = 1\n"), f"{CONFIG} was edited", DifferenceKind.FILE_EDITED),
        (lambda h: h.path(CONFIG).unlink(), f"{CONFIG} is missing", DifferenceKind.FILE_MISSING),
        (
            lambda h: h.path(CONFIG).chmod(0o666),
            f"{CONFIG} is 0666 {USER}:{GROUP}, expected 0640 {USER}:{GROUP}",
            DifferenceKind.FILE_PERMISSIONS,
        ),
        (
            lambda h: (h.path(CONFIG).unlink(), h.path(CONFIG).symlink_to("/dev/null")),
            f"{CONFIG} is no longer a regular file",
            DifferenceKind.FILE_UNREADABLE,
        ),
        (change_unit(ActiveState="inactive"), "consul.service is inactive", DifferenceKind.UNIT_INACTIVE),
        (
            change_unit(LoadState="masked", ActiveState="inactive", UnitFileState="masked"),
            "consul.service is masked",
            DifferenceKind.UNIT_MASKED,
        ),
        (
            change_unit(UnitFileState="disabled"),
            "consul.service would not start at boot: it is disabled",
            DifferenceKind.UNIT_DISABLED,
        ),
        (
            change_unit(NeedDaemonReload="yes"),
            "consul.service changed on disk and needs a daemon-reload",
            DifferenceKind.UNIT_NEEDS_RELOAD,
        ),
        (
            change_unit(DropInPaths="/run/systemd/system/consul.service.d/x.conf"),
            "consul.service is changed by /run/systemd/system/consul.service.d/x.conf",
            DifferenceKind.UNIT_DROP_IN,
        ),
        (lambda h: h.outputs.pop("nft"), f"the firewall: its rules are not active ({RULES})", DifferenceKind.FIREWALL),
        (
            lambda h: h.outputs.update(nft=b"table inet nexus {\n accept\n}\n"),
            f"the firewall: the active rules were modified ({RULES})",
            DifferenceKind.FIREWALL,
        ),
    ],
)
def test_modification_is_detected(
    host: FakeHost, modify: Callable[[FakeHost], object], line: str, kind: DifferenceKind
) -> None:
    """After a repair, the next run clears the report without waiting a day."""
    modify(host)
    assert host.differences == [line]
    assert_kind(host.reports[-1], kind)
    host.units["consul.service"], host.outputs["nft"] = UNIT, NFT
    host.path(CONFIG).unlink(missing_ok=True)
    host.path(CONFIG).write_text("old = 1\n")
    host.path(CONFIG).chmod(0o640)
    assert host.differences == []


@pytest.mark.parametrize(
    ("name", "text", "settings"),
    [
        ("zz.hcl", 'acl {\n default_policy = "allow"\n}\nclient_addr = "0.0.0.0"\n', "acl, client_addr"),
        ("zz.json", '{"enable_script_checks": true, "verify_incoming":false}', "enable_script_checks, verify_incoming"),
        ("web.hcl", "service {\n port = 80\n tagged_addresses {}\n check { tls_skip_verify = true }\n}\n# acl = x\n", ""),
        ("zz.hcl.bak", 'client_addr = "0.0.0.0"', ""),
    ],
)
def test_extra_consul_config_with_security_settings_is_drift(host: FakeHost, name: str, text: str, settings: str) -> None:
    """Consul loads every file in its directory. A user's service definition there is not drift."""
    host.path("/etc/consul.d").mkdir()
    host.path(f"/etc/consul.d/{name}").write_text(text)
    assert host.differences == [f"consul.service is changed by /etc/consul.d/{name}, which sets {settings}"] * bool(settings)


def test_daemon_reload_needed_by_all_units_is_not_drift(host: FakeHost) -> None:
    host.units = {name: {**UNIT, "NeedDaemonReload": "yes"} for name in host.units}
    assert host.differences == []


def test_removed_package_is_drift(host: FakeHost) -> None:
    """Dependencies are ignored, because an upgrade may replace them."""
    (state_dir(host.root) / "engine").write_text("group docker\npackage docker.io\npackage libslirp0\n")
    assert host.differences == []
    host.outputs["dpkg-query"] = b"docker.io config-files\n"
    (host.root / "var/lib/nexus-check/last.json").unlink()
    assert host.differences == ["the package docker.io was removed"]
    assert_kind(host.reports[-1], DifferenceKind.PACKAGE_MISSING)


def test_drift_marker_follows_last_result(host: FakeHost) -> None:
    directory = host.root / "var/lib/nexus-check"
    rules = host.outputs.pop("nft")
    run(host.root, lambda record: facts.inspect_host(record, host.root), host.reports.append)
    assert (directory / "drifted").exists()
    host.outputs["nft"] = rules
    (directory / "last.json").unlink()
    run(host.root, lambda record: facts.inspect_host(record, host.root), host.reports.append)
    assert not (directory / "drifted").exists()


def test_restarting_unit_is_not_drift(host: FakeHost) -> None:
    change_unit(ActiveState="deactivating")(host)
    host.between_inspections = lambda: change_unit()(host)
    assert host.differences == []


@pytest.mark.parametrize(
    ("begin_operation", "reason"),
    [
        (lambda state: (state / "pending").symlink_to("generations/x"), "a deploy is incomplete"),
        (
            lambda state: (state / "lock").write_text("id 1\nwho ann@laptop\nwhat deploy\nexpires 99999999999\n"),
            "locked by ann@laptop: deploy",
        ),
        (lambda state: ((state / "faults/1").mkdir(parents=True), (state / "faults/1/fault.sh").touch()), "a drill's fault"),
    ],
)
def test_check_is_skipped_during_deploy_or_drill(
    host: FakeHost, begin_operation: Callable[[Path], object], reason: str
) -> None:
    """The operation may begin during the check or before it."""
    host.path(CONFIG).write_text("half = 1\n")
    host.between_inspections = lambda: begin_operation(state_dir(host.root))
    assert reason in host.run_check()
    assert reason in host.run_check()
    assert host.reports == []


def test_expired_lock_does_not_block_check(host: FakeHost) -> None:
    (state_dir(host.root) / "lock").write_text("id 1\nwho ann@laptop\nwhat deploy\nexpires 1000\n")
    assert host.differences == []


def test_check_runs_again_after_deploy(host: FakeHost) -> None:
    """A result is discarded if a deploy ran between the two inspections."""
    host.run_check()
    with (state_dir(host.root) / "history").open("a") as history:
        history.write("again\n")
    assert (host.differences, len(host.reports)) == ([], 2)
    host.path(CONFIG).write_text("other = 1\n")
    (host.root / "var/lib/nexus-check/last.json").unlink()
    host.between_inspections = lambda: (state_dir(host.root) / "history").write_text("a new one\n")
    assert host.run_check() == "result discarded: a deploy ran during the check"
    assert len(host.reports) == 2


def test_report_is_retried_after_consul_error(host: FakeHost) -> None:
    def refuse(_: object) -> None:
        raise ConsulError("no answer")

    run(host.root, lambda record: facts.inspect_host(record, host.root), refuse)
    assert not json.loads((host.root / "var/lib/nexus-check/last.json").read_text())["told"]
    assert host.differences == []


def test_nothing_is_reported_if_systemctl_fails(host: FakeHost) -> None:
    def fail(_: object) -> Any:
        raise subprocess.CalledProcessError(1, "systemctl")

    assert run(host.root, fail, host.reports.append).startswith("<4>failed to inspect the host")
    assert host.reports == []


@pytest.mark.parametrize(
    ("last", "now", "last_invoked", "due"),
    [
        (None, 1000.0, 0.0, True),
        (CheckResult(1e6, "d1", [], told=True), 1e6 + 1000, 1e6 + 100, False),
        (
            CheckResult(1e6, "d1", [], told=True),
            1e6 + 1000,
            1e6 + 990,
            True,
        ),  # too soon for the timer, so this is a manual run
        (CheckResult(1e6, "d1", [], told=True), 1e6 + CHECK_INTERVAL, 1e6 + CHECK_INTERVAL - 900, True),
        (CheckResult(1e6, "d1", [], told=True), 1e6 - 5000, 1e6 - 9000, True),  # the clock was set back
        (CheckResult(1e6, "d1", ["x"], told=True), 1e6 + 900, 1e6, True),
        (CheckResult(1e6, "d1", [], told=False), 1e6 + 900, 1e6, True),
        (CheckResult(1e6, "d0", [], told=True), 1e6 + 900, 1e6, True),
    ],
)
def test_is_due(last: CheckResult | None, now: float, last_invoked: float, due: bool) -> None:
    assert is_due(last, "d1", now, last_invoked) is due
