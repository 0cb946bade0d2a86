"""Test the exported metrics against the strict OpenMetrics parser and the example Prometheus configuration."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml
from prometheus_client.openmetrics.parser import text_string_to_metric_families

from fabfile.common.resources import RESOURCES_DIR
from fabfile.observe.monitoring.prometheus import merge_metrics, parse_metrics
from nexus_agents.metrics.agent_stats import agent_samples
from nexus_agents.metrics.host import host_samples, parse_mount_points
from nexus_agents.metrics.openmetrics import (
    EOF_MARKER,
    FAMILIES,
    SUFFIXES,
    Sample,
    convert_caddy_metrics,
    convert_consul_metrics,
    render,
)
from nexus_agents.protocol.monitoring import (
    AgentStats,
    BalancerStats,
    InstanceStats,
    OrchestratorStats,
    TrafficStats,
    WorkerStats,
)
from tests.support.metric_names import sample_names

EXAMPLES = RESOURCES_DIR / "docs/examples/prometheus"
AGENT_STATS: Mapping[str, AgentStats] = {
    "worker": WorkerStats(
        services={
            "web": InstanceStats(up=True, restarts=2, cpu_seconds=1.25, memory_bytes=1000),
            "db": InstanceStats(up=False, restarts=0),
        }
    ),
    "orchestrator": OrchestratorStats(primary=True, epoch=7, cycles=3, cycle_seconds=0.5, placements={"w1": 2}),
    "balancer": BalancerStats(
        traffic={"web": TrafficStats(codes={"2xx": 9, "5xx": 1}, buckets=((0.1, 9), (None, 1)), seconds=3.5)}
    ),
}
# Recorded from Caddy 2.6.2 and Consul 1.8.7.
CADDY = """\
# HELP caddy_admin_http_requests_total Counter of requests made to the Admin API's HTTP endpoints.
# TYPE caddy_admin_http_requests_total counter
caddy_admin_http_requests_total{code="200",handler="metrics",method="GET",path="/metrics"} 1
# HELP caddy_reverse_proxy_upstreams_healthy Health status of reverse proxy upstreams.
# TYPE caddy_reverse_proxy_upstreams_healthy gauge
caddy_reverse_proxy_upstreams_healthy{upstream="127.0.0.1:18081"} 1
# HELP go_threads Number of OS threads created.
# TYPE go_threads gauge
go_threads 8
"""
CONSUL: Mapping[str, Any] = {
    "Gauges": [
        {"Name": "consul.autopilot.healthy", "Value": 1, "Labels": {}},
        {"Name": "consul.runtime.free_count", "Value": 5},
    ],
    "Counters": [{"Name": "consul.serf.events.consul:new-leader", "Count": 1, "Mean": 1, "Max": 1, "Labels": {}}],
    "Samples": [{"Name": "consul.raft.commitTime", "Count": 6, "Mean": 6.95, "Max": 26.4, "Labels": {"op": "x"}}],
}


def all_metrics() -> str:
    return (
        render([*host_samples(), *agent_samples(AGENT_STATS)])
        + convert_consul_metrics(CONSUL)
        + convert_caddy_metrics(CADDY)
        + EOF_MARKER
    )


@pytest.mark.linux
def test_single_and_merged_output_is_valid_openmetrics() -> None:
    assert len(list(text_string_to_metric_families(all_metrics()))) > 25
    merged = list(text_string_to_metric_families(merge_metrics({"w1": all_metrics(), "w2": all_metrics()})))
    loads = next(family for family in merged if family.name == "nexus_host_load1")
    assert {sample.labels["host"] for sample in loads.samples} == {"w1", "w2"}


def test_samples_match_declared_units_and_labels() -> None:
    for name, family in FAMILIES.items():
        assert name.endswith(f"_{family.unit}") if family.unit else not name.endswith(("_seconds", "_bytes"))
    for sample in (*host_samples(), *agent_samples(AGENT_STATS)):
        family = FAMILIES[sample.family]
        assert set(sample.labels) - {"le", "slot", "app"} == set(family.labels) - {"slot", "app"}, sample
        assert (sample.suffix or SUFFIXES[family.kind][0]) in SUFFIXES[family.kind]


@pytest.mark.linux
def test_host_samples_are_read_from_local_kernel() -> None:
    samples = parse_metrics(render(host_samples()))
    assert samples["nexus_host_memory_size_bytes"][0]["value"] > samples["nexus_host_memory_available_bytes"][0]["value"] > 0
    assert [s["labels"]["mountpoint"] for s in samples["nexus_host_filesystem_size_bytes"]].count("/") == 1
    assert {"idle", "user", "system"} <= {s["labels"]["mode"] for s in samples["nexus_host_cpu_seconds_total"]}


def test_label_values_are_escaped() -> None:
    name = 'a"b\\c\nd'
    text = render([Sample("nexus_service_up", 1, {"service": name})])
    assert parse_metrics(text)["nexus_service_up"] == [{"labels": {"service": name}, "value": 1.0}]


def test_agent_without_stats_is_down_and_others_stay_up() -> None:
    samples = list(agent_samples({**AGENT_STATS, "worker": None}))
    assert {s.labels["agent"]: s.value for s in samples if s.family == "nexus_agent_up"} == {
        "worker": False,
        "orchestrator": True,
        "balancer": True,
    }
    assert not [s for s in samples if s.family.startswith("nexus_service")]


def test_each_local_file_system_is_listed_once() -> None:
    """Sandboxes and containers mount parts of a disk again. Network shares are skipped because they may hang."""
    table = """\
