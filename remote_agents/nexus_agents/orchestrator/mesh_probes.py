"""Distinguish a worker that is offline from one on which only Consul is down.

Gossip reports both as failed, and it alone decides when instances are replaced. The probes only decide whether the
instances keep their traffic until then. Without them, the clients of a dead host would time out instead of being refused.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Collection, Mapping

from ..common.runtime import Thread, sleep
from ..protocol.network import DNS_PORT

PROBE_TIMEOUT = 4.0  # seconds; covers three SYNs, and ends before `cluster_view.DEAD_AFTER`
PROBE_INTERVAL = 1.0  # seconds


def host_responds(address: str, port: int = DNS_PORT) -> bool:
    """Return whether a host accepts or refuses a TCP connection.

    A worker's nftables rules refuse the default port to other hosts, so the reply does not depend on an agent.
    """
    try:
        socket.create_connection((address, port), PROBE_TIMEOUT).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return True


class _Probe(Thread):
    """One connection attempt. `responds` has the previous result until the attempt ends."""

    def __init__(self, connect: Callable[[str], bool], address: str, responds: bool) -> None:
        super().__init__(name=f"probe {address}", daemon=True)
        self._connect, self._address, self.responds = connect, address, responds

    def run(self) -> None:
        self.responds = self._connect(self._address)
        sleep(PROBE_INTERVAL)


class MeshProbes:
    """Probes hosts in the background for as long as `offline_hosts` is called with them."""

    def __init__(self, connect: Callable[[str], bool]) -> None:
        self._connect = connect
        self._probes: dict[str, _Probe] = {}

    def reset(self) -> None:
        """Discard the results, which are outdated after a time as a standby."""
        self._probes = {}

    def offline_hosts(self, failed: Mapping[str, str], stored: Collection[str]) -> tuple[str, ...]:
        """Return the new value of `NetworkTable.offline_hosts`, without blocking.

        Args:
            failed: The mesh address of each worker that fails Consul's gossip check.
            stored: The current value. It applies until a host's first result, so that a failover changes no route.
        """
        self._probes = {host: probe for host, probe in self._probes.items() if host in failed}
        for host, address in failed.items():
            last = self._probes.get(host)
            if last is None or not last.is_alive():
                self._probes[host] = _Probe(self._connect, address, last.responds if last else host not in stored)
                self._probes[host].start()
        return tuple(sorted(host for host, probe in self._probes.items() if not probe.responds))
