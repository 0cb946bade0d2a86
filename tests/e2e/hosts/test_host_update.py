"""host.update and host.reboot on the lab, under load."""

from __future__ import annotations

from fabfile.chaos.runner.load import LoadGenerator
from fabfile.common.scripts import load_shell_script
from tests.e2e.support.cluster_state import HELLO, voters
from tests.e2e.support.lab import HOSTS, Lab, eventually

# Installs version 1 of a package with a file in /etc, and creates a repository with version 2. The host's own apt
# sources are moved aside, so that real updates cannot affect the test.
_SET_UP_REPOSITORY = """set -eu
mkdir -p /srv/repo
for version in 1 2; do
  rm -rf /srv/built
  mkdir -p /srv/built/DEBIAN /srv/built/etc
  echo "shipped $version" >/srv/built/etc/nexus-test.conf
  echo /etc/nexus-test.conf >/srv/built/DEBIAN/conffiles
  printf 'Package: nexus-test\\nVersion: %s\\nArchitecture: all\\nMaintainer: x <x@lab.test>\\nDescription: a test\\n' \
    $version >/srv/built/DEBIAN/control
  dpkg-deb --build /srv/built /srv/repo/nexus-test_$version.deb
done
cd /srv/repo
dpkg -i nexus-test_1.deb
echo mine >/etc/nexus-test.conf
{ dpkg-deb -f nexus-test_2.deb
  echo "Filename: ./nexus-test_2.deb"
  echo "Size: $(stat -c %s nexus-test_2.deb)"
  echo "SHA256: $(sha256sum nexus-test_2.deb | cut -d ' ' -f 1)"; } >Packages
mkdir /etc/apt/away
for path in /etc/apt/sources.list /etc/apt/sources.list.d/*; do [ ! -f $path ] || mv $path /etc/apt/away/; done
echo 'deb [trusted=yes] file:/srv/repo ./' >/etc/apt/sources.list.d/nexus-test.list
"""


def boot_id(lab: Lab, host: str) -> str:
    return lab.run(host, f"sh -s -- '' <<'END'\n{load_shell_script('boot')}END")


def test_update_upgrades_packages_reboots_and_loses_no_request(services_lab: Lab) -> None:
    """apt upgrades a test package and keeps its edited configuration file. Only `--reboot` reboots the host."""
    lab, before = services_lab, boot_id(services_lab, "w1")
    lab.run("w1", _SET_UP_REPOSITORY + "touch /run/reboot-required")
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
    lab.inv_ok("promote", "m1", "--yes")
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
