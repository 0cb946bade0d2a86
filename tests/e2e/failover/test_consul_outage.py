"""Services keep their traffic while only Consul is down on their host."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget
from nexus_agents.protocol import keys
from tests.e2e.support.cluster_state import other_primary, primary, running_instances
from tests.e2e.support.instances import network_table, service_address
from tests.e2e.support.lab import Lab, eventually, extra_services, remove_volumes, service_hosts, service_lines

FRONT = LoadTarget("127.0.7.6", "front.lab.test")
# Responds after it has fetched the URLs in its arguments.
_RELAY = """
import http.server, sys, urllib.request
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        for url in sys.argv[1:]:
            urllib.request.urlopen(url, timeout=10).close()
        self.send_response(200)
        self.end_headers()
http.server.ThreadingHTTPServer(("", 80), Handler).serve_forever()
"""


def relay(host: str, *urls: str, **settings: object) -> dict[str, object]:
    return {
        "command": ["python3", "-c", _RELAY, *urls],
        "port": 80,
        "check": {"tcp": True},
        "labels": {"host": host},
        **settings,
    }


# Each request enters w1 from the load balancer, leaves it, and enters it again from another service.
SERVICES = {
    "front": relay("w1", "http://middle/", domain=FRONT.domain),
    "middle": relay("m1", "http://store/"),
    "store": relay("w1", volumes=["outage:/srv/data"], publish=[{"port": "7002:80", "via": "loadbalancers"}]),
}


@pytest.fixture(scope="module")
def relay_lab(services_lab: Lab) -> Iterator[Lab]:
    lab = services_lab
    with extra_services(lab, service_lines(SERVICES)):
        lab.eventually("lb1", f"curl -fk --resolve {FRONT.domain}:443:127.0.0.1 https://{FRONT.domain}/")
        yield lab
    remove_volumes(lab, "outage")


def test_drill_passes_on_the_host_of_a_volume(relay_lab: Lab) -> None:
    result = relay_lab.inv("chaos.kill-consul", "--target", "service:store", "--yes", "--json")
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout)["requests"]["sent"]
    relay_lab.wait_healthy()


def test_no_request_fails_during_a_long_outage(relay_lab: Lab) -> None:
    lab = relay_lab
    processes = [running_instances(lab, name) for name in SERVICES]
    with LoadGenerator(FRONT, rate=5) as load:
        try:
            lab.run("w1", "systemctl kill --signal STOP consul")
            lab.run("w2", "systemctl stop consul")
            eventually(lambda: "w1" in lab.consul("m1", f"kv get {keys.STALE_REPORTS}"), 120)
            assert not lab.status()["healthy"]
            assert service_hosts(lab, "store") == []

            first, _ = primary(lab)
            lab.run(first, "systemctl stop nexus-orchestrator")
            eventually(other_primary(lab, first))
            lab.run(first, "systemctl start nexus-orchestrator")
            lab.run("w1", "systemctl restart nexus-worker nexus-router")
            for command in ("true", "systemctl stop consul"):
                lab.run("lb1", f"{command}; systemctl restart nexus-balancer nexus-router")
                lab.run("lb1", "curl -fsS --max-time 10 http://127.0.0.1:7002/")
        finally:
            lab.run("w1", "systemctl kill --signal CONT consul")
            for host in ("w2", "lb1"):
                lab.run(host, "systemctl start consul")
        lab.wait_healthy()
    assert load.failed() == []
    assert [running_instances(lab, name) for name in SERVICES] == processes


def test_connections_are_refused_only_while_the_host_is_offline(relay_lab: Lab) -> None:
    lab = relay_lab
    request = f"curl -fsS --max-time 2 http://{service_address(lab, 'store')}/"
    rules = 'table inet offline { chain input { type filter hook prerouting priority -400; iifname "nexus-wg" drop; }; }\n'
    try:
        lab.consul("w1", "leave && systemctl stop consul")
        lab.run("w1", "nft --file -", stdin=rules)
        eventually(lambda: network_table(lab).offline_hosts == ("w1",))
        lab.eventually("m1", f"{request}; test $? = 7")  # refused, as opposed to timed out
        lab.run("w1", "nft delete table inet offline")
        lab.eventually("m1", request)
    finally:
        lab.run("w1", "nft delete table inet offline; systemctl start consul")
    lab.wait_healthy()
