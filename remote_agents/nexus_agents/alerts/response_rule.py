"""The alert rule for services that answer most requests with a server error."""

from __future__ import annotations

from collections.abc import Iterator

from ..protocol import keys
from ..protocol.alerts import Condition
from ..protocol.host_health import Rules
from ..protocol.responses import failing_services
from .cluster_state import AlertInputs


def response_conditions(cluster: AlertInputs, rules: Rules) -> Iterator[Condition]:
    """Yield a condition per failing service. The load balancers count nothing during maintenance."""
    if "server_errors" not in rules or not (listed := cluster.values.get(keys.DESIRED_HOSTS)):
        return
    live = {name for name, host in listed.hosts.items() if "loadbalancer" in host.roles and cluster.alive.get(name)}
    reports = cluster.values.all(keys.RESPONSES)
    for name, count in sorted(failing_services(reports[host] for host in live & reports.keys()).items()):
        if name in cluster.desired.services and name not in cluster.stopped:
            yield Condition(
                id=f"server_errors:{name}",
                rule="server_errors",
                text=f"{name} {count.describe()}",
                resolved_text=f"{name} no longer answers most requests with 5xx",
                action="nothing is restarted, because visitors can cause such errors",
                next_command=f"nexus service.logs {name}",
                app=cluster.app_of(name),
                min_duration=rules["server_errors"],
            )
