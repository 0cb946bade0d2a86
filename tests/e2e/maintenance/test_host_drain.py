"""host.drain and pause on the lab, under load."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator

import pytest

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget
from tests.e2e.support.cluster_state import running_instances
from tests.e2e.support.lab import Lab, eventually, service_hosts, services

HELLO = LoadTarget("127.0.7.6", "hello.lab.test")
WORKERS = {"m1", "w1", "w2"}


@pytest.fixture
def drain_lab(services_lab: Lab) -> Iterator[Lab]:
    yield services_lab
    for host in sorted(WORKERS):
        services_lab.inv("host.undrain", host)
    eventually(lambda: len(hosts := ready_instances(services_lab)) == len(set(hosts)) == 2)
    services_lab.wait_healthy()


def service_units(lab: Lab, host: str) -> list[str]:
    """Return the active service units on the host."""
    listing = lab.run(host, "systemctl list-units --plain --no-legend --state=active 'nexus-svc-*'")
    return [line.split()[0] for line in listing.splitlines()]


def ready_instances(lab: Lab) -> list[str]:
    """Return the host of each passing instance of hello."""
    return sorted(instance["host"] for instance in services(lab)["hello"]["instances"] if instance["passing"])


def test_replicas_spread_again_after_a_drain_and_lose_no_request(drain_lab: Lab) -> None:
    lab = drain_lab
    with LoadGenerator(HELLO, rate=10) as load:
        lab.inv_ok("host.drain", "m1", "--yes")
        lab.inv_ok("host.drain", "w1", "--yes")
        assert len(running_instances(lab, "hello", ["w2"])) == 2
        lab.inv_ok("host.undrain", "w1")
        eventually(lambda: ready_instances(lab) == ["w1", "w2"])
        eventually(lambda: len(running_instances(lab, "hello", ["w2"])) == 1)
    assert not load.failed(), load.failed()[:5]


def test_drain_empties_worker_and_loses_no_request(drain_lab: Lab) -> None:
    """Replacements start before the instances stop. The host stays empty after a deploy and a second drain."""
    lab, host = drain_lab, service_hosts(drain_lab, "hello")[0]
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
    assert "PASS" in lab.inv_ok("verify", "--history")


def test_drain_keeps_last_instance_unless_downtime_is_allowed(drain_lab: Lab) -> None:
    """With no spare worker, replicas share a host. The command reports the services that cannot move."""
    lab = drain_lab
    with LoadGenerator(HELLO, rate=10) as load:
        lab.inv_ok("host.drain", "m1", "--yes")
        lab.inv_ok("host.drain", "w1", "--yes")
        assert ready_instances(lab) == ["w2", "w2"]
        assert lab.status()["healthy"]
        result = lab.inv("host.drain", "w2", "--yes", "--json")
        assert result.returncode == 1, result.stderr
        remaining = {service["name"]: service["reason"] for service in json.loads(result.stdout)["remaining"]}
        assert remaining == dict.fromkeys(("boxed", "hello"), "no other worker can run it")
    assert not load.failed(), load.failed()[:5]
    lab.inv_ok("host.drain", "w2", "--allow-downtime", "--yes")
    assert service_units(lab, "w2") == []


def test_pause_prevents_placement_changes(drain_lab: Lab) -> None:
    """A paused worker keeps its instances while its Consul is down. A cluster-wide pause delays scaling."""
    lab, host = drain_lab, next(h for h in service_hosts(drain_lab, "hello") if h != "m1")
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


def test_drained_primary_hands_over_and_is_not_reelected(drain_lab: Lab) -> None:
    """The drain survives both the handover and the next election."""
    lab = drain_lab
    if lab.status()["primary"] != "m1":
        lab.inv_ok("promote", "m1", "--yes")
    lab.inv_ok("host.drain", "m1", "--yes")
    successor = lab.status()["primary"]
    assert successor in ("m2", "m3")
    lab.run(successor, "systemctl restart nexus-orchestrator")
    eventually(lambda: lab.status()["primary"] in ("m2", "m3"))
    assert [d["host"] for d in lab.status()["drained"]] == ["m1"]
    assert service_units(lab, "m1") == []
    assert "PASS" in lab.inv_ok("verify", "--history")
