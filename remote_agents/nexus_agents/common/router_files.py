"""Name the files through which the router, the worker and `instance-network.sh` cooperate on a host."""

from __future__ import annotations

SCRIPT = "/usr/local/lib/nexus/instance-network.sh"
STATE_FILE = "/var/lib/nexus-router/network.json"  # the last `NetworkState` that the router has applied
ROUTER_DIR = "/run/nexus-router"
RESOLV_CONF = f"{ROUTER_DIR}/resolv.conf"  # for instances; exists once the router has loaded its rules
# A directory for each named application. On the host network, the source address does not identify the application, so these
# files name virtual addresses of its own DNS servers: `resolv.conf`, and `resolvers` with the line `RECURSIVE INTERNAL`.
APPS_DIR = f"{ROUTER_DIR}/apps"
# A file for each local address that has rules. It contains the service's name, or a one-off run's lease.
ROUTED_DIR = f"{ROUTER_DIR}/routed"
# A file for each address that a one-off run has claimed, with the line `NAME internal|external APP NETWORK...`.
LEASES_DIR = f"{ROUTER_DIR}/leases"
