"""host.update and host.reboot on the lab, under load."""

from __future__ import annotations

from fabfile.chaos.runner.load import LoadGenerator
from fabfile.common.scripts import load_shell_script
from tests.e2e.support.cluster_state import HELLO, voters
from tests.e2e.support.lab import HOSTS, Lab, eventually
from tests.e2e.support.package_update import OFFER_UPDATE


def boot_id(lab: Lab, host: str) -> str:
    return lab.run(host, f"sh -s -- '' <<'END'\n{load_shell_script('boot')}END")


def test_update_upgrades_packages_reboots_and_loses_no_request(services_lab: Lab) -> None:
    """apt upgrades a test package and keeps its edited configuration file. Only `--reboot` reboots the host."""
    lab, before = services_lab, boot_id(services_lab, "w1")
    lab.run("w1", OFFER_UPDATE + "touch /run/reboot-required")
    with LoadGenerator(HELLO, rate=10) as load:
        assert "1 package update, none for security: nexus-test" in lab.inv_ok("host.update", "w1", "--yes", timeout=400)
        assert lab.run("w1", "dpkg-query -W -f '${Version}' nexus-test; cat /etc/nexus-test.conf") == "2mine\n"
        assert boot_id(lab, "w1") == before
        lab.inv_ok("host.update", "w1", "--reboot", "--yes", timeout=400)
    assert boot_id(lab, "w1") != before
    assert load.failed() == []
    assert "nothing to do" in lab.inv_ok("host.update", "w1", "--yes")
    eventually(lambda: lab.status()["drained"] == [])


def test_killed_reboot_of_the_primary_resumes_and_loses_no_request(services_lab: Lab) -> None:
    """Only the primary requires a reboot. It hands over first, and is undrained once it is healthy again."""
    lab, reboot = services_lab, ("host.reboot", "all", "--if-required", "--yes")
    lab.inv_ok("host.promote", "m1", "--yes")
    before = {host: boot_id(lab, host) for host in HOSTS}
    lab.run("m1", "touch /run/reboot-required")
    with LoadGenerator(HELLO, rate=10) as load:
        lab.kill_at(": back up with a new boot ID", *reboot)
        lab.inv_ok(*reboot, timeout=400)
    assert load.failed() == []
    assert [host for host in HOSTS if boot_id(lab, host) != before[host]] == ["m1"]
    lab.wait_healthy()
    eventually(lambda: lab.status()["drained"] == [])
    assert lab.status()["primary"] in ("m2", "m3")
    assert voters(lab) == {"m1", "m2", "m3"}
    assert "PASS" in lab.inv_ok("verify", "--history")
