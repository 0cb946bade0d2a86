"""Test that services with the same code revert together, with the primary's loop and a real Consul server."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import from_data
from nexus_agents.protocol.reports import InstanceReport, InstanceState
from nexus_agents.protocol.rollouts import MONITOR_PERIOD, Rollout
from nexus_agents.protocol.spec import RolledBackVersion, ServiceSpec
from tests.integration.agents.orchestrator import test_rollouts
from tests.integration.agents.orchestrator.test_network import JOB, service
from tests.integration.agents.orchestrator.test_rollouts import CRASHED, DATA, EXITING, MONITORING, REVERTED, UP, Cluster

server, cluster = test_rollouts.server, test_rollouts.cluster
PULLING = InstanceReport(state=InstanceState.PULLING)


def version(name: str, number: int, **fields: Any) -> ServiceSpec:
    return service(name, **{"revision": f"{name}{number}", "source_sha256": f"code{number}", **fields})


WEB1, WEB2, QUEUE1, QUEUE2 = (version(name, number) for name in ("web", "queue") for number in (1, 2))


def update(cluster: Cluster, old: list[ServiceSpec], new: list[ServiceSpec]) -> None:
    """Deploy both versions. The new `queue` has not started when this returns."""
    cluster.deploy(*old)
    cluster.settle()
    for spec in old:
        cluster.put(keys.PREVIOUS_VERSIONS.of(spec.name), spec)
    cluster.deploy(*new)
    cluster.settle(queue2=PULLING)


def queue_record(cluster: Cluster) -> Rollout:
    return from_data(Rollout, cluster.get(keys.ROLLOUTS.of("queue")))


@pytest.mark.parametrize("has_finished", [False, True])
def test_healthy_service_follows_the_revert_and_the_retry(cluster: Cluster, has_finished: bool) -> None:
    update(cluster, [replace(WEB1, static_sha256="old"), QUEUE1], [replace(WEB2, static_sha256="new"), QUEUE2])
    cluster.settle(MONITOR_PERIOD * has_finished)
    assert cluster.state()[0] is (None if has_finished else MONITORING)
    cluster.always_fails_over = True
    cluster.settle(queue2=EXITING)
    assert cluster.state() == (REVERTED, ["queue1", "web1"])
    assert (cluster.record().reverted_with, queue_record(cluster).reverted_with, cluster.revert_count()) == ("queue", "", 2)
    assert [spec.static_sha256 for spec in cluster.assigned().values() if spec.name == "web"] == ["old"]
    cluster.put(keys.ROLLOUTS.of("queue"), queue_record(cluster).retried())  # the deploy is interrupted after this
    cluster.settle(queue2=UP)
    assert cluster.state() == (MONITORING, ["queue2", "web2"])
    cluster.settle(web2=CRASHED)
    assert cluster.state() == (REVERTED, ["queue1", "web1"])


@pytest.mark.parametrize(("registry", "expected"), [("nexus.invalid", "web1"), ("example.org", "web2")])
def test_a_build_is_shared_under_any_name(cluster: Cluster, registry: str, expected: str) -> None:
    old, new = ([version(s, n, source_sha256="", image=f"{registry}/{s}:{n}") for s in ("web", "queue")] for n in (1, 2))
    update(cluster, old, new)
    cluster.settle(queue2=EXITING)
    assert cluster.state()[1] == ["queue1", expected]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        pytest.param([WEB1, QUEUE1], [replace(WEB2, auto_revert=False), QUEUE2], id="opted out"),
        pytest.param([WEB1, QUEUE1], [WEB2, replace(QUEUE2, auto_revert=False)], id="the failed one stays"),
        pytest.param([replace(WEB1, app="b"), QUEUE1], [replace(WEB2, app="b"), QUEUE2], id="another application"),
        pytest.param([WEB1, replace(QUEUE2, revision="queue1")], [WEB2, QUEUE2], id="only settings failed"),
        pytest.param([WEB1, replace(QUEUE1, source_sha256="own")], [WEB2, QUEUE2], id="joined later"),
        pytest.param([replace(WEB1, volumes=(DATA,)), QUEUE1], [WEB2, QUEUE2], id="left its volume"),
        pytest.param(
            [WEB1, QUEUE1], [WEB2, replace(QUEUE2, rolled_back_from=RolledBackVersion(version="3"))], id="rollback"
        ),
        pytest.param([QUEUE1], [WEB2, QUEUE2], id="first version"),
    ],
)
def test_service_that_keeps_its_version(cluster: Cluster, old: list[ServiceSpec], new: list[ServiceSpec]) -> None:
    update(cluster, old, new)
    cluster.settle(MONITOR_PERIOD)
    cluster.settle(queue2=EXITING)
    assert queue_record(cluster).has_failed
    assert (cluster.state()[0], cluster.state()[1][-1]) == (None, "web2")


def test_revert_from_before_an_upgrade_restarts_nothing(cluster: Cluster) -> None:
    update(cluster, [WEB1, QUEUE1], [WEB2, QUEUE2])
    failure = {"host": "m1", "instance": "queue"}
    cluster.put(
        keys.ROLLOUTS.of("queue"), {"revision": "queue2", "state": "reverted", "previous": QUEUE1, "failure": failure}
    )
    cluster.settle()
    assert cluster.state() == (MONITORING, ["queue1", "web2"])


def test_job_runs_the_previous_code_until_the_retry(cluster: Cluster) -> None:
    update(cluster, [replace(WEB1, schedule=JOB.schedule), QUEUE1], [replace(WEB2, schedule=JOB.schedule), QUEUE2])
    cluster.settle(queue2=EXITING)
    cluster.put(keys.JOB_RUN_REQUESTS.of("web"), True)
    cluster.run()
    assert cluster.assigned()["web"].source_sha256 == "code1"
    cluster.put(keys.ROLLOUTS.of("queue"), queue_record(cluster).retried())
    cluster.settle(queue2=UP)
    assert cluster.state()[0] is None


@pytest.mark.parametrize(("stopped", "expected"), [("web", "web1"), ("queue", "web2")])
def test_stopped_service_follows_a_revert_but_causes_none(cluster: Cluster, stopped: str, expected: str) -> None:
    update(cluster, [WEB1, QUEUE1], [WEB2, QUEUE2])
    cluster.settle(MONITOR_PERIOD)
    cluster.put(keys.STOPS + stopped, {})
    cluster.settle(queue2=EXITING)
    assert len(cluster.assigned()) == 1
    cluster.server.call("DELETE", f"/v1/kv/{keys.STOPS}{stopped}")
    cluster.settle()
    assert cluster.state()[1] == ["queue1", expected]


def test_waiting_service_never_starts_the_failed_code(cluster: Cluster) -> None:
    cluster.behavior["db"] = PULLING
    update(cluster, [WEB1, QUEUE1], [replace(WEB2, depends_on=("db",)), QUEUE2, service("db", revision="db")])
    cluster.settle(queue2=EXITING)
    before = cluster.assigned()
    cluster.settle(db=UP)
    assert (cluster.record().state, cluster.assigned()) == (REVERTED, before)


@pytest.mark.parametrize(("is_same_deploy", "expected"), [(True, "web1"), (False, "web2")])
def test_targets_of_one_build_revert_together(cluster: Cluster, is_same_deploy: bool, expected: str) -> None:
    def release(**numbers: int) -> list[ServiceSpec]:
        shared = {"source_sha256": "", "shared_build": str(numbers)}
        return [version(name, n, image=f"nexus.invalid/{name}:{name}{n}", **shared) for name, n in numbers.items()]

    update(cluster, release(web=1, queue=1), release(web=2, queue=2 if is_same_deploy else 1))
    cluster.settle(MONITOR_PERIOD)
    cluster.deploy(*release(web=2, queue=2))
    cluster.settle(queue2=EXITING)
    assert cluster.state()[1] == ["queue1", expected]
