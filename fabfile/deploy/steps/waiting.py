"""The steps that follow a rollout until the services are ready."""

from __future__ import annotations

import math
import time
from contextlib import suppress
from typing import override

from ...common.errors import HostError
from ...health.services import ServicesHealth
from ...health.url_checks import UrlTarget, find_working_urls
from ...session.console.output import print_warnings
from ...session.workspace.state import StateDirectory
from ..forced_stops import forced_stop_warnings
from ..outcome import Readings, urls_to_check
from ..plan.model import ApplicationPlan, Work
from ..wait import wait_for_services
from .delivery import prune
from .step import Run, Step


class AwaitServices(Step):
    """Wait for the application's services, including those that it removes. Raises Exit if one is not ready.

    To save time, pruning and the URL checks run near the end of the period in which a new version is watched for failures.
    """

    @override
    def work(self, plan: ApplicationPlan) -> Work:
        return Work.WAIT.only_if(plan.updated_services)

    @override
    def apply(self, run: Run) -> None:
        cluster, plan, awaited = run.session.cluster, run.plan, run.awaited
        if not (awaited or plan.affects_services):
            return
        working_urls: list[UrlTarget] = []
        watch_end = math.inf

        def during_watch(health: ServicesHealth, deadline: float) -> None:
            nonlocal watch_end
            watch_end = deadline
            if run.prunes_early and not run.has_pruned:
                with suppress(HostError):  # pruning is retried after the wait, which outlasts a leader election
                    prune(run)
            if (seconds := deadline - time.monotonic()) > 0:
                working_urls.extend(find_working_urls(urls_to_check(cluster, plan, awaited, health), seconds))

        removed = plan.before.service_names - plan.after.service_names
        health = wait_for_services(
            run.session,
            plan.services,
            names={*(plan.with_members(awaited) or plan.after.specs), *removed},
            new=plan.new_services,
            updated=plan.updated_services,
            allow_postponed=not awaited,
            during_watch=during_watch,
        )
        StateDirectory(cluster.state).save_verified_at(time.time())  # earlier log lines are attributed to the deploy
        run.readings = Readings(health=health, read_at=min(time.monotonic(), watch_end), working_urls=tuple(working_urls))


class ReportForcedStops(Step):
    """Warn about the instances that delayed the rollout until they were killed."""

    @override
    def apply(self, run: Run) -> None:
        seconds = time.monotonic() - run.published_at
        print_warnings(forced_stop_warnings(run.workers, run.plan.before.specs, run.plan.after.specs, seconds))