/dev/sda1 / ext4 rw 0 0
/dev/sda1 /run/nexus-metrics ext4 rw 0 0
/dev/sdb1 /var/lib/my\\040data xfs rw 0 0
/dev/sdb1 /var/lib/my\\040data/part xfs rw 0 0
nas:/x /mnt/nas nfs4 rw 0 0
tmpfs /tmp tmpfs rw 0 0
/dev/loop1 /snap/core squashfs ro 0 0
"""
    assert parse_mount_points(table) == ["/", "/var/lib/my data"]


@pytest.mark.parametrize("path", sorted(EXAMPLES.iterdir()), ids=lambda path: path.name)
def test_examples_use_only_exported_metrics(path: Path) -> None:
    """A wrong metric name would give an empty graph or an alert that never fires."""
    used = {name for text in expressions(path) for name in re.findall(r"\bnexus_\w+", text)}
    assert used <= sample_names()
    assert used or path.name == "prometheus.yml"


def expressions(path: Path) -> list[str]:
    if path.suffix == ".json":
        dashboard = json.loads(path.read_text())
        variables = [v["query"]["query"] for v in dashboard["templating"]["list"] if v["type"] == "query"]
        return [*variables, *(target["expr"] for panel in dashboard["panels"] for target in panel["targets"])]
    groups = yaml.safe_load(path.read_text()).get("groups", [])
    return [rule["expr"] for group in groups for rule in group["rules"]]


@pytest.mark.parametrize("line", ["# x", "# ", "#", "x{} abc", "x", 'x{a="b} 1', "x \u0661"])
def test_malformed_line_does_not_hide_valid_lines(line: str) -> None:
    """Metrics are needed most when a host is broken, so its invalid output must not hide the rest."""
    text = f'{line}\n# TYPE y gauge\ny{{m="/a\u2028b"}} 1\n# EOF\n'
    assert '# TYPE y gauge\ny{host="w1",m="/a\u2028b"} 1\n' in merge_metrics({"w1": text})
    assert parse_metrics(text)["y"] == [{"labels": {"m": "/a\u2028b"}, "value": 1.0}]


def test_mount_point_may_contain_any_bytes(tmp_path: Path) -> None:
    """Regression test: a name that was not UTF-8 hid all disks, and a name with a tab was not found."""
    directories = [os.fsencode(tmp_path) + name for name in (b"/D\xe4ten", b"/a\tb\\c", "/für uns\u00a0".encode())]
    (tmp_path / "proc/self").mkdir(parents=True)
    table = b""
    for number, directory in enumerate(directories):
        os.mkdir(directory)
        escaped = directory.replace(b"\\", b"\\134").replace(b"\t", b"\\011").replace(b" ", b"\\040")
        table += b"/dev/sd%d %s ext4 rw 0 0\n" % (number, escaped)
    (tmp_path / "proc/self/mounts").write_bytes(table)
    samples = [s for s in host_samples(tmp_path) if s.family == "nexus_host_filesystem_size_bytes"]
    assert len(samples) == 3
    text = render(samples)
    assert text.encode().decode() == text
    assert f'{{mountpoint="{tmp_path}/D?ten"}}' in text


def test_instances_of_one_service_have_distinct_series() -> None:
    stats = WorkerStats(services=dict.fromkeys(("web", "web.2"), InstanceStats(up=True, restarts=0, check_seconds=0.5)))
    series = parse_metrics(render(agent_samples({"worker": stats})))["nexus_service_check_duration_seconds"]
    assert [entry["labels"] for entry in series] == [{"service": "web"}, {"service": "web", "slot": "2"}]
