"""Keep databases restorable to the time before a release command, and print that time after a failed deploy.

A revert does not undo a migration, so the operator may need a point-in-time restore.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import override

from nexus_agents.protocol import keys
from nexus_agents.protocol.timing import format_duration

from ...common.concurrency import collect_within
from ...common.errors import NexusError
from ...common.formatting import Reporter, format_exact_time
from ...config.model.application import ApplicationState
from ...session.console.output import print_message
from ...session.context import Session
from ...storage.backups.model import Archives, Unreadable
from ...storage.backups.recovery_points import last_restore_between, nearest_times
from ...storage.backups.repositories import load_keyring, read_archives, upload_wal
from ...storage.volumes.releases import dependent_services
from ..plan.model import ApplicationPlan, Work
from .release_commands import RepeatReleaseCommands, RetryFailures, releasing_services
from .step import Run, Step

UPLOAD_TIMEOUT = 30.0  # seconds; a destination that is down must not block a deploy
_GUIDE = "docs/guides/recovery.md#restore-postgresql-to-any-second"


class UploadWal(Step):
    """Bring the continuous backups up to date before a release command starts, even if it is only retried."""

    @override
    def work(self, plan: ApplicationPlan) -> Work:
        is_continuous = any(policy.continuous for policy in plan.before.policies.values())
        return Work.OTHER.only_if(is_continuous and releasing_services(plan))

    @override
    def apply(self, run: Run) -> None:
        notice = partial(run.progress.notice, "services")
        upload_before_release(run.reachable, run.plan.before, releasing_services(run.plan), notice)


class PrintRestoreTime(Step):
    """Print the time to which the databases can be restored."""

    @override
    def apply(self, run: Run) -> None:
        print_time_before_release(run.session, run.plan)


def upload_before_release(
    session: Session, application: ApplicationState, services: Collection[str], report: Reporter
) -> None:
    """Upload the WAL of the application's databases before the release commands of `services` start.

    A migration can write more WAL than the database server retains, which would discard older WAL that is not yet uploaded.
    Does nothing if `services` is empty. A failed upload is reported, and does not raise an error.

    Raises:
        HostError: No Consul server responds.
    """
    policies = {volume: policy for volume, policy in application.policies.items() if policy.continuous}
    if not (services and policies):
        return
    values = session.store.get_prefixes((keys.OWNERSHIP, keys.VOLUMES))
    if not values.ownership().is_owner:
        return

    def upload(volume: str) -> None:
        placement = values.get(keys.VOLUMES.of(volume))
        if placement and placement.host in session.remotes:
            upload_wal(session[placement.host], volume, policies[volume].destinations, report, UPLOAD_TIMEOUT)

    collect_within(policies, upload, UPLOAD_TIMEOUT + 1)


def print_time_before_release(session: Session, plan: ApplicationPlan) -> None:
    """After a failed deploy, print the last time before its release commands to which each database can be restored."""
    volumes = [volume for volume, policy in plan.after.policies.items() if policy.continuous]
    if not (volumes and (releasing := releasing_services(plan))):
        return
    # A command can also reach a database without declaring it, for example through a secret.
    volumes = [v for v in volumes if dependent_services(v, plan.after.specs.values()) & releasing] or volumes
    with suppress(NexusError):  # the deploy's own error matters more
        store = session.store
        records = ((store.read(keys.RELEASES.of(n)), plan.after.specs[n]) for n in releasing)
        if not (times := [r.at for r, spec in records if r and r.at and r.revision == spec.revision]):
            return
        print_message(f"note: the release command may have changed {', '.join(volumes)}, and nothing has undone that")
        if plan.step(RetryFailures).release_commands or (plan.retries and not plan.step(RepeatReleaseCommands).services):
            print_message("note: this was a retry; the first attempt has printed an earlier time")
        before = int(min(times)) - 1  # a margin, because the database's host has a different clock
        if session.cluster.deploy_key:  # it cannot read the repositories
            print_message(f"hint: an operator can restore it with --at '{format_exact_time(before)}'; see {_GUIDE}")
            return
        for volume in volumes:
            archives, unreadable = _read_archives(session, plan, volume)
            if nearest_times(archives, before)[0] != before and not unreadable:  # the command started after the last upload
                upload_before_release(session, plan.after, releasing, print_message)
                archives, unreadable = _read_archives(session, plan, volume)
            for line in describe_time_before(volume, archives, unreadable, before):
                print_message(line)


def _read_archives(session: Session, plan: ApplicationPlan, volume: str) -> tuple[Archives, list[Unreadable]]:
    keyring, used = load_keyring(session.cluster), plan.after.policies[volume].destinations
    manager = min(session.managers, key=lambda remote: remote.host.name not in plan.facts or remote.is_disconnected)
    destinations = {name: destination for name, destination in keyring.destinations.items() if name in used}
    return read_archives(manager, replace(keyring, destinations=destinations), volume)


def describe_time_before(volume: str, archives: Archives, unreadable: Sequence[Unreadable], at: float) -> list[str]:
    """Return lines that report the last restorable time up to the Unix time `at`, or that there is no such time."""
    nearest, _ = nearest_times(archives, at)
    lines = [] if nearest == at else [f"warning: {each.text}" for each in unreadable]
    if nearest is None or last_restore_between(archives, nearest, at):
        problem = f"found no time before it to which {volume} can be restored; it started after {format_exact_time(at)}"
        return [*lines, f"warning: {problem}", f"hint: inv volume.backups {volume} lists the dumps"]
    if nearest != at:
        missing = format_duration(math.ceil(at - nearest))
        lines.append(f"warning: the continuous backup of {volume} lacks about {missing} of the time before it")
    return [*lines, f"hint: {volume} can be restored to before it with --at '{format_exact_time(nearest)}'; see {_GUIDE}"]
