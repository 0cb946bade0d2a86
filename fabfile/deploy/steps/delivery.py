"""The steps that bring an application's artifacts and files to the hosts, and remove those that are no longer needed."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import override

from nexus_agents.protocol.application_record import ApplicationRecord

from ...config.model.application import desired_application
from ...config.model.cluster import Cluster
from ...session.facts.service_files import app_of_path
from ..delivery.application_build import ApplicationBuild, resolve_remaining_tags
from ..delivery.file_plan import list_needed_files
from ..delivery.images import extract_assets
from ..delivery.prune import has_leftovers, prune_unused
from ..delivery.service_files import prune_service_files, store_service_files
from ..delivery.transfer import wait_for_second_copies
from ..plan.model import ApplicationPlan, Work
from ..plan.observe import read_under_lock
from ..supply import supply_hosts
from .publication import Publish
from .step import Run, Step


class Deliver(Step):
    """Bring the plan's `supply` and the images' assets to the hosts, and add the digests that only they can provide."""

    @override
    def work(self, plan: ApplicationPlan) -> Work:
        retries_pulls = any(plan.after.name in fact.failing_pulls for fact in plan.facts.values())
        return Work.CHANGE.only_if(plan.supply.has_work) | Work.WAIT.only_if(retries_pulls)

    @override
    def apply(self, run: Run) -> None:
        session, plan, progress = run.session, run.plan, run.progress
        installed = plan.supply.docker_installs
        digests = supply_hosts(run.reachable, plan.supply, plan.secrets, progress, run.deploy.first_packages)
        built = plan.build.with_build_digests(digests)
        build = resolve_remaining_tags(session, built, plan.facts, installed, partial(progress.notice, "services"))
        with_docker = (name for name, fact in plan.facts.items() if fact.docker == "ready" or name in installed)
        extract_assets(session, build.services, [session.cluster.host(name) for name in with_docker], run.observed, progress)
        run.plan = _with_completed_build(session.cluster, plan, build)


def _with_completed_build(cluster: Cluster, plan: ApplicationPlan, build: ApplicationBuild) -> ApplicationPlan:
    """Return the plan with the digests that its build has gained during the delivery."""
    if build.services == plan.services:
        return plan
    record = plan.after.record or ApplicationRecord()
    after = desired_application(cluster, build.services, record).with_windows_of(plan.before)
    if not plan.changes:  # if every copy of a published build was lost, the new one has another digest
        changed = (f"~ {name} (new image digest)" for name, spec in after.specs.items() if spec != plan.after.specs[name])
        plan = plan.with_steps(replace(plan.step(Publish), changes=tuple(changed)))
    return replace(plan, build=build, after=after)


class StoreFiles(Step):
    """Store the services' secrets and files in Consul."""

    @override
    def apply(self, run: Run) -> None:
        store_service_files(run.reachable.store, run.plan.supply.files, run.plan.secrets)


class Prune(Step):
    """Remove the artifacts and files that no version needs, unless that was done during the wait."""

    @override
    def apply(self, run: Run) -> None:
        if not run.has_pruned:
            prune(run)


class PruneAfterFailure(Step):
    """Remove what a failed version has left behind."""

    @override
    def apply(self, run: Run) -> None:
        prune(run)


def needs_pruning(run: Run) -> bool:
    """Return whether an earlier deploy has left artifacts or files that no version needs."""
    plan = run.plan
    return plan.supply.files.has_unneeded or has_leftovers(plan.facts, plan.after.name, run.deploy.observed.published)


def prune(run: Run) -> None:
    """Remove the application's artifacts and files that no version needs. Requires the lock."""
    session, plan, app = run.reachable, run.plan, run.plan.after.name
    # The lock's next holder may have uploaded files that it has not published yet.
    published = read_under_lock(session.store, run.lock).published
    if published.needed is not None:
        prune_unused(session, plan.facts, app, published.needed, plan.supply.artifacts, run.progress)
    # Consul may store files that no host has. Those that a deploy key's versions no longer need wait for an operator.
    stored = () if session.cluster.deploy_key else list_needed_files(session.cluster, run.observed, plan.secrets)[1]
    if plan.supply.files.has_files or any(app_of_path(file.path) == app for file in stored):
        prune_service_files(session, plan.supply.files, published, plan.secrets, run.progress)
    run.has_pruned = True


class AwaitSecondCopies(Step):
    """Wait for unreachable hosts to fetch the artifacts that only one reachable host has."""

    @override
    def apply(self, run: Run) -> None:
        wait_for_second_copies(run.reachable, run.plan.supply.artifacts.second_copies)
