"""Save the previous version of each service, roll back to it, and retry a version that failed."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TypeVar

from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import TracksRejected
from nexus_agents.protocol.rollouts import Rollout, RolloutState
from nexus_agents.protocol.routes import RouteTable
from nexus_agents.protocol.spec import DesiredServices, ServiceSpec

from ..common.errors import InputError, NexusError, RefusedError, parsing_host_data
from ..common.refusals import Refusal
from ..config.model.cluster import Cluster
from ..config.model.service import Services, desired_services_digest
from ..config.model.versions import (
    build_rollback_spec,
    changed_version_keys,
    find_rollback_blocker,
    version_digest,
    without_rollback_marker,
)
from ..consul_client.api import Consul, query_first_server
from ..consul_client.kv import KvConflictError, KvStore, Put
from ..facts.model import Facts
from ..facts.service_files import files_of_spec, is_installed
from ..health.queries import query_services_health
from ..health.services import ServiceHealth
from ..ssh.remote import Remote
from .desired.services import can_run_on

Message = TypeVar("Message")
_MANUAL_ROLLBACK_HINT = "restore the old version in services.yml and its files, then run inv service.deploy"


@dataclass(frozen=True, slots=True)
class ServiceRollback:
    """A planned rollback of one service.

    Attributes:
        changed_keys: The keys in which the two versions differ.
        writes: The KV operations of the transaction that applies it.
        spec: The spec that it publishes.
        is_running: Whether a revert has already restored that version, so that no instance is replaced.
    """

    service: str
    changed_keys: tuple[str, ...]
    writes: tuple[Put, ...]
    undoes_rollback: bool  # the service is already rolled back, so this would restore the rejected version
    spec: ServiceSpec
    is_running: bool


def save_previous_versions(servers: Iterable[Remote], services: Services) -> None:
    """Save each published version that these services are about to replace. Does nothing once they are published.

    A version that is not healthy is not saved, so after two bad versions in a row a rollback returns to the last good one.
    """
    specs = {service.name: service.spec() for service in services}

    def save(consul: Consul) -> bool:
        store = KvStore(consul)
        desired = store.read(keys.DESIRED_SERVICES, DesiredServices)  # this deploy overwrites a corrupt value
        published = desired.services if desired else {}
        replaced = {n: spec for n, spec in published.items() if n in specs and specs[n].revision != spec.revision}
        # A service that was removed and is added again has lost the sources and images of its earlier versions.
        for name in specs.keys() - published.keys() if desired and not desired.rejected else ():
            store.delete(keys.previous_version_key(name))
        health = _read_health(consul) if replaced else {}
        for name in replaced.keys() & health.keys():
            record = health[name].rollout
            good = replaced[name] if _version_works(health[name]) else record.previous if record else None
            if good and good.revision != specs[name].revision:
                store.put(keys.previous_version_key(name), without_rollback_marker(good))
        return True

    query_first_server(servers, save)


def _read_health(consul: Consul) -> dict[str, ServiceHealth]:
    return {service.name: service for service in query_services_health(consul).services}


def _version_works(service: ServiceHealth) -> bool:
    """Return whether the published version was rolled out, and has a healthy instance or needs none."""
    if service.postponed_reason:
        return False
    if service.rollout and service.rollout.state is not RolloutState.MONITORING:
        return service.is_converged and not service.rollout.has_failed
    return service.is_converged or any(i.passing and i.current for i in service.instances)


def retry_rollouts(servers: Iterable[Remote], revisions: Mapping[str, str]) -> None:
    """Make the primary try these revisions, by service, again if they have failed. Raises HostError."""
    store = KvStore(servers)
    for name, revision in revisions.items():
        entry = store.get(keys.rollout_key(name))
        record = entry.try_decode(Rollout)
        if record and record.has_failed and record.revision == revision:
            store.put(keys.rollout_key(name), record.retried(), index=entry.index)


def plan_service_rollback(consul: Consul, name: str) -> ServiceRollback:
    """Plan the rollback of a service to the last version that worked. A version that failed is never a later target.

    Raises:
        InputError: The cluster has no such service.
        RefusedError: There is no previous version, or it cannot be restored automatically.
    """
    with parsing_host_data(consul.host, "the services in Consul"):
        desired, index = _read_key(consul, keys.DESIRED_SERVICES, DesiredServices)
        services = desired.services if desired else {}
        if name not in services:
            raise InputError(
                [f"{name}: service not found; the cluster runs {', '.join(services) or 'nothing'}"], "inv service.list"
            )
        current, previous = services[name], _read_key(consul, keys.previous_version_key(name), ServiceSpec)[0]
        health = _read_health(consul).get(name) or ServiceHealth(name, 0, ())
        works = _version_works(health)
        if health.rollout and not (works and previous):
            previous = health.rollout.previous
        if not previous or previous.revision == current.revision:
            raise RefusedError(
                Refusal.NO_PREVIOUS_VERSION,
                f"{name} has no previous healthy version",
                "a version is saved when a deploy replaces it, unless it has failed",
            )
        if version_digest(previous) == version_digest(current):
            raise RefusedError(
                Refusal.ROLLBACK_UNSUPPORTED,
                f"only secret values of {name} have changed, and a rollback keeps the current ones",
                "inv secrets.set NAME, then inv service.deploy",
            )
        if reason := find_rollback_blocker(current, previous):
            raise RefusedError(
                Refusal.ROLLBACK_UNSUPPORTED, f"{name} cannot be rolled back automatically: {reason}", _MANUAL_ROLLBACK_HINT
            )
        services = {**services, name: build_rollback_spec(current, previous)}
        table = _read_key(consul, keys.ROUTES, RouteTable)[0] or RouteTable(routes=())
        value = DesiredServices(services=services, digest=desired_services_digest(services, table))
        writes = (
            Put(keys.DESIRED_SERVICES, value, index=index),
            Put(keys.previous_version_key(name), without_rollback_marker(current if works else previous)),
        )
        return ServiceRollback(
            service=name,
            changed_keys=changed_version_keys(current, previous),
            writes=writes,
            undoes_rollback=current.rolled_back_from is not None,
            spec=services[name],
            is_running=health.is_reverted and services[name].revision == previous.revision,
        )


def check_rollback_files(spec: ServiceSpec, cluster: Cluster, facts: Mapping[str, Facts]) -> None:
    """Raise RefusedError if a reachable worker that may run the version lacks its secrets or files."""
    workers = [name for name in facts if can_run_on(spec, cluster.host(name), {})]
    if lacking := [name for name in workers if not all(is_installed(f, facts[name]) for f in files_of_spec(spec))]:
        raise RefusedError(
            Refusal.ROLLBACK_UNSUPPORTED,
            f"{spec.name} cannot be rolled back automatically: its secrets or files are missing on {', '.join(lacking)}",
            _MANUAL_ROLLBACK_HINT,
        )


def can_roll_back(servers: Iterable[Remote], name: str) -> bool:
    """Return whether a rollback would restore an older version. False if that cannot be determined."""
    try:
        return not query_first_server(servers, lambda consul: plan_service_rollback(consul, name)).undoes_rollback
    except NexusError:
        return False


def apply_service_rollback(consul: Consul, rollback: ServiceRollback) -> None:
    """Apply a rollback atomically. Raises RefusedError if the services were deployed since it was planned."""
    try:
        KvStore(consul).transact(rollback.writes)
    except KvConflictError as error:
        hint = "run the same command again"
        raise RefusedError(
            Refusal.CONCURRENT_CHANGE, "the services changed in the meantime; nothing was rolled back", hint
        ) from error


def _read_key(consul: Consul, key: str, message_type: type[Message]) -> tuple[Message | None, int]:
    """Return the message and its ModifyIndex, or (None, 0) if the key does not exist.

    Raises ProtocolError if any part is unreadable, because writing the rest back would remove that part.
    """
    entry = KvStore(consul).get(key)
    message = entry.decode(message_type)
    if isinstance(message, TracksRejected):
        message.require_complete()
    return message, entry.index
