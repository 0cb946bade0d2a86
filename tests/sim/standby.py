"""The standby volumes of a simulated host.

The lease agent, the receiver's side of a lease, the promises, the sender's status and `plan_transition` are the real code,
on real files. This module models the rest: btrfs and the agent that copies, standby-lease.sh, and systemd's watchdog and
timer. The data is a sequence of numbered writes.
"""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from nexus_agents.protocol.failover import LEASE_BY_PROFILE
from nexus_agents.protocol.standby import CYCLE

from .agents import loaded
from .fakes import runtime
from .fakes.channel import Channel, is_linked
from .hosts import START_TIME, AgentUnit, Host
from .scheduler import Process
from .services import Pair, address

if TYPE_CHECKING:
    from .cluster import Cluster


LEASE = LEASE_BY_PROFILE["lan"]
WRITE_INTERVAL = 0.5  # seconds between the writes of a running service
TRANSFER_TIME = (0.05, 2.0)  # seconds
RETRY_DELAY = 1.0  # seconds after a failure to copy or to connect
CONNECT_TIMEOUT = 4.0  # seconds
LEASE_FOR_START = 3  # seconds, as in standby-lease.sh
EXPIRE_ROUNDS, EXPIRE_INTERVAL = 120, 0.5  # as in standby-lease.sh
WATCHDOG_SEC = 30.0  # as in the lease agent's unit


class Store:
    """One application's image on one host, with its two agents.

    Attributes:
        live: The numbers of the writes in `live`, or None if the host has no such subvolume.
        synced: Those of `live` that survive a power-off.
        copy: Those in the snapshot that both hosts had last.
    """

    def __init__(self, host: Host, pair: Pair) -> None:
        self.host, self.pair = host, pair
        self.cluster: Cluster = host.cluster  # type: ignore[assignment]
        self.image = loaded.image.Image(pair.app, host.disk / "volumes", host.run / "standby")
        self.live: tuple[int, ...] | None = () if host.name == pair.active else None
        self.synced = self.live
        self.copy: tuple[int, ...] = ()
        self.image.root.mkdir(parents=True)
        self.image.file.touch()
        record = loaded.codec.decode(loaded.standby.StandbyRecord, loaded.codec.encode(pair.record))
        self.image.write_state(loaded.standby.ImageState(record=record))
        self._systemd: Process | None = None
        host.stores[pair.volume] = self
        host.volumes.add(pair.volume)
        self.lease_unit = LeaseUnit(self)
        self.copy_unit = CopyUnit(self)

    @property
    def systemd(self) -> Process:
        """The process that owns the timers and the services' writes, so that they pause and end with the host."""
        if self._systemd is None or self._systemd.dead:
            self._systemd = Process(self.host, "systemd")
            self._systemd.spawn(self._write_forever)
        return self._systemd

    def writers(self) -> list[str]:
        """Return the instances that have a process with the volume mounted."""
        return [name for name, unit in self.host.units.items() if self.pair.volume in unit.volumes and unit.has_process]

    def _write_forever(self) -> None:
        while True:
            runtime.sleep(WRITE_INTERVAL)
            if self.writers():
                self.write()

    # btrfs

    def write(self) -> int:
        """Write without a sync, and return the write's number."""
        number = len(self.cluster.write_times)
        self.cluster.write_times.append(self.host.scheduler.now)
        if self.live is not None:
            self.live += (number,)
        self.cluster.observe("write", self)
        return number

    def sync(self) -> None:
        self.synced = self.live

    def mount(self) -> None:
        """Act like `Image.mount` after a power-off."""
        self.image.write_cutoff()
        self.revert(self.synced)

    def revert(self, data: tuple[int, ...] | None) -> None:
        """Replace `live` with older data."""
        self.live = self.synced = data
        self.cluster.observe("revert", self.pair)

    # standby-lease.sh

    def remaining(self) -> float | None:
        """Return the whole seconds that are left of the lease, or None if there is no deadline."""
        if not self.image.runtime_file("deadline").exists():
            return None
        return float(loaded.promises.read_deadline(self.image) - int(self.host.clock()))

    def may_start(self) -> bool:
        return self.live is not None and (self.remaining() or 0) > LEASE_FOR_START

    def enforce(self) -> bool:
        """Kill the writers if the lease has ended, and return whether it has."""
        if (left := self.remaining()) is None or left > 0:
            return False
        for name in self.writers():
            self.host.journal("standby-lease.sh", f"the lease of {self.pair.app} has ended: killing {name}")
            self.host.crash_unit(name)
        return True

    def arm(self) -> None:
        def expire(left: float) -> None:
            runtime.sleep(left)
            for _ in range(EXPIRE_ROUNDS):
                if not self.enforce():
                    return
                runtime.sleep(EXPIRE_INTERVAL)

        if (left := self.remaining()) is not None and left < math.inf:
            self.systemd.spawn(lambda: expire(left))

    # The receiver

    def inherit_cutoff(self, record: Any, intact_for: float) -> None:
        with suppress(PermissionError):
            hosts = {"peer": address(record.active), "own": address(self.host.name)}
            loaded.receiver._Transfer(self.image, record.generation, **hosts).inherit_cutoff(intact_for)

    def connect(self, record: Any, timeout: float) -> Channel:
        """Connect to the standby, and have its receiver serve the connection. Raises OSError."""
        peer, waited = self.cluster.hosts[record.standby], 0.0
        while not is_linked(self.host, peer):
            if waited >= min(timeout, CONNECT_TIMEOUT):
                raise OSError("cannot connect to it (timed out)")
            runtime.sleep(RETRY_DELAY)
            waited += RETRY_DELAY
        near = Channel(self.host, address(self.host.name), timeout)
        far = Channel(peer, address(peer.name), loaded.receiver.TIMEOUT)
        near.other, far.other = far, near
        image = peer.stores[self.pair.volume].image
        Process(peer, "receiver").spawn(lambda: loaded.receiver.serve(far, lambda _: image), main=True)
        return near


