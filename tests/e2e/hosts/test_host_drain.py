"""host.drain and pause on the lab, under load."""

from __future__ import annotations

import json
import time

from fabfile.chaos.runner.load import LoadGenerator
from tests.e2e.support.cluster_state import HELLO, running_instances
from tests.e2e.support.lab import Lab, eventually, service_hosts, services


def service_units(lab: Lab, host: str) -> list[str]:
    """Return the active service units on the host."""
    listing = lab.run(host, "systemctl list-units --plain --no-legend --state=active 'nexus-svc-*'")
    return [line.split()[0] for line in listing.splitlines()]


def test_drain_empties_worker_and_loses_no_request(services_lab: Lab) -> None:
    """Replacements start before the instances stop. The host stays empty after a deploy and a second drain."""
    lab, host = services_lab, service_hosts(services_lab, "hello")[0]
    with LoadGenerator(HELLO, rate=10) as load:
        output = lab.inv_ok("host.drain", host, "--reason", "a new disk", "--yes")
        assert f"{host} is empty" in output
        assert service_units(lab, host) == []
        assert len(service_hosts(lab, "hello")) == 2
        assert host not in service_hosts(lab, "hello")
        lab.deploy()
        lab.inv_ok("host.drain", host, "--yes")
        assert service_units(lab, host) == []
    assert not load.failed(), load.failed()[:5]
    status = lab.status()
    assert (status["healthy"], [d["host"] for d in status["drained"]]) == (True, [host])
    assert f"{host} is drained: a new disk" in lab.inv_ok("events")
    lab.inv_ok("host.undrain", host)
    eventually(lambda: lab.status()["drained"] == [])


def test_replicas_gather_on_the_last_worker_and_spread_again(services_lab: Lab) -> None:
    """The last worker keeps the services that cannot move. The drained primary hands over and is not reelected."""
    lab = services_lab
    lab.inv_ok("host.promote", "m1", "--yes")
    with LoadGenerator(HELLO, rate=10) as load:
        lab.inv_ok("host.drain", "m1", "--yes")
        successor = lab.status()["primary"]
        assert successor in ("m2", "m3")
        lab.run(successor, "systemctl restart nexus-orchestrator")
        eventually(lambda: lab.status()["primary"] in ("m2", "m3"))
        lab.inv_ok("host.drain", "w1", "--yes")
        assert service_hosts(lab, "hello") == ["w2", "w2"]
        assert lab.status()["healthy"]
        result = lab.inv("host.drain", "w2", "--yes", "--json")
        assert result.returncode == 1, result.stderr
        remaining = {service["name"]: service["reason"] for service in json.loads(result.stdout)["remaining"]}
        assert remaining == dict.fromkeys(("boxed", "hello"), "no other worker can run it")
        lab.inv_ok("host.undrain", "w2")
        lab.inv_ok("host.undrain", "w1")
        eventually(lambda: sorted(service_hosts(lab, "hello")) == ["w1", "w2"])
        eventually(lambda: len(running_instances(lab, "hello", ["w2"])) == 1)
    assert not load.failed(), load.failed()[:5]
    assert [d["host"] for d in lab.status()["drained"]] == ["m1"]
    assert service_units(lab, "m1") == []
    assert "PASS" in lab.inv_ok("verify", "--history")
    lab.inv_ok("host.undrain", "m1")


def test_pause_prevents_placement_changes(services_lab: Lab) -> None:
    """A paused worker keeps its instances while its Consul is down. A cluster-wide pause delays scaling."""
    lab, host = services_lab, next(h for h in service_hosts(services_lab, "hello") if h != "m1")
    lab.inv_ok("pause", "--host", host, "--for", "5m", "--yes")
    lab.run(host, "systemctl stop consul")
    try:
        time.sleep(20)
        assert {i["host"] for i in services(lab)["hello"]["instances"]} >= {host}
    finally:
        lab.run(host, "systemctl start consul")
        lab.inv_ok("resume", "--host", host)
    lab.inv_ok("pause", "--for", "5m", "--reason", "a switch", "--yes")
    try:
        result = lab.inv("service.scale", "hello", "3", "--yes")
        assert (result.returncode, "placement is paused until" in result.stderr) == (1, True)
        assert "a switch" in lab.status()["paused"]["all"]
    finally:
        lab.inv_ok("resume")
    eventually(lambda: len(service_hosts(lab, "hello")) == 3)
    lab.inv_ok("service.scale", "hello", "2", "--yes")
