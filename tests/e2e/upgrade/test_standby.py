"""A volume of the previous release gets a standby after the upgrade, and that release never uses the standby's copy."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget
from fabfile.lab import compose
from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.volumes import VolumePlacement
from tests.e2e.support.lab import Lab, eventually, service_lines
from tests.e2e.support.postgres import Postgres
from tests.e2e.support.standby import DIRECTORY, SECONDS, SERVERS, VOLUMES, Site, upload_service, uploading
from tests.e2e.upgrade.test_from_release import PREVIOUS
from tests.support.toolkit_releases import checked_out

_SEVERAL_STARTS = 20  # seconds in which a worker tries to start an instance more than once
_EDITOR = {
    "command": ["sh", "-c", "touch /srv/started; exec sleep infinity"],
    "volumes": [{"source": "notes", "target": "/srv", "standby": True, "backup": {"every": "1d", "keep": "7d"}}],
}


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with checked_out(PREVIOUS, tmp_path_factory.mktemp("previous") / "toolkit") as toolkit:
        yield toolkit


@pytest.fixture(scope="module")
def site(fresh_lab: Lab, old: Path) -> Site:
    site = Site(fresh_lab)
    site.use_three_servers()
    configure_without_the_key(site)
    fresh_lab.deploy_from(old)
    return site


def configure_without_the_key(site: Site) -> None:
    web = upload_service()
    for volume in web["volumes"]:
        del volume["standby"]
    site.lab.inventory.with_name("services.yml").write_text(f"services:\n{service_lines({'web': web})}")


def refusal_of(lab: Lab, toolkit: Path, *arguments: str) -> str:
    """Run a command of another toolkit that must fail, and return its error."""
    argv = lab.argv(*arguments, "--yes", checkout=toolkit)
    result = subprocess.run(argv, cwd=toolkit, env=lab.env(), text=True, capture_output=True, timeout=SECONDS, check=False)
    print(result.stderr)
    assert result.returncode != 0, result
    return result.stderr


def assert_nothing_starts(lab: Lab, *hosts: str) -> None:
    """Assert that the site has no process on these hosts for a while, and that no empty directory replaces a volume."""
    deadline = time.monotonic() + _SEVERAL_STARTS
    while time.monotonic() < deadline:
        for host in hosts:
            lab.run(host, "! pgrep -f 'Threading[H]TTPServer'")
            lab.run(host, " && ".join(f"test ! -e {DIRECTORY}/{name}" for name in VOLUMES))


def test_existing_volume_gets_a_standby_and_survives_its_host(site: Site) -> None:
    lab = site.lab
    address = next(node.ssh for node in compose.NODES if node.name == SERVERS[0])
    with uploading() as before, LoadGenerator(LoadTarget(address, upload_service()["domain"]), rate=20) as reads:
        lab.deploy()
    print(f"{len(reads.samples)} reads and {len(before.acknowledged)} uploads during the upgrade")
    assert reads.failed() == []

    site.configure()
    with uploading() as converted:
        lab.inv_ok("deploy", "--yes", timeout=SECONDS)
    active, standby, _ = site.hosts_in_sync()
    lab.inv_ok("volume.move", VOLUMES[0], active, "--yes")  # this waits for a current copy
    site.hosts_in_sync()
    with Postgres(lab).powered_off(active):
        lab.eventually(standby, "systemctl is-active nexus-svc-web", SECONDS)
        with uploading() as after:
            pass
    assert site.hosts_in_sync()[:2] == (standby, active)
    assert [site.missing(uploads) for uploads in (before, converted, after)] == [set(), set(), set()]


def test_older_toolkit_changes_no_standby_volume_and_a_rollback_is_refused(site: Site, old: Path) -> None:
    lab, hosts = site.lab, site.hosts_in_sync()
    lab.inv_ok("volume.backup", VOLUMES[0])
    configure_without_the_key(site)
    assert "the agents are from Nexus Ops" in refusal_of(lab, old, "deploy")
    for target in hosts[1:]:
        assert "symlink" in refusal_of(lab, old, "volume.move", VOLUMES[0], target)
    assert "symlink" in refusal_of(lab, old, "volume.restore", VOLUMES[0])
    site.configure()
    for host in hosts:
        assert "do not support the standby" in lab.inv("host.rollback", "--hosts", host, "--yes").stderr
    assert site.hosts_in_sync() == hosts


def test_host_that_the_older_toolkit_rolls_back_never_starts_on_a_copy_or_an_empty_directory(site: Site, old: Path) -> None:
    lab, (active, standby, third) = site.lab, site.hosts_in_sync()
    with uploading() as uploads:
        pass
    configure_without_the_key(site)
    lab.inv_from(old, "host.rollback", "--yes")

    # Its image is not mounted after a boot, because the previous release has no unit for that.
    with Postgres(lab).powered_off(active):
        assert_nothing_starts(lab, standby, third)
    lab.eventually(active, "systemctl is-active nexus-worker", SECONDS)
    assert_nothing_starts(lab, *SERVERS)

    # No command of that release places the volumes on the standby, but a restored Consul snapshot could.
    def place_on(host: str) -> None:
        for name in VOLUMES:
            lab.consul(third, f"kv put {keys.volume_key(name)} '{encode(VolumePlacement(host=host)).decode()}'")

    place_on(standby)
    assert_nothing_starts(lab, *SERVERS)
    place_on(active)

    site.configure()
    lab.inv_ok("deploy", "--yes", timeout=2 * SECONDS)
    assert site.hosts_in_sync()[:2] == (active, standby)
    assert site.missing(uploads) == set()


def test_standby_does_not_take_over_from_a_host_that_was_rolled_back(site: Site, old: Path) -> None:
    lab, (active, standby, third) = site.lab, site.hosts_in_sync()
    configure_without_the_key(site)
    lab.inv_from(old, "host.rollback", "--hosts", active, "--yes")
    eventually(lambda: not site.standby()["can_take_over"], SECONDS, site.standby)
    with uploading() as uploads:  # only the active host has these
        pass
    with Postgres(lab).powered_off(active):
        eventually(lambda: "not in sync" in str(site.standby()), SECONDS, site.standby)
        assert_nothing_starts(lab, standby, third)
    lab.eventually(active, "systemctl is-active nexus-worker", SECONDS)

    # services.yml still lacks the key, and that must not prevent the upgrade that brings the site back.
    print(lab.inv_ok("deploy", "--yes", timeout=2 * SECONDS))
    site.configure()
    assert site.hosts_in_sync()[:2] == (active, standby)
    assert site.missing(uploads) == set()


def test_volume_that_the_older_toolkit_restores_on_a_third_host_keeps_its_newer_data(site: Site, old: Path) -> None:
    site.configure(editor=_EDITOR)
    site.lab.inv_ok("deploy", "--yes", timeout=SECONDS)
    lab, (active, _, third) = site.lab, site.hosts_in_sync()
    lab.inv_ok("volume.backup", "notes")
    configure_without_the_key(site)
    print(lab.inv_from(old, "volume.restore", "notes", "--host", third, "--yes"))
    lab.run(third, f"echo newer >{DIRECTORY}/notes/note")

    site.configure(editor=_EDITOR)
    assert f"was restored on {third}" in lab.inv("volume.move", "notes", active, "--yes").stderr
    print(lab.inv_ok("deploy", "--yes", timeout=SECONDS))
    assert f"volume.move notes {active}" in lab.inv("deploy", "--yes").stderr
    print(lab.inv_ok("volume.move", "notes", active, "--yes"))
    print(lab.inv_ok("deploy", "--yes", timeout=SECONDS))
    assert (site.hosts_in_sync()[0], "notes" in site.standby()["volumes"]) == (active, True)
    assert lab.run(active, f"cat {DIRECTORY}/notes/note") == "newer\n"


def test_promotion_keeps_a_volume_that_the_older_toolkit_restored_on_the_standby(site: Site, old: Path) -> None:
    lab, (active, standby, _) = site.lab, site.hosts_in_sync()
    configure_without_the_key(site)
    lab.run(standby, f"rm {DIRECTORY}/notes")  # that toolkit refuses the link, and its hint is to remove it
    print(lab.inv_from(old, "volume.restore", "notes", "--host", standby, "--yes"))
    lab.run(standby, f"echo newest >{DIRECTORY}/notes/note")

    site.configure(editor=_EDITOR)
    assert f"was restored on {standby}" in lab.inv("volume.move", "notes", active, "--yes").stderr
    with Postgres(lab).powered_off(active):
        eventually(lambda: "does not take over" in str(site.standby()), SECONDS, site.standby)
        print(lab.inv_ok("volume.move", VOLUMES[0], standby, "--yes", "--accept-risk", "stale-copy:default"))
        with uploading() as uploads:
            pass
    site.hosts_in_sync()
    print(lab.inv_ok("deploy", "--yes", timeout=SECONDS))
    assert (site.hosts_in_sync()[0], "notes" in site.standby()["volumes"]) == (standby, True)
    assert (lab.run(standby, f"cat {DIRECTORY}/notes/note"), site.missing(uploads)) == ("newest\n", set())
