"""Choose the links that a diagnosis tests. A mesh of 1,000 hosts has a million, which is too many."""

from __future__ import annotations

from collections.abc import Collection, Sequence

_MAX_HOSTS_TESTED_FULLY = 32
_NEIGHBOUR_COUNT = 8


def sample_links(hosts: Sequence[str], managers: Collection[str]) -> dict[str, frozenset[str]]:
    """Return the peers that each host tests: all, or in a large cluster the managers and the next few hosts in a ring."""
    count = len(hosts) - 1 if len(hosts) <= _MAX_HOSTS_TESTED_FULLY else _NEIGHBOUR_COUNT
    always = frozenset(managers).intersection(hosts)
    return {
        name: always.union(hosts[(position + step) % len(hosts)] for step in range(1, count + 1)) - {name}
        for position, name in enumerate(hosts)
    }
