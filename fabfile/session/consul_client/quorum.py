"""Evaluate the Raft quorum from Consul's autopilot health report."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Quorum:
    """The health of the servers in the Raft configuration.

    Attributes:
        healthy: The names of the healthy voters.
        unhealthy: The problem of each other server, phrased to follow its name.
        is_catching_up: A server is reachable, but was behind at autopilot's last check.
    """

    healthy: frozenset[str]
    unhealthy: Mapping[str, str]
    is_catching_up: bool = False

    @property
    def majority(self) -> int:
        """The number of healthy servers needed to elect a leader."""
        return (len(self.healthy) + len(self.unhealthy)) // 2 + 1

    def describe_unhealthy(self, names: Collection[str]) -> str:
        """Describe the problems of the named servers, or return "" if they are all healthy.

        Other servers are ignored, because a step is responsible only for the servers that it changed.
        """
        problems = [
            f"{name} {self.unhealthy.get(name, 'is not in the Raft quorum')}" for name in sorted({*names} - self.healthy)
        ]
        return "; ".join(problems)

    def survives_without(self, name: str) -> bool:
        """Return whether the cluster can keep or elect a leader while this server restarts."""
        return len(self.healthy - {name}) >= self.majority or name not in self.healthy


def parse_quorum(response: Mapping[str, Any]) -> Quorum:
    """Parse the response of `/v1/operator/autopilot/health`, which has status 429 if a server is unhealthy.

    Raises:
        KeyError, TypeError: The response is malformed.
    """
    problems = {}
    healthy, behind = set(), set()
    for server in response["Servers"]:
        if server.get("SerfStatus", "alive") != "alive":
            problems[str(server["Name"])] = "is unreachable from its peers"
        elif not server["Healthy"]:
            problems[str(server["Name"])] = "has not caught up yet"
            behind.add(str(server["Name"]))
        elif not server["Voter"]:
            problems[str(server["Name"])] = "is not a voter yet"
        else:
            healthy.add(str(server["Name"]))
    # A host that rejoined with a new ID is listed twice until the leader removes its old entry.
    return Quorum(
        frozenset(healthy),
        {name: problem for name, problem in problems.items() if name not in healthy},
        bool(behind - healthy),
    )
