"""Simulated connectivity and gossip failure detection."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from itertools import product

from .scheduler import Machine, Scheduler

FAILURE_DETECTION_TIME = (2.0, 3.5)  # seconds until an unreachable node is declared dead; as measured in the lab
RESPONSE_LOSS_RATE = 0.002  # probability of losing the response to a committed write, until the last fault ends
RECOVERY_DETECTION_TIME = (0.2, 1.0)  # seconds until a recovered node is declared alive


class Network:
    """Reachability between the machines' Consul agents.

    Attributes:
        on_change: Called after every change in reachability.
        on_liveness: Called with a node and whether gossip now considers it alive.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.machines: dict[str, Machine] = {}
        self.failed: set[str] = set()  # according to gossip
        self.response_loss_rate = RESPONSE_LOSS_RATE
        self.on_change: Callable[[], None] = lambda: None
        self.on_liveness: Callable[[str, bool], None] = lambda node, alive: None
        self.reference_node: Callable[[], str | None] = lambda: None  # the node whose side of a partition decides liveness
        self._blocked: Counter[frozenset[str]] = Counter()
        self._latest_change: dict[str, int] = {}  # node -> sequence number of its latest change in reachability
        self._count = 0
        self._seen: dict[str, bool] = {}

    def is_up(self, name: str) -> bool:
        process = self.machines[name].consul.process  # type: ignore[attr-defined]
        return not process.dead and process.paused_until <= self.scheduler.now

    def can_reach(self, a: str, b: str) -> bool:
        if not self.is_up(a):
            return False
        return a == b or (self.is_up(b) and not self.is_partitioned(a, b))

    def is_partitioned(self, a: str, b: str) -> bool:
        return bool(self._blocked and self._blocked[frozenset((a, b))])

    def partition(self, side: Iterable[str], other: Iterable[str], blocked: int) -> None:
        """Add (`blocked` = 1) or remove (-1) a partition of all links between two sides. Partitions can overlap."""
        for a, b in product(side, other):
            if a != b:
                self._blocked[frozenset((a, b))] += blocked
        self._blocked = +self._blocked
        self.changed()

    def changed(self) -> None:
        """Propagate a change. Call this after every pause, kill, start or partition."""
        self.on_change()
        self.update_gossip()

    def update_gossip(self) -> None:
        """Schedule liveness changes. Without a leader this does nothing; the next leader calls it again."""
        reference_node = self.reference_node()
        if reference_node is None or not self.is_up(reference_node):
            return
        for name in self.machines:
            self._schedule_liveness(name, self._known_alive(reference_node, name))

    def _known_alive(self, reference_node: str, name: str) -> bool:
        """Return whether a node is reachable directly or through another node, like gossip's indirect probes."""
        return self.can_reach(reference_node, name) or any(
            self.can_reach(reference_node, n) and self.can_reach(n, name) for n in self.machines
        )

    def _schedule_liveness(self, name: str, alive: bool) -> None:
        if self._seen.get(name, True) == alive:
            return
        self._seen[name] = alive
        self._count += 1
        self._latest_change[name] = change = self._count
        delay = self.scheduler.rng.uniform(*(RECOVERY_DETECTION_TIME if alive else FAILURE_DETECTION_TIME))
        self.scheduler.after(delay, lambda: self._latest_change[name] == change and self.set_liveness(name, alive))

    def set_liveness(self, name: str, alive: bool) -> None:
        """Have gossip declare a node alive or dead."""
        (self.failed.discard if alive else self.failed.add)(name)
        self.on_liveness(name, alive)
