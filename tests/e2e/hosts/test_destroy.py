"""destroy on the lab: a host returns to its state before the first deploy, and a cluster can be deployed again."""

from __future__ import annotations

import shutil

import pytest
import yaml

from tests.e2e.support.interruptions import wait_until_idle
from tests.e2e.support.lab import Lab

HOST = "m1"
DESTROY = ("destroy", "--yes", "--cluster", "lab")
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


def host_state(lab: Lab) -> set[str]:
    return set(lab.run(HOST, _STATE, check=False).splitlines())


@pytest.fixture(scope="module")
def one_host(fresh_lab: Lab) -> Lab:
    """An inventory with one host that has all roles. It has an unmanaged file where the Consul binary will be installed."""
    inventory = yaml.safe_load(fresh_lab.inventory.read_text())
    inventory["hosts"] = {HOST: {**inventory["hosts"][HOST], "roles": ["manager", "worker", "loadbalancer"]}}
    fresh_lab.inventory.write_text(yaml.safe_dump(inventory))
    fresh_lab.run(HOST, "printf 'mine\\n' >/usr/local/bin/consul; chmod 0750 /usr/local/bin/consul")
    return fresh_lab


def test_killed_destroy_resumes_and_restores_the_original_state(one_host: Lab) -> None:
    """Compares accounts, units, files, firewall rules, routes and sysctls. The next deploy generates new secrets.

    The host may continue cleaning after the operator's process is killed. A second run must complete either way.
    """
    lab, original = one_host, host_state(one_host)
    lab.deploy()
    management_token = lab.secrets()["management"]
    assert host_state(lab) != original
    assert "nothing was changed" in lab.inv_ok("destroy", "--dry-run")
    shutil.rmtree(lab.state)  # as in a fresh clone, which must save the secrets before it deletes the only copy
    lab.kill_at(f"{HOST} +stop ", *DESTROY)
    lab.inv_ok(*DESTROY)
    assert any(management_token in file.read_text() for file in lab.state.glob("before-destroy-*/secrets.json"))
    wait_until_idle(lab)
    assert sorted(host_state(lab) ^ original) == []
    assert "nothing to remove" in lab.inv_ok(*DESTROY)
    assert "verified" in lab.deploy()
    assert lab.secrets()["management"] != management_token
    lab.wait_healthy()
