"""The steps that run a release command or a rollout again."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import override

from ...session.console.output import print_message
from ..plan.model import ApplicationPlan, Lines, Section, Work
from ..previous_versions import retry_rollouts
from ..release_commands import forget_repaired_releases, plan_repeats, retry_failed_releases
from .step import Run, Step


@dataclass(frozen=True)
class RepeatReleaseCommands(Step):
    """Request the release commands that a restore may have undone.

    Attributes:
        services: The names of their services.
    """

    needs_publication = True

    services: tuple[str, ...] = ()

    @override
    def lines(self, plan: ApplicationPlan) -> Lines:
        effect = "its release command runs again, because of a restore or a promotion"
        return {Section.DATA: [f"~ {name} ({effect})" for name in self.services]}

    @override
    def work(self, plan: ApplicationPlan) -> Work:
        return Work.CHANGE.only_if(self.services)

    @override
    def apply(self, run: Run) -> None:
        specs = [run.plan.after.specs[name] for name in self.services]
        run.writes += plan_repeats(run.reachable.store, specs, partial(run.progress.notice, "services"))


class ForgetRepairedCommands(Step):
    """Delete the markers of the undone release commands that have now succeeded."""

    @override
    def apply(self, run: Run) -> None:
        forget_repaired_releases(run.reachable.store, run.plan.step(RepeatReleaseCommands).services)


@dataclass(frozen=True)
class RetryFailures(Step):
    """Try the plan's `retries` and the failed release commands again.

    Attributes:
        release_commands: The names of the services whose release command has failed.
    """

    release_commands: tuple[str, ...] = ()

    @override
    def lines(self, plan: ApplicationPlan) -> Lines:
        return {
            Section.RETRIES: [
                f"> {name} (the deploy retries the {plan.rollouts[name].state} version {revision})"
                for name, revision in plan.retries.items()
            ]
        }

    @override
    def work(self, plan: ApplicationPlan) -> Work:
        return Work.WAIT.only_if(plan.retries or self.release_commands)

    @override
    def apply(self, run: Run) -> None:
        plan = run.plan
        if self.work(plan):
            run.lock.check()
        if plan.retries:
            print_message(f"{', '.join(plan.retries)}: retrying the version that failed")
            retry_rollouts(run.reachable.store, plan.retries)
        unchanged = {name for name in self.release_commands if name not in plan.updated_services or name in plan.rollouts}
        unchanged -= {*plan.step(RepeatReleaseCommands).services}  # already requested
        retry_failed_releases(run.reachable.store, [service for service in plan.services if service.name in unchanged])


def releasing_services(plan: ApplicationPlan) -> frozenset[str]:
    """Return the services whose release command the deploy may start."""
    repeated = (*plan.step(RetryFailures).release_commands, *plan.step(RepeatReleaseCommands).services)
    names = {*plan.updated_services, *repeated, *(service.name for service in plan.new_services)}
    return frozenset(name for name in names if plan.after.specs[name].release)
