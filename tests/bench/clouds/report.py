"""The results of bench.clouds, their goals and their tables."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import astuple, dataclass, field

from fabfile.chaos.runner.load import RequestSample
from nexus_agents.protocol.leadership import EventKind
from tests.bench.harness.report import format_number, table

NEVER = float("inf")
PRIMARY_GOAL, REPLICAS_GOAL, DNS_GOAL = 15, 30, 15  # seconds

NOTES = """Three hosts have all roles, one in each network of `lab.up --clouds`, without its NAT. Round trips take 20 ms
(m1 to m2), 80 ms (m1 to m3) and 150 ms (m2 to m3), and 1% of the packets are lost in each direction. m1 and m3 are
limited to 1 GB and one core. Three replicas serve the site's home page. Knot runs in m2's network.

- Each host is made the primary before it loses power, starting with the Raft leader. It stays off until the cluster has
  recovered and the TTL has passed. The phase ends when it has a replica and a DNS record again.
- Times start just before `docker kill`, and come from polling a surviving host and Knot about five times per second.
  *detected*: gossip reports the host as failed. *replicas back*: three pass their check on the surviving hosts.
- Two clients each send 5 GET requests per second, on new TLS connections and without added latency. They cache each DNS
  answer for its TTL, and choose an address at random. One tries only that address. The other tries the next one if it
  cannot connect within 2 s; browsers and curl also do, with other timeouts. Neither repeats a request or verifies the
  certificate, which is from Caddy's internal CA. Latencies are those of the second client.
- Raft elections (including failed ones) and dead hosts are counted in Consul's logs, and primary elections and placed
  instances in the event log. DNS updates are the increments of the zone's serial number.
"""


@dataclass(frozen=True, slots=True)
class Changes:
    """How often the cluster reacted during a phase. The fields are in the order of the table's columns."""

    raft_elections: int = 0
    primary_elections: int = 0
    dead_hosts: int = 0
    placements: int = 0
    dns_updates: int = 0


def count_changes(consul_log: str, event_kinds: Sequence[str], dns_updates: int) -> Changes:
    """Count the changes in a phase. `consul_log` joins the logs of several hosts, which may report the same change."""
    return Changes(
        raft_elections=len(set(re.findall(r"entering candidate state.* term=(\d+)", consul_log))),
        primary_elections=event_kinds.count(EventKind.ELECTED),
        dead_hosts=len(set(re.findall(r"EventMemberFailed: ([\w-]+) ", consul_log))),
        placements=event_kinds.count(EventKind.PLACE),
        dns_updates=dns_updates,
    )


@dataclass(frozen=True, slots=True)
class Recovery:
    """Seconds from the loss of power until each effect, or NEVER."""

    detected: float = NEVER
    primary: float = NEVER
    replicas: float = NEVER
    dns: float = NEVER


@dataclass(slots=True)
class Phase:
    """The soak, or one host's power loss and return. It is filled in as it runs, so an aborted one is still reported.

    Attributes:
        recovery: None for the soak.
        changes: None if the phase was aborted.
        single, fallback: The requests of the client that tries one address, and of the one that tries all.
    """

    name: str
    recovery: Recovery | None = None
    changes: Changes | None = None
    single: Sequence[RequestSample] = ()
    fallback: Sequence[RequestSample] = ()
    errors: list[str] = field(default_factory=list)

    def missed_goals(self) -> list[str]:
        """Return one message per error and missed goal."""
        if times := self.recovery:
            goals = {
                f"a new primary within {PRIMARY_GOAL} s": times.primary <= PRIMARY_GOAL,
                f"replicas back within {REPLICAS_GOAL} s": times.replicas <= REPLICAS_GOAL,
                f"DNS corrected within {DNS_GOAL} s of detection": times.dns <= times.detected + DNS_GOAL < NEVER,
            }
        else:
            goals = {"no election, dead host, move or DNS update": self.changes == Changes()}
        return [f"{self.name}: {text}" for text in (*self.errors, *(goal for goal, met in goals.items() if not met))]


def render(phases: Sequence[Phase]) -> list[str]:
    """Return the Markdown tables and the verdict."""
    times = [[p.name, *map(_seconds, astuple(p.recovery))] for p in phases if p.recovery]
    changes = [[p.name, *map(str, astuple(p.changes))] for p in phases if p.changes]
    requests = [[p.name, _failed(p.single), _failed(p.fallback), *_latencies(p.fallback)] for p in phases if p.fallback]
    missed = "".join(f"- MISSED: {goal}\n" for phase in phases for goal in phase.missed_goals())
    met = (
        f"- met: no election or move without a fault; a new primary within {PRIMARY_GOAL} s, replicas back within "
        f"{REPLICAS_GOAL} s, and DNS corrected within {DNS_GOAL} s of detection\n"
    )
    return [
        table(("phase", "detected", "new primary", "replicas back", "DNS corrected"), times),
        table(("phase", "Raft elections", "primary elections", "dead hosts", "instances placed", "DNS updates"), changes),
        table(("phase", "failed, one address", "failed, with fallback", "median ms", "p99 ms"), requests),
        missed or met,
    ]


def _seconds(value: float) -> str:
    return "never" if value == NEVER else f"{format_number(value)} s"


def _failed(samples: Sequence[RequestSample]) -> str:
    failed = [sample.due_s for sample in samples if not sample.ok]
    return f"{len(failed)} of {len(samples)}" + (f", over {max(failed) - min(failed):.0f} s" if len(failed) > 1 else "")


def _latencies(samples: Sequence[RequestSample]) -> list[str]:
    ordered = sorted(sample.ms for sample in samples)
    return [f"{ordered[int(len(ordered) * quantile)]:.0f}" for quantile in (0.5, 0.99)]
