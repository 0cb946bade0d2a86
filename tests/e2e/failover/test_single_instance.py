"""An instance's health status when its host's Consul agent restarts or cannot reach the servers."""

from __future__ import annotations

import time

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget
from tests.e2e.support.cluster_state import running_pids
from tests.e2e.support.lab import Lab, eventually, service_hosts


def test_consul_restart_fails_no_request_to_a_single_instance(services_lab: Lab) -> None:
    """The worker's check results stay in the KV store while its Consul agent restarts."""
    lab = services_lab
    eventually(lambda: len(service_hosts(lab, "boxed")) == 1)
    host = service_hosts(lab, "boxed")[0]
    since = lab.run("lb1", "date +%s").strip()
    with LoadGenerator(LoadTarget("127.0.7.6", "boxed.lab.test"), rate=20) as load:
        for _ in range(3):
            lab.run(host, "systemctl restart consul")
            time.sleep(2)
    assert not load.failed(), load.failed()[:5]
    assert "no healthy instance" not in lab.run("lb1", f"journalctl -u nexus-balancer -o cat --since @{since}")


def test_lost_check_update_is_resent_promptly(services_lab: Lab) -> None:
    """The worker retries a status change that it could not write because the servers were unreachable."""
    lab = services_lab
    host = next(h for h in service_hosts(lab, "hello") if h != "m1")  # m1's Consul agent is itself a server
    pid = running_pids(lab, "hello")[host]
    lab.run(host, f"kill -STOP {pid}")
    eventually(lambda: host not in service_hosts(lab, "hello"))
    try:
        lab.run(host, "nft 'add table inet cut; add chain inet cut out { type filter hook output priority -10; }'")
        lab.run(host, f"nft add rule inet cut out tcp dport 8300 reject with tcp reset; kill -CONT {pid}")
        time.sleep(12)  # the check passes again; Consul stops retrying the update after 7 s
        assert host not in service_hosts(lab, "hello")
    finally:
        lab.run(host, "nft delete table inet cut")
    eventually(lambda: host in service_hosts(lab, "hello"), 25)