class LeaseUnit(AgentUnit):
    """`nexus-standby-lease@APP`, with its watchdog and the timer that enforces the lease while the agent is not running."""

    def __init__(self, store: Store) -> None:
        super().__init__(store.host, f"lease@{store.pair.app}", {})
        self.store, self._resets = store, 0

    def _main(self) -> None:
        self.set_watchdog(WATCHDOG_SEC)
        runtime.sleep(START_TIME)
        self.agent = loaded.lease.LeaseAgent(self.store.image, self.host.name, loaded.consul.Consul(""), LEASE)
        self.agent.run(())

    def set_watchdog(self, seconds: float) -> None:
        self._resets += 1
        due = self.host.scheduler.now + self.host.to_scheduler_seconds(seconds)
        self.host.scheduler.at(due, self.store.systemd, lambda resets: resets == self._resets and self.kill(), self._resets)

    def _after_stop(self) -> None:
        self.store.arm()
        super()._after_stop()

    def freeze(self, seconds: float) -> None:
        if self.alive and self.process:
            self.process.pause(seconds)

    def terminate(self) -> None:
        self.kill()


class CopyUnit(AgentUnit):
    """A model of `nexus-standby@APP`, which applies the record in Consul and copies `live` to the standby."""

    def __init__(self, store: Store) -> None:
        super().__init__(store.host, f"standby@{store.pair.app}", {})
        self.store, self._sender = store, None
        self._due, self._has_ended = runtime.Event(), runtime.Event()

    def wait_for_cycle(self, after: float, timeout: float) -> None:
        """Act like `cycles.wait_for_cycle` and `StandbyAgent._on_request`."""
        status = self._sender.status if self._sender else loaded.sender.SenderStatus()
        if after > max(status.started_at, status.equal_since_boot) and not status.problem:
            self._due.set()
        if timeout:
            self._has_ended.wait(timeout)

    def _wake_all(self) -> None:
        self._has_ended.set()
        self._has_ended.clear()

    def _main(self) -> None:
        runtime.sleep(START_TIME)
        due, key = self._due, loaded.keys.STANDBY_RECORDS.of(self.store.pair.app)
        sender = self._sender = loaded.sender.Sender(self.store.image, on_current=self._wake_all)
        sender._copy = self._copy

        def on_record(values: Any) -> None:
            if (record := values.get(key)) and self._apply(record):
                due.set()

        loaded.watch.KeyWatch(loaded.consul.Consul(""), key, on_record).start()
        while True:
            due.clear()
            started, state = runtime.now(), self.store.image.read_state()
            has_failed = state.record.active == self.host.name and not sender.run_cycle(state)
            due.wait(RETRY_DELAY if has_failed else CYCLE - (runtime.now() - started))

    def _apply(self, record: Any) -> bool:
        """Apply the record if it is newer, and return whether it was."""
        store, state = self.store, self.store.image.read_state()
        if not (steps := loaded.roles.plan_transition(state, record, self.host.name, has_live=store.live is not None)):
            return False
        if steps.demotes:
            store.live = store.synced = None
        if steps.loses_writes:
            store.image.write_cutoff()
        if steps.promotes:
            store.revert(store.copy)
        store.image.write_state(replace(state, record=record))
        self.host.journal(self.kind, f"generation {record.generation}: this host is {record.role_of(self.host.name)}")
        return True

    def _copy(self, record: Any) -> Any:
        """Replace `Sender._copy`: make the standby's copy equal to `live` as it is now. Raises OSError."""
        store, peer = self.store, self.store.cluster.hosts[record.standby].stores[self.store.pair.volume]
        started_at, data = runtime.wall_time(), store.live

        def is_accepted() -> bool:
            generations = {each.image.read_state().record.generation for each in (store, peer)}
            return is_linked(self.host, peer.host) and generations == {record.generation}

        if data is None or not is_accepted():
            raise OSError("the standby does not accept the copy")
        peer.systemd.spawn(partial(peer.inherit_cutoff, record, runtime.now() - store.image.read_cutoff()))
        store.sync()
        runtime.sleep(self.host.scheduler.rng.uniform(*TRANSFER_TIME))
        if not is_accepted():
            raise OSError("the transfer has failed")
        previous = peer.image.read_state().copy
        snapshot = loaded.standby.Snapshot(sequence=previous.sequence + 1 if previous else 1, token=16 * "0", at=started_at)
        store.copy = peer.copy = data
        peer.image.write_state(replace(peer.image.read_state(), copy=snapshot))
        return snapshot

    def freeze(self, seconds: float) -> None:
        if self.alive and self.process:
            self.process.pause(seconds)

    def terminate(self) -> None:
        self.kill()
