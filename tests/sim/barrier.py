"""Clients that write to standby volumes, and Caddy's part in the write barrier.

The answers come from the real `standby.barrier`. Each worker also acts as a load balancer, with its router's table.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from nexus_agents.balancer.upstreams import barrier_addresses
from nexus_agents.protocol.standby import QUESTION_TIMEOUT
from tests.sim.consul_model.request import REMOTE_LATENCY

from .agents import loaded
from .fakes import runtime
from .fakes.channel import Channel, is_linked
from .hosts import AgentUnit, Host
from .observed import saved_table
from .services import Pair, address

THINK_TIME = (1.0, 12.0)  # seconds between a client's requests
RESPONSE_TIME = (0.005, 0.5)  # seconds from an instance's write to its response
TIMEOUT = 60.0  # seconds; a route's timeout that outlasts a takeover
READY_TIMEOUT, RETRY_DELAY = 3.0, 1.0  # seconds; Caddy retries more often


class Clients(AgentUnit):
    """The clients that reach the applications through one host, and that host's Caddy."""

    def __init__(self, host: Host) -> None:
        super().__init__(host, "clients", {})
        self._cluster: Any = host.cluster

    def _main(self) -> None:
        for pair in self._cluster.pairs:
            runtime.Thread(self._write_forever, (pair,)).start()
        runtime.Event().wait()

    def _write_forever(self, pair: Pair) -> None:
        while True:
            runtime.sleep(self.host.scheduler.rng.uniform(*THINK_TIME))
            self._request(pair)

    def send_writes(self) -> None:
        """Send one more request to each application now."""
        self._start_for_each_pair(self._request)

    def run_commands(self) -> None:
        """Act like a `service.run` on this host that writes to each application's database."""
        self._start_for_each_pair(self._command)

    def _start_for_each_pair(self, action: Callable[[Pair], None]) -> None:
        if self.alive and self.process:
            for pair in self._cluster.pairs:
                self.process.spawn(partial(action, pair))

    def _request(self, pair: Pair) -> None:
        """Pass one request through the handlers of `balancer.caddy.barrier`."""
        barrier = self._barrier(pair)
        ready = self._ask(pair, "ready", READY_TIMEOUT) if barrier else None
        if barrier is None or (barrier and not ready):
            return
        sent_at = runtime.now()
        if (number := self._write(pair)) is None:
            return
        if ready or self._barrier(pair):
            intact, takeover = self._ask(pair, "confirm", QUESTION_TIMEOUT) or (-math.inf, None)
            if intact < runtime.now() - sent_at or (ready and ready[1] != takeover):
                self.host.journal("caddy", f"refuses write {number} to {pair.volume}")
                return
        self._acknowledge(pair, number)

    def _command(self, pair: Pair) -> None:
        started_at = runtime.now()
        if (number := self._write(pair)) is None:
            return
        if reason := loaded.barrier_client.find_unsafe_reason(pair.app, started_at):
            self.host.journal("command", f"write {number} to {pair.volume} may be lost: {reason}")
        else:
            self._acknowledge(pair, number)

    def _write(self, pair: Pair) -> int | None:
        """Have the instance to which this host routes write. Return the write's number if the instance responds."""
        if not ((route := self.host.routing.services.get(pair.service)) and route.targets):
            return None
        store = self._cluster.hosts[route.targets[0].host].stores[pair.volume]
        if not (is_linked(self.host, store.host) and store.writers()):
            return None
        number: int = store.write()
        runtime.sleep(self.host.scheduler.rng.uniform(*RESPONSE_TIME))
        return number if is_linked(self.host, store.host) else None

    def _acknowledge(self, pair: Pair, number: int) -> None:
        self._cluster.acknowledged[pair].add(number)
        self._cluster.observe("acknowledge", pair)

    def _barrier(self, pair: Pair) -> str | None:
        """Return the barrier's address, "" if it is suspended, or None if there is no barrier."""
        return barrier_addresses(table).get(pair.app) if (table := saved_table(self.host.disk)) else None

    def _ask(self, pair: Pair, verb: str, timeout: float) -> Any:
        """Ask the host that the table names until one answers. Return None if none does."""
        deadline = runtime.now() + TIMEOUT
        while runtime.now() < deadline:
            with suppress(OSError):
                if target := self._barrier(pair):
                    return self.ask_once(target, pair.app, verb, timeout)
            runtime.sleep(RETRY_DELAY)
        return None

    def ask_once(self, target: str, app: str, verb: str, timeout: float) -> Any:
        """Ask the barrier at the address `target` once, like a client of `barrier_server`. Raises OSError."""
        host = self.host
        peer = next(each for name, each in self._cluster.hosts.items() if address(name) == target)
        runtime.sleep(host.scheduler.rng.uniform(*REMOTE_LATENCY))
        if not is_linked(host, peer):
            raise TimeoutError("timed out")
        near, far = Channel(host, address(host.name), timeout), Channel(peer, target, timeout)
        near.other, far.other = far, near
        store = peer.store_of(app)
        store.systemd.spawn(lambda: far.send(loaded.barrier.answer(store.image, peer.name, confirms=verb == "confirm")))
        return near.receive(tuple)

    def freeze(self, seconds: float) -> None:
        """Do nothing: Caddy keeps running while the agents hang or restart."""

    def kill(self) -> None: ...
