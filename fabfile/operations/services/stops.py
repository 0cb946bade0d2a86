"""Stop and resume services and jobs, and wait until that has taken effect. See `protocol.stops`."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from dataclasses import replace

from nexus_agents.protocol import keys
from nexus_agents.protocol.hosts import OperatorRequest

from ...common.errors import HostError, OutdatedPlanError
from ...common.operator_name import operator_name
from ...config.model.application import ApplicationState
from ...health.services import ServiceHealth
from ...health.wait import poll_services
from ...session.console.activity import Activity
from ...session.console.output import print_message
from ...session.consul_client.kv import Delete, KvStore, Put
from ...session.consul_client.published_services import fetch_published_services
from ...session.context import Session
from .jobs import RESPONSE_TIMEOUT


def new_request() -> OperatorRequest:
    """Return a request by this operator, at the current time."""
    return OperatorRequest(since=round(time.time()), requested_by=operator_name())


def stop_services(session: Session, application: ApplicationState, names: Collection[str], command: str) -> None:
    """Stop services in one transaction, and wait until their processes have exited. An existing stop is left as it is.

    Raises:
        HostError: The stop is recorded, but has not taken effect in time.
    """
    with session.application_lock(application.name, command) as lock:
        published = fetch_published_services(session.store)
        if not published.services.keys() >= set(names):
            raise OutdatedPlanError(f"the application {application.name}")
        writes = [Put(keys.STOPS.of(name), new_request()) for name in names if name not in published.stops]
        session.store.transact((lock.fence, *writes))
    specs = [application.specs[name] for name in names]
    seconds = max(spec.drain_timeout + spec.stop_timeout for spec in specs)
    for service in _wait(session, names, RESPONSE_TIMEOUT + seconds, _pending_stop):
        for host in service.unconfirmed_hosts:
            print_message(f"warning: {host} is down; if it is only disconnected, it runs {service.name} until it reconnects")


def stop_for_recovery(store: KvStore, names: Collection[str]) -> None:
    """Stop services before they are published, so that they never start. Raises HostError."""
    for name in names:
        store.put(keys.STOPS.of(name), replace(new_request(), for_recovery=True))


def resume_services(session: Session, application: ApplicationState, names: Collection[str], command: str) -> None:
    """End the stops in one transaction. Raises HostError if the primary does not apply that in time."""
    with session.application_lock(application.name, command) as lock:
        session.store.transact((lock.fence, *(Delete(keys.STOPS.of(name)) for name in names)))
    _wait(session, names, RESPONSE_TIMEOUT, lambda service: "is waiting for the primary" if service.is_stop_applied else "")


def _pending_stop(service: ServiceHealth) -> str:
    if not service.is_stop_applied:
        return "is waiting for the primary"
    return f"is still running on {', '.join(service.active_hosts)}" if service.active_hosts else ""


def _wait(
    session: Session, names: Collection[str], seconds: float, pending: Callable[[ServiceHealth], str]
) -> list[ServiceHealth]:
    """Return the services once `pending` returns no text for any of them."""
    deadline, readings = time.monotonic() + seconds, poll_services(session)
    with Activity("services") as activity:
        while True:
            services = [service for service in next(readings).services if service.name in names]
            text = "; ".join(f"{service.name} {reason}" for service in services if (reason := pending(service)))
            if not text:
                return services
            if time.monotonic() > deadline:
                hint = "the change is recorded; a pause, a release command or a missing primary delays it: inv status"
                raise HostError("cluster", f"{text} after {seconds:.0f} s", hint)
            activity.update({"": text})
