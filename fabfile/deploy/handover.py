"""Finish a deploy that moves routes between services. `config/model/handover.py` plans it."""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from dataclasses import replace

from invoke.exceptions import Exit

from ..common.polling import Attempts
from ..config.model.handover import Handover
from ..health.queries import fetch_services_health
from ..session.console.output import print_message
from ..session.consul_client.application_lock import ApplicationLock
from ..session.ssh.fleet import Fleet
from ..session.ssh.remote import Remote
from .plan.model import ApplicationPlan
from .previous_versions import save_previous_versions
from .publish import ApplicationChange, publish_application
from .wait import wait_for_services

# Seconds for the load balancers to reload Caddy. They do not confirm routes, and a reload can outlast a minimal drain.
_SWITCH_TIME = 3.0
_PLACEMENT_TIMEOUT = 20.0  # seconds; the primary responds within 1 s, and a failover takes up to 15 s


def finish_handover(fleet: Fleet, servers: Sequence[Remote], plan: ApplicationPlan, lock: ApplicationLock) -> None:
    """Wait for the new services, switch the routes to them, and then remove or update the old ones.

    The handover's interim state must be published. Without one, nothing remains to be done.

    Raises:
        Exit: A new service did not become ready. The old ones keep their routes.
        NexusError: As for `publish_application`.
    """
    handover = plan.handover
    if handover.interim is None:
        return
    _wait_until_placed(servers, [name for name in handover.receivers if plan.after.specs[name].replicas.all])
    # The receivers may call the other new services.
    names = handover.receivers | {service.name for service in plan.new_services}
    try:
        wait_for_services(fleet, plan.services, names, plan.new_services, plan.updated_services)
        _require_running(servers, handover)
    except Exit:
        for move in handover.gradual_moves:
            print_message(f"{move.url} still leads to {move.previous.service}; the next deploy resumes the switch")
        raise
    print_message(f"switching {', '.join(move.url for move in handover.gradual_moves)}")
    switched = replace(handover.interim, routes=plan.after.routes)
    change = ApplicationChange(before=handover.interim, after=switched, services=plan.services)
    publish_application(fleet, servers, change, lock)
    time.sleep(_SWITCH_TIME)
    save_previous_versions(servers, plan.after.specs)
    publish_application(fleet, servers, replace(change, before=switched, after=plan.after), lock)


def _require_running(servers: Sequence[Remote], handover: Handover) -> None:
    """Raise Exit if a route that works would switch to a service that a stop keeps from serving it."""
    services = fetch_services_health(servers).services
    stopped = {service.name for service in services if service.is_stopped}
    needed = {name for move in handover.gradual_moves if move.previous.service not in stopped for name in move.receivers}
    for service in services:
        if service.name in needed and (cause := service.name if service.is_stopped else service.deferred_by):
            print_message(f"error: {service.name} cannot take over a route while {cause} is stopped")
            raise Exit(code=1)


def _wait_until_placed(servers: Sequence[Remote], names: Collection[str]) -> None:
    """A service with `replicas: all` counts as ready while it has no instance, so wait for its first one."""
    for _ in Attempts(_PLACEMENT_TIMEOUT, 0.2) if names else ():
        if all(s.instances or s.desired == 0 for s in fetch_services_health(servers).services if s.name in names):
            return
