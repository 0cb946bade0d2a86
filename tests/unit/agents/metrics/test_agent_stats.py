"""The labels of the services' metrics."""

from __future__ import annotations

from nexus_agents.metrics.agent_stats import agent_samples
from nexus_agents.protocol.monitoring import BalancerStats, InstanceStats, TrafficStats, WorkerStats


def test_only_a_named_application_adds_a_label() -> None:
    """The series of the default application continue."""
    apps = {"shop_web": "shop", "my_web": "default"}
    worker = WorkerStats(services={name: InstanceStats(up=True, restarts=0, app=app) for name, app in apps.items()})
    traffic = {name: TrafficStats(codes={"2xx": 1}, buckets=((None, 1),), seconds=1, app=app) for name, app in apps.items()}
    labels = [sample.labels for sample in agent_samples({"worker": worker, "balancer": BalancerStats(traffic=traffic)})]
    assert {(item["service"], item.get("app")) for item in labels if "service" in item} == {
        ("shop_web", "shop"),
        ("my_web", None),
    }
