"""Render the lab's nftables rules for the workstation.

Commands reach a lab host as they reach a server, on ports 22, 80 and 443. Docker cannot bind those ports of a loopback
address while another program listens on 0.0.0.0. It therefore binds high ports, and these rules rewrite the port numbers.
"""

from __future__ import annotations

TABLE = "nexus-lab"
BRIDGE_PREFIX = "nexus-lab"  # followed by the third octet of the network's subnet
NODE_ADDRESSES = "127.0.7.0/24"
# The port that clients use -> the port that is bound. They are below Linux's ephemeral range.
BOUND_PORTS = {22: 17022, 80: 17080, 443: 17443}


def render_removal(table: str = TABLE) -> str:
    """Render the commands that delete a table, whether or not it exists."""
    return f"add table ip {table}\ndelete table ip {table}\n"


def render_port_mapping(table: str, addresses: str) -> str:
    """Render the commands that replace `table` with one that maps BOUND_PORTS on a loopback address or range.

    The mapping is stateless, and outside of connection tracking. A connection can have only one DNAT, and Docker needs
    that one if its userland proxy is disabled.
    """
    requests = (f"ip daddr {addresses} tcp dport {port} tcp dport set {bound}" for port, bound in BOUND_PORTS.items())
    replies = (f"ip saddr {addresses} tcp sport {bound} tcp sport set {port}" for port, bound in BOUND_PORTS.items())
    # A client that used a bound port directly would wait forever, because its replies would be rewritten.
    direct = f"ip daddr {addresses} tcp dport {{ {', '.join(map(str, BOUND_PORTS.values()))} }} reject"
    return render_removal(table) + _chain(table, "output", -300, direct, *requests) + _chain(table, "input", 200, *replies)


def render_rules() -> str:
    """Render the nodes' port mapping, and keep other machines out.

    Before version 28, Docker forwards a neighbor's packets to a container, even if its ports are published on loopback.
    """
    bridges = f'"{BRIDGE_PREFIX}*"'
    from_outside = f"oifname {bridges} iifname != {bridges} ct state != {{ established, related }} drop"
    return render_port_mapping(TABLE, NODE_ADDRESSES) + _chain(TABLE, "forward", 0, from_outside)


def _chain(table: str, hook: str, priority: int, *rules: str) -> str:
    body = "".join(f"    {line}\n" for line in (f"type filter hook {hook} priority {priority};", *rules))
    return f"table ip {table} {{\n  chain {hook} {{\n{body}  }}\n}}\n"
