"""Detection of outdated programs, agents and packages."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.config.model.cluster import BinarySource
from fabfile.config.model.postgres import ENGINE, VERSION_VARIABLE
from fabfile.observe.doctor.diagnose import diagnose
from fabfile.observe.doctor.outdated import OutdatedItem, find_outdated
from fabfile.operations.hosts.maintenance.model import PackageStatus, PackageUpdate
from fabfile.session.artifacts.binaries import load_pins
from fabfile.session.artifacts.model import Program
from fabfile.session.facts.model import FileFact
from fabfile.session.facts.paths import AGENT_ZIPAPP
from nexus_agents.protocol.spec import VolumeMount
from tests.support.messages import make_spec
from tests.support.samples.diagnostics import FACTS, HOST_DIAGNOSTICS, NOW, make_diagnostics

CURRENT = PackageStatus(fetched_at=NOW - 60)


def test_up_to_date_cluster_has_no_outdated_items() -> None:
    assert find_outdated(make_diagnostics(), {"w1": CURRENT}, {}) == ()


def program_items(program: Program, installed: str, default: str) -> tuple[OutdatedItem, ...]:
    pinned = {program: load_pins(program).all_versions}
    return find_outdated(make_diagnostics(versions={program: (installed, default)}, pinned_versions=pinned), {}, {})


@pytest.mark.parametrize(
    ("installed", "step"),
    [
        ("2.0.3", "2.1.0"),
        ("1.22.7", "2.1.0"),
        ("1.22.4", "2.1.0"),
        ("1.21.5", "2.0.4"),
        ("1.20.6", "1.22.7"),
        ("1.17.3", "1.19.2"),
        ("1.8.7", "1.10.12 --checksum FILE"),
    ],
)
def test_unsupported_consul_has_its_next_upgrade(installed: str, step: str) -> None:
    age = program_items("consul", installed, "2.1.0")[0]
    assert (age.text, age.hint) == (f"{installed} gets no more fixes; 2.1.0 is available", f"inv upgrade consul {step}")


def test_each_vulnerability_has_the_upgrade_that_fixes_it() -> None:
    hints = [item.hint for item in program_items("consul", "1.22.7", "2.1.0") if item.security]
    assert hints == ["inv upgrade consul 2.1.0"] * 2 + ["inv upgrade consul 2.1.1 --checksum FILE"]
    assert [item.hint for item in program_items("consul", "2.1.0", "2.1.0")] == hints[-1:]
    assert program_items("consul", "2.1.1", "2.1.0") == ()


def test_local_binary_is_upgraded_with_another_file() -> None:
    diagnostics = make_diagnostics(versions={"caddy": ("2.11.2", "2.11.9")})
    cluster = diagnostics.health.cluster.with_binary("caddy", BinarySource(file=Path("/opt/caddy")))
    items = find_outdated(replace(diagnostics, health=replace(diagnostics.health, cluster=cluster)), {}, {})
    assert {item.hint for item in items} == {"inv upgrade caddy ./caddy-2.11.9"}


def test_older_patch_release_still_gets_fixes() -> None:
    age, *vulnerabilities = program_items("caddy", "2.11.2", "2.11.9")
    assert (age.text, age.security) == ("2.11.2 is installed; 2.11.9 is available", False)
    assert {(item.hint, item.security) for item in vulnerabilities} == {("inv upgrade caddy 2.11.9", True)}


def test_outdated_agents_packages_and_kernel_are_listed_per_host() -> None:
    old = replace(FACTS, files={AGENT_ZIPAPP: FileFact("old", "0644", "root", "root", 9)})
    diagnostics = make_diagnostics(
        facts={"w1": old}, vitals={"w2": replace(HOST_DIAGNOSTICS, pending_kernel="6.2")}, agents_checksum="new"
    )
    newer = PackageStatus(
        fetched_at=NOW, updates=(PackageUpdate("openssl", "1", "2", True), PackageUpdate("bash", "1", "2", False))
    )
    assert find_outdated(diagnostics, {"w1": newer}, {}) == (
        OutdatedItem("agents", ("w1",), "do not match the toolkit's version", "inv deploy --hosts all"),
        OutdatedItem("packages", ("w1",), "2 package updates, 1 for security: openssl", "inv host.update w1", True),
        OutdatedItem("reboot", ("w2",), "kernel 6.2 is installed, but an older one is running", "inv host.reboot w2"),
    )


def test_unsupported_postgres_is_listed() -> None:
    specs = {"db": make_spec("db", engine=ENGINE, env={VERSION_VARIABLE: "14"})}
    diagnostics = replace(make_diagnostics(), specs=specs, now=1_800_000_000.0)
    expected = ["db: PostgreSQL 14 gets no more fixes"]
    assert [item.text for item in find_outdated(diagnostics, {}, {}) if item.kind == "postgres"] == expected
    assert [finding.text for finding in diagnose(diagnostics).findings if finding.check == "database versions"] == expected


def test_deferred_units_are_listed_with_the_command_that_restarts_them() -> None:
    """Instances count too. Units that end soon, or that only a reboot replaces, do not."""
    units = ("docker.service", "nexus-netns@web.service", "nexus-svc-web.service", "nexus-upstreams.service")
    status = replace(CURRENT, stale_units=("dbus.service", "nexus-pull-web.service", *units))
    [item] = find_outdated(make_diagnostics(), {"w1": status}, {})
    assert (item.kind, item.hint, item.json()["units"]) == ("restart", "inv host.update w1", list(units))


def test_unknown_package_status_is_reported_with_reason() -> None:
    packages = {
        "w1": PackageStatus(fetched_at=NOW - 9 * 86_400),
        "w2": PackageStatus(),
        "m1": PackageStatus(unsupported_os="Alpine Linux"),
        "m3": PackageStatus(fetched_at=NOW, warning="no route"),
    }
    messages = {item.hosts[0]: item.text for item in find_outdated(make_diagnostics(), packages, {"m2": "timed out"})}
    assert messages == {
        "w1": "packages: the package lists are 9 days old",
        "w2": "packages: no package lists yet",
        "m1": "packages on Alpine Linux: only apt is supported",
        "m2": "timed out",
        "m3": "packages: some package lists could not be fetched: no route",
    }


def test_image_has_the_age_of_its_oldest_copy() -> None:
    data = (VolumeMount(source="data", target="/data"),)
    specs = {
        "app": make_spec(image="nexus.invalid/app:1", volumes=data),
        "cache": make_spec(image="redis:8@sha256:1", volumes=data),
        "web": make_spec(image="nginx"),
    }
    times = {"w1": {"app": NOW, "cache": NOW - 86_400, "web": 0.0}, "w2": {"app": NOW - 40 * 86_400}}
    assert [(item.text, item.hint) for item in find_outdated(make_diagnostics(specs=specs), {}, {}, times)] == [
        ("app: its build is 40 days old", "inv deploy --pull"),
        ("cache: redis:8 is 1 day old", "change its tag; inv deploy --pull skips it"),
        ("web: nginx has an unknown age", "inv deploy --pull"),
    ]


def test_doctor_gives_the_same_commands() -> None:
    diagnostics = make_diagnostics(versions={"consul": ("1.22.7", "2.1.0"), "caddy": ("2.10.2", "2.11.9")})
    findings = [finding for finding in diagnose(diagnostics).findings if finding.check in ("versions", "vulnerabilities")]
    steps = {finding.text.lower(): finding.fix_steps[0] for finding in findings}
    assert steps == {f"{item.kind} {item.text}".lower(): item.hint for item in find_outdated(diagnostics, {}, {})}
    assert steps["caddy 2.10.2 gets no more fixes; 2.11.9 is available"] == "inv upgrade caddy 2.11.9"
