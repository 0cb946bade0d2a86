"""Find a service's instances in the cluster network, and send requests to and from them."""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from ipaddress import IPv4Network

from fabfile.config.model.network import LAB_RANGE
from nexus_agents.protocol import keys, naming
from nexus_agents.protocol.codec import decode
from nexus_agents.protocol.network import NetworkTable
from tests.e2e.support.cluster_state import consul_request
from tests.e2e.support.lab import MANAGERS, Lab

RESOLVER = str(IPv4Network(LAB_RANGE)[53])


@dataclass(frozen=True, order=True)
class Instance:
    """An assigned instance. `name` is `web`, `web.2` and so on, and `port` is the main port that listens at `address`."""

    host: str
    name: str
    address: str
    port: int | None

    @property
    def unit(self) -> str:
        return naming.unit_name(self.name)

    @property
    def container(self) -> str:
        return naming.instance_id(self.name)

    def url(self, path: str = "/") -> str:
        """Return the URL at which any worker or load balancer reaches this instance."""
        return f"http://{self.address}:{self.port}{path}"


def network_table(lab: Lab) -> NetworkTable:
    """Return the table from the first manager that responds. Raises AssertionError if none has it."""
    request = ("GET", f"kv/{keys.NETWORK_TABLE}?raw", "")
    for manager in MANAGERS:
        try:
            code, body = consul_request(lab, manager, lab.secrets()["management"], request)
        except AssertionError:  # the node is stopped
            continue
        if code == 200:
            return decode(NetworkTable, body)
    raise AssertionError("no manager returned the network table")


def instances(lab: Lab, service: str, host: str | None = None) -> list[Instance]:
    """Return the service's assigned instances, healthy or not, sorted by host and name."""
    return sorted(
        Instance(e.host, e.instance, e.address, e.port and e.target_port(e.port))
        for e in network_table(lab).services[service].endpoints
        if not e.draining and host in (None, e.host)
    )


def instance(lab: Lab, service: str, host: str | None = None) -> Instance:
    """Return the service's only instance, or its only one on `host`."""
    [found] = instances(lab, service, host)
    return found


def service_address(lab: Lab, service: str) -> str:
    """Return the stable address that the service's name resolves to."""
    return network_table(lab).services[service].address


def http_get(lab: Lab, target: Instance, path: str = "/", check: bool = True) -> str:
    """Request a path from the instance's own host, and return the body. `check` asserts a status below 400."""
    return lab.run(target.host, f"curl -fsS --max-time 5 {shlex.quote(target.url(path))}", check)


def run_in_network(lab: Lab, source: Instance, command: str, check: bool = True) -> str:
    """Run a shell command as root with the instance's network and resolv.conf, but with the host's programs."""
    inner = f'cat "/proc/$1/root/etc/resolv.conf" >"$2" && mount --bind "$2" /etc/resolv.conf || exit; {command}'
    script = f"""
pid=$(systemctl show -P MainPID {source.unit})
[ "$(cat /proc/$pid/comm)" != docker ] || pid=$(docker container inspect -f '{{{{.State.Pid}}}}' {source.container})
file=$(mktemp)
trap 'rm "$file"' EXIT
nsenter --target "$pid" --net unshare --mount sh -c {shlex.quote(inner)} - "$pid" "$file"
"""
    return lab.run(source.host, script, check)
