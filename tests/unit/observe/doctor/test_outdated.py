"""Detection of outdated programs, agents and packages."""

from __future__ import annotations

from dataclasses import replace

from fabfile.observe.doctor.outdated import OutdatedItem, find_outdated
from fabfile.operations.hosts.maintenance.model import PackageStatus, PackageUpdate
from fabfile.session.artifacts.binaries import load_pins
from fabfile.session.facts.model import FileFact
from fabfile.session.facts.paths import AGENT_ZIPAPP
from nexus_agents.protocol.spec import VolumeMount
from tests.support.messages import make_spec
from tests.support.samples.diagnostics import FACTS, HOST_DIAGNOSTICS, NOW, make_diagnostics

RELEASED = load_pins("consul").all_versions
CURRENT = PackageStatus(fetched_at=NOW - 60)


def test_up_to_date_cluster_has_no_outdated_items() -> None:
    assert find_outdated(make_diagnostics(), {"w1": CURRENT}, {}, RELEASED) == ()


def test_consul_upgrade_suggests_next_supported_version() -> None:
    """If that version has no pinned checksum, the item refers to the upgrade guide."""

    def next_step(installed: str) -> str:
        [item] = find_outdated(make_diagnostics(versions={"consul": (installed, "1.22.7")}), {}, {}, RELEASED)
        return item.hint

    assert next_step("1.21.5") == "inv upgrade consul 1.22.7"
    assert next_step("1.17.3") == "inv upgrade consul 1.19.2"
    assert next_step("1.8.7").startswith("docs/guides/upgrade.md")


def test_outdated_agents_packages_and_kernel_are_listed_per_host() -> None:
    old = replace(FACTS, files={AGENT_ZIPAPP: FileFact("old", "0644", "root", "root", 9)})
    diagnostics = make_diagnostics(
        facts={"w1": old}, vitals={"w2": replace(HOST_DIAGNOSTICS, pending_kernel="6.2")}, agents_checksum="new"
    )
    newer = PackageStatus(
        fetched_at=NOW, updates=(PackageUpdate("openssl", "1", "2", True), PackageUpdate("bash", "1", "2", False))
    )
    assert find_outdated(diagnostics, {"w1": newer}, {}, RELEASED) == (
        OutdatedItem("agents", ("w1",), "do not match the toolkit's version", "inv deploy --hosts all"),
        OutdatedItem("packages", ("w1",), "2 package updates, 1 for security: openssl", "inv host.update w1", True),
        OutdatedItem("reboot", ("w2",), "kernel 6.2 is installed, but an older one is running", "inv host.reboot w2"),
    )


def test_deferred_units_are_listed_with_the_command_that_restarts_them() -> None:
    """Instances count too. Units that end soon, or that only a reboot replaces, do not."""
    units = ("docker.service", "nexus-netns@web.service", "nexus-svc-web.service", "nexus-upstreams.service")
    status = replace(CURRENT, stale_units=("dbus.service", "nexus-pull-web.service", *units))
    [item] = find_outdated(make_diagnostics(), {"w1": status}, {}, RELEASED)
    assert (item.kind, item.hint, item.json()["units"]) == ("restart", "inv host.update w1", list(units))


def test_unknown_package_status_is_reported_with_reason() -> None:
    packages = {
        "w1": PackageStatus(fetched_at=NOW - 9 * 86_400),
        "w2": PackageStatus(),
        "m1": PackageStatus(unsupported_os="Alpine Linux"),
        "m3": PackageStatus(fetched_at=NOW, warning="no route"),
    }
    messages = {
        item.hosts[0]: item.text for item in find_outdated(make_diagnostics(), packages, {"m2": "timed out"}, RELEASED)
    }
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
    assert [(item.text, item.hint) for item in find_outdated(make_diagnostics(specs=specs), {}, {}, RELEASED, times)] == [
        ("app: its build is 40 days old", "inv deploy --pull"),
        ("cache: redis:8 is 1 day old", "change its tag; inv deploy --pull skips it"),
        ("web: nginx has an unknown age", "inv deploy --pull"),
    ]
