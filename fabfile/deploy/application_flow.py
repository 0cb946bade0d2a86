"""The application flow: make one application match its services.yml, by applying the steps in `steps/order.py`.

It never changes agents, Consul, a host's own firewall rules or another application. On a worker, it installs only Docker.
`prepare_application.py` plans it.
"""

from __future__ import annotations

import time
from collections.abc import Collection

from invoke.exceptions import Exit

from nexus_agents.protocol.network import DesiredHosts

from ..session.context import Session
from .outcome import Readings
from .plan.model import ApplicationPlan, DeployPlan
from .progress_views import ConsoleProgress
from .steps import order
from .steps.delivery import needs_pruning
from .steps.step import Run


def apply_application(
    session: Session,
    deploy: DeployPlan,
    plan: ApplicationPlan,
    command: str,
    progress: ConsoleProgress,
    *,
    hosts: DesiredHosts | None = None,
    awaited: Collection[str] = (),
) -> Readings:
    """Apply a confirmed plan, the `application` of `deploy`, under the application's lock. Safe to re-run if interrupted.

    `hosts` and `awaited` are described in `Run`.

    Returns:
        The observations made while waiting for the services, for `check_application_works`.

    Raises:
        OutdatedPlanError: Another command has changed the application since the plan. Nothing was published.
        Exit: A service did not become ready.
        NexusError: Another step failed.
    """
    run = Run(session=session, deploy=deploy, plan=plan, progress=progress, hosts=hosts, awaited=awaited)
    _apply(run, order.BEFORE_LOCK)
    if run.plan.has_work or needs_pruning(run):
        with run.reachable.application_lock(plan.after.name, command) as run.lock:
            run.prunes_early = True
            _publish(run)
            try:
                _apply(run, order.ROLLOUT)
            except Exit:
                _apply(run, order.AFTER_FAILURE)
                raise
            _apply(run, order.AFTER_SUCCESS)
    else:
        _apply(run, order.WITHOUT_WORK)
    _apply(run, order.AFTER_LOCK)
    return run.readings


def publish_stopped(
    session: Session, deploy: DeployPlan, plan: ApplicationPlan, command: str, progress: ConsoleProgress
) -> ApplicationPlan:
    """Apply the plan of an application whose services are stopped, and return it with its final digests."""
    run = Run(session=session, deploy=deploy, plan=plan, progress=progress, is_recovery=True)
    with run.reachable.application_lock(plan.after.name, command) as run.lock:
        _publish(run)
    return run.plan


def _publish(run: Run) -> None:
    _apply(run, order.PREPARATION)
    with run.progress.running():
        _apply(run, order.PUBLICATION)
    run.published_at = time.monotonic()


def _apply(run: Run, stage: order.Stage) -> None:
    for kind in (kind for kind in stage if kind in order.KEY_STEPS or not run.session.cluster.deploy_key):
        if run.plan.publishes or not kind.needs_publication:  # read each time, because a step can change the plan
            run.plan.step(kind).apply(run)
