"""Account for the workers' memory during one planning step. Sizes are in MiB.

Decisions use the *settled* memory: what is free once draining instances, job runs, release commands and the replicas that
are being replaced have ended. A step is then taken only when it also fits *now*. A passing shortage therefore delays an
update, but does not make it stop-first. Nothing is ever removed to free memory.

The services of standby volumes have memory *reserved* on their standby, if it fits. While their host is up, other services
avoid that memory, but take it rather than not run, and leave it when another worker has room; a deploy that would need it
is refused. Once their host fails, the reservation is *firm*, and only they can use it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from ...protocol import naming
from .model import Action, DesiredService, MemoryClaim, ObservedState

UNLIMITED = 1 << 40  # the memory of a worker whose size is unknown
_NO_CLAIM = MemoryClaim(0, 0)


class _Reservation(NamedTuple):
    size: int
    is_firm: bool


class MemoryBudget:
    """The free memory of each worker. Pass each service's steps to `admit` before planning the next service.

    Attributes:
        is_limited: Whether the size of any worker is known.
        weights: Each worker's size as a multiple of the smallest. It is rounded, so that similar hosts get equal shares.
        unreserved_apps: The applications whose standby lacks the memory for their services.
    """

    def __init__(self, observed: ObservedState, desired: Mapping[str, DesiredService]) -> None:
        self._observed = observed
        self._sizes = {n: w.allocatable_mb for n, w in observed.workers.items() if w.allocatable_mb is not None}
        smallest = max(1, min(self._sizes.values(), default=1))
        self.is_limited = bool(self._sizes)
        self.weights = {host: max(1, round(self._sizes.get(host, 0) / smallest)) for host in observed.workers}
        self._used, self._settled = Counter[str](), Counter[str]()
        self._claims: dict[str, dict[tuple[str, str], MemoryClaim]] = {}  # service -> (instance, host) -> claim
        self._staying: dict[str, Counter[str]] = {}  # service -> its part of `_settled`
        for (instance, host), claim in observed.claims.items():
            self._used[host] += claim.used_mb
            self._claims.setdefault(naming.service_of(instance), {})[instance, host] = claim
            if naming.service_of(instance) in observed.unreadable:
                self._settled[host] += claim.lasting_mb
        for name in self._claims.keys() & desired.keys():
            self._settle(desired[name], ())
        self._reserved: dict[str, dict[str, _Reservation]] = {host: {} for host in observed.workers}  # by host and service
        self._wanted = Counter[str]()  # by host: reservations that fit once movable services have left
        self.unreserved_apps = self._reserve_for_standbys(desired) if self.is_limited else frozenset[str]()

    def _reserve_for_standbys(self, desired: Mapping[str, DesiredService]) -> frozenset[str]:
        """Reserve memory on each host of standby volumes that does not run their services. Return `unreserved_apps`.

        The active host needs it after a takeover or a move, until the services have started there.
        """
        workers, requests, unreserved, wanted = self._observed.workers, [], set[str](), Counter[str]()
        movable = sum((self._staying.get(s.name, Counter()) for s in desired.values() if s.moves_freely), Counter[str]())
        for app, record in self._observed.standbys.items():
            services = [s for s in desired.values() if s.count and not set(record.volumes).isdisjoint(s.volumes)]
            has_failed = not (record.active in workers and workers[record.active].reachable and workers[record.active].alive)
            for host in (host for host in record.hosts if host in workers and workers[host].alive):
                if host == record.active or all(service.matches(workers[host]) for service in services):
                    requests.append((not (has_failed or host == record.active), app, host, services))
        for is_loose, app, host, services in sorted(requests, key=lambda request: request[:3]):
            sizes = {service.name: self.unreserved([service], host) for service in services}
            if sum(sizes.values()) <= max(0, self.spare(host)):
                self._reserved[host] |= {name: _Reservation(size, not is_loose) for name, size in sizes.items() if size}
            elif host == self._observed.standbys[app].standby:
                unreserved.add(app)
                if wanted[host] + sum(sizes.values()) <= self.spare(host) + movable[host]:
                    wanted[host] += sum(sizes.values())
        self._wanted = wanted
        return frozenset(unreserved)

    def free(self, host: str, service: str = "") -> int:
        """Return the settled free memory, without the firm reservations of other services. Negative if overcommitted."""
        firm = (each.size for name, each in self._reserved.get(host, {}).items() if each.is_firm and name != service)
        return self._sizes.get(host, UNLIMITED) - self._settled[host] - sum(firm)

    def spare(self, host: str) -> int:
        """Return the settled free memory that is not reserved at all."""
        return self.free(host) - self._loosely_reserved(host)

    def _loosely_reserved(self, host: str) -> int:
        return self._wanted[host] + sum(each.size for each in self._reserved.get(host, {}).values() if not each.is_firm)

    def uses_reserved(self, service: DesiredService, host: str) -> bool:
        """Return whether the service's instances on a worker are in reserved memory, even if they are about to leave."""
        if not self._loosely_reserved(host):
            return False
        used = sum(claim.lasting_mb for claim in self.claims(service, host).values())
        return used > max(0, self.spare(host) + self._staying.get(service.name, Counter())[host])

    def free_now(self, host: str) -> int:
        """Return the memory that is free at this moment."""
        return self._sizes.get(host, UNLIMITED) - self._used[host]

    def capacity(self, service: DesiredService, host: str) -> int:
        """Return how many more of the service's instances fit in the settled memory."""
        return max(0, self.free(host, service.name)) // service.request_mb

    def pressure(self, host: str, added_mb: int) -> float:
        """Return a sort key for how full the worker would be, relative to its size."""
        return (self._settled[host] + added_mb) / self.weights[host] if self.is_limited else 0.0

    def unreserved(self, services: Iterable[DesiredService], host: str) -> int:
        """Return the settled memory that a worker still needs to run one instance of each service."""
        return sum(max(0, s.request_mb - self._staying.get(s.name, Counter())[host]) for s in services)

    def claims(self, service: DesiredService, host: str) -> dict[int, MemoryClaim]:
        """Return the service's claims on a worker, by slot."""
        return {
            naming.slot_of(name): claim for (name, on), claim in self._claims.get(service.name, {}).items() if on == host
        }

    def fits_in_slot(self, service: DesiredService, host: str, slot: int) -> bool:
        """Return whether the desired version can take over a slot. If it needs no more, it can even on a full worker."""
        claim = self._observed.claims.get((naming.instance_name(service.name, slot), host), _NO_CLAIM)
        return service.request_mb <= max(
            claim.used_mb if claim.lasting_mb else 0, self.free(host, service.name) + claim.lasting_mb
        )

    def admit(self, service: DesiredService, steps: tuple[Action, ...]) -> tuple[tuple[Action, ...], tuple[Action, ...]]:
        """Reserve memory for a service's steps. Return those to take now, and those that wait for memory to be released."""
        if not (steps and self.is_limited):
            return steps, ()
        delayed = []
        for step in (step for step in steps if step.kind != "remove"):
            self._reserved[step.host].pop(service.name, None)
            # A worker stops the previous user of a slot before it starts the next one.
            growth = service.request_mb - self._observed.claims.get((step.instance, step.host), _NO_CLAIM).used_mb
            if growth > max(0, self.free_now(step.host)):
                delayed.append(step)
            elif not service.held:
                self._used[step.host] += max(0, growth)
        self._settle(service, steps)
        if delayed:  # a replica on a dead worker stays assigned until its replacement is
            steps = tuple(step for step in steps if step not in delayed and self._observed.workers[step.host].alive)
        return steps, tuple(delayed)

    def _settle(self, service: DesiredService, steps: Iterable[Action]) -> None:
        """Count the instances that remain after the steps, without those that a surge replica is about to replace."""
        observed, workers = self._observed, self._observed.workers
        replicas = {}  # (instance, host) -> whether it is current, whether it passes, and its size
        for key, claim in self._claims.get(service.name, {}).items():
            if claim.lasting_mb and workers[key[1]].alive:
                revision, instance = observed.assignments.get(key[1], {}).get(key[0]), observed.instances.get(key)
                is_current = revision == service.revision and key not in service.restarting
                replicas[key] = is_current, bool(instance and instance.passing), claim.lasting_mb
        for step in steps:
            replicas.pop((step.instance, step.host), None)
            if step.kind != "remove":
                replicas[step.instance, step.host] = True, False, service.request_mb
        ranks, best_first = Counter[str](), []
        for (_, host), (is_current, _, size) in sorted(replicas.items(), key=lambda item: item[1], reverse=True):
            is_misplaced = workers[host].drained or not service.matches(workers[host])
            if service.stackable or not ranks[host]:
                best_first.append((is_misplaced, not is_current, ranks[host] / self.weights[host], host, size))
            ranks[host] += 1
        self._settled.subtract(self._staying.get(service.name, {}))
        self._staying[service.name] = staying = Counter[str]()
        for *_, host, size in sorted(best_first)[: service.count]:
            staying[host] += size
        self._settled.update(staying)
