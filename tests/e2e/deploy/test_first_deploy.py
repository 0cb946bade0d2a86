"""The cost of a first deploy, counted in SSH sessions."""

from __future__ import annotations

from tests.e2e.support.lab import HOSTS, MANAGERS, Lab
from tests.e2e.support.ssh_sessions import counting_sessions

# Probe, lock, read the saved epochs, renew the lock, apply, confirm the firewall, test the links and DNS, verify, unlock.
SESSIONS_PER_HOST = 10
# A manager has no DNS server, but gets a relay to Consul for the audit log and one for the health gates.
SESSIONS_PER_MANAGER = SESSIONS_PER_HOST + 1


def test_first_deploy_opens_few_sessions(fresh_lab: Lab) -> None:
    with counting_sessions(fresh_lab) as sessions:
        fresh_lab.deploy()
    # A host is probed again for as long as Consul rejects its agents' tokens, so bound the best host of each kind.
    assert min(sessions[host] for host in HOSTS if host not in MANAGERS) <= SESSIONS_PER_HOST, sessions
    assert min(sessions[host] for host in MANAGERS) <= SESSIONS_PER_MANAGER, sessions
