"""Host metrics, fetched over SSH and scraped from an address in `metrics_from`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from fabfile.session.workspace.state import StateDirectory
from nexus_agents.protocol import keys
from tests.e2e.support.lab import HOSTS, Lab, eventually


def metrics(lab: Lab) -> dict[str, dict[str, Any]]:
    """Return the samples by host and metric name."""
    return dict(json.loads(lab.inv_ok("metrics", "--json")))


def values_by_label(samples: list[dict[str, Any]], label: str) -> dict[str, float]:
    return {sample["labels"][label]: sample["value"] for sample in samples}


def test_every_host_exports_its_metrics(cluster: Lab) -> None:
    """Covers host, service, orchestrator, Consul and Caddy metrics, and the metrics agent's memory use."""
    lab = cluster
    assert lab.inv("service.list").returncode == 0

    def is_complete() -> bool:  # an agent's statistics can be ten seconds old, and Consul's metrics can appear late
        by_host = metrics(lab).values()
        if not all(any(name.startswith("consul_") for name in host_metrics) for host_metrics in by_host):
            return False
        if sorted(
            sample["value"] for host_metrics in by_host for sample in host_metrics.get("nexus_orchestrator_primary", [])
        ) != [0, 0, 1]:
            return False
        hello = [
            up
            for host_metrics in by_host
            if (up := values_by_label(host_metrics.get("nexus_service_up", []), "service").get("hello")) is not None
        ]
        return (
            {1}
            == set(hello)
            == {up for host_metrics in by_host for up in values_by_label(host_metrics["nexus_agent_up"], "agent").values()}
        )

    eventually(is_complete, describe=lambda: metrics(lab))
    by_host = metrics(lab)
    assert by_host.keys() == set(HOSTS)
    for host_metrics in by_host.values():
        assert host_metrics["nexus_host_memory_available_bytes"][0]["value"] > 0
    [running, *_] = [
        host_metrics
        for host_metrics in by_host.values()
        if "hello" in values_by_label(host_metrics.get("nexus_service_up", []), "service")
    ]
    for name in ("nexus_service_up", "nexus_service_cpu_seconds_total", "nexus_service_memory_bytes"):
        assert values_by_label(running[name], "service")["hello"] > 0, name
    eventually(lambda: "caddy_admin_http_requests_total" in metrics(lab)["lb1"])
    for host in HOSTS:
        resident = lab.run(host, "grep VmRSS /proc/$(systemctl show -P MainPID nexus-metrics)/status").split()[1]
        assert int(resident) < 30_000, host
    assert lab.run("w1", "runuser -u nobody -- test -w /run/nexus-metrics/metrics/metrics.sock || echo closed") == "closed\n"


def test_metrics_token_can_write_only_its_own_history(cluster: Lab) -> None:
    """The second data point takes five minutes, so this checks only the permission to store it."""
    lab = cluster
    token = lab.run("w1", "cat /etc/nexus/secret-metrics-token").strip()
    curl = "curl -s --unix-socket /run/consul/http.sock"
    put = curl + " -o /dev/null -w '%{{http_code}}' -X PUT -d null -H @- localhost/v1/kv/{}"

    def write_status(key: str) -> str:
        statuses = []

        def is_decided() -> bool:
            # An agent answers with 500 when it first uses its connection to a server that has restarted.
            statuses.append(lab.run("w1", put.format(key), stdin=f"X-Consul-Token: {token}"))
            return statuses[-1] != "500"

        eventually(is_decided)
        return statuses[-1]

    codes = [write_status(key) for key in (keys.METRICS.of("w1"), keys.METRICS.of("w2"), keys.PRIMARY_LOCK)]
    assert codes == ["200", "403", "403"]


def test_only_metrics_from_addresses_can_scrape(cluster: Lab, tmp_path: Path) -> None:
    """The scrape uses the files that `--prometheus` writes. Other cluster hosts cannot reach the port."""
    directory = tmp_path / "nexus"
    cluster.inv_ok("metrics", "--prometheus", str(directory))
    target = StateDirectory(cluster.state).addresses()["w1"].advertise
    for host in ("w2", "m1"):
        cluster.run(host, "cat >/tmp/ca.pem", stdin=(directory / "ca.pem").read_text())
    curl = (
        f"curl -s -m 5 --cacert /tmp/ca.pem --resolve nexus-metrics:8303:{target} -H @- https://nexus-metrics:8303/metrics"
    )
    token = f"Authorization: Bearer {(directory / 'token').read_text().strip()}"
    eventually(lambda: "nexus_host_info" in cluster.run("w2", curl, stdin=token))
    assert "token is required" in cluster.run("w2", curl, stdin="X: y")
    assert cluster.run("m1", curl, check=False, stdin=token) == ""
