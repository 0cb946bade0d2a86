"""destroy on the lab: a host returns to its state before the first deploy, and a cluster can be deployed again."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.e2e.support.baseline import Baseline
from tests.e2e.support.cluster_state import fingerprint
from tests.e2e.support.interruptions import wait_until_idle
from tests.e2e.support.lab import Lab, eventually, wipe

YES = ("--yes", "--cluster", "lab")
# Lists everything that a deploy could leave behind, one item per line. Skips logs, caches and backups such as /etc/passwd-.
_STATE = r"""
getent passwd; getent group
systemctl list-unit-files --plain --no-legend --no-pager
systemctl list-units --type=service,socket,timer --state=active,failed --plain --no-legend --no-pager |
  awk '{ print "runs", $1 }'
find / -xdev \( -path /var/log -o -path /var/cache -o -path /var/tmp -o -path /tmp -o -path /var/lib/apt \
  -o -path /var/lib/systemd -o -name __pycache__ -o -name .pwd.lock -o -path '/etc/*-' \) -prune \
  -o -printf '%M %u %g %p %l\n'
find /etc /usr/local /opt /root -xdev -type f ! -name .pwd.lock ! -path '/etc/*-' -exec sha256sum {} +
ls -d /run/nexus* /run/systemd/system/nexus* 2>/dev/null
nft -s list ruleset
ls /sys/class/net; ip route show
# The kernel generates this key once any program, such as dnsmasq, listens with TCP Fast Open.
grep -rs --exclude=tcp_fastopen_key . /proc/sys/net/ipv4 /proc/sys/net/core
if systemctl is-active --quiet docker; then docker ps -aq; docker image ls -q; docker volume ls -q; docker network ls -q; fi
"""


def spare_state(lab: Lab) -> set[str]:
    return set(lab.run("spare", _STATE, check=False).splitlines())


@pytest.fixture
def spare(baseline: Baseline) -> Iterator[set[str]]:
    """The spare's state before its first deploy. It has an unmanaged file where the Consul binary will be installed."""
    lab = baseline.lab  # the test's module decides whether it runs services
    wipe(lab, ["spare"])
    lab.run("spare", "printf 'mine\\n' >/usr/local/bin/consul; chmod 0750 /usr/local/bin/consul")
    inventory = lab.inventory.read_text()
    yield spare_state(lab)
    lab.inventory.write_text(inventory)
    wipe(lab, ["spare"])
    lab.consul("m1", "force-leave -prune w3", check=False)
    lab.deploy()  # removes the spare's tokens and mesh key


def add_spare(lab: Lab) -> None:
    lab.inv_ok("add-worker", "127.0.7.7", "--name", "w3", "--yes", "--fingerprint", fingerprint(lab, "spare"))


def test_destroy_restores_host_to_its_original_state(lab: Lab, spare: set[str]) -> None:
    """Compares accounts, units, files, firewall rules, routes, sysctls and Docker objects. The cluster keeps running."""
    add_spare(lab)
    assert spare_state(lab) != spare
    assert "nothing was changed" in lab.inv_ok("destroy", "--hosts", "w3", "--dry-run")
    lab.inv_ok("destroy", "--hosts", "w3", *YES)
    assert sorted(spare_state(lab) ^ spare) == []
    assert "nothing to remove" in lab.inv_ok("destroy", "--hosts", "w3", *YES)
    eventually(lambda: lab.consul("m1", "members").count("alive") == 6)


def test_killed_destroy_resumes(lab: Lab, spare: set[str]) -> None:
    """The host may continue cleaning after the operator's process is killed. A second run must complete either way."""
    add_spare(lab)
    for step in ("workers: w3", "w3 +stop ", "w3 +removing ", "w3 +done: "):
        lab.deploy()
        lab.kill_at(step, "destroy", "--hosts", "w3", *YES)
        lab.inv_ok("destroy", "--hosts", "w3", *YES)
        wait_until_idle(lab)
        assert sorted(spare_state(lab) ^ spare) == []


def test_destroyed_cluster_is_redeployed_with_new_secrets(lab: Lab) -> None:
    management_token = lab.secrets()["management"]
    try:
        lab.inv_ok("destroy", *YES)
    finally:
        assert "verified" in lab.deploy()
    assert lab.secrets()["management"] != management_token
    lab.wait_healthy()
