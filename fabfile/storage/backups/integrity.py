"""Request checks and repairs of repositories from the primary, and accept the primary's findings.

The primary does the work, because only the primary can ensure that no prune runs at the same time.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from nexus_agents.protocol import keys
from nexus_agents.protocol.backup_health import RepositoryHealth
from nexus_agents.protocol.backups import (
    CONSUL,
    BackupPolicy,
    DrillRecord,
    Finding,
    FindingKind,
    RepositoryAction,
    RepositoryRequest,
    RepositoryStatus,
    volume_of,
)

from ...common.errors import NexusError, RefusedError
from ...common.refusals import Refusal
from ...health.backups import finding_problems, findings_json
from ...session.console.output import confirm
from ...session.consul_client.ownership import require_owner
from ..volumes.checks import plan_backup
from ..volumes.context import VolumeContext
from .backup import back_up_to_repositories, prepare_backup
from .host_runs import BACKUP_RUNBOOK, HostRunError, describe_failure
from .repositories import select_destinations
from .restore_plan import has_current_data

_POLL_INTERVAL = 1.0  # seconds
_IDLE_TIMEOUT = 300.0  # seconds; while it works on a request, the primary updates the status every 2 minutes
_STEPS = {
    RepositoryAction.CHECK: "reading all stored data",
    RepositoryAction.REPAIR_DATA: "removing the damaged data",
    RepositoryAction.REPAIR_SNAPSHOTS: "marking the backups that still lack data",
    RepositoryAction.ACCEPT: "accepting the findings",
}


class RequestError(NexusError):
    """The primary could not finish a request for one repository."""


@dataclass(frozen=True, slots=True)
class Review:
    """The open findings and the failed drills of a volume, or of CONSUL, in some of its repositories."""

    name: str
    repositories: tuple[RepositoryHealth, ...]
    drills: DrillRecord

    @property
    def failed_drills(self) -> dict[str, str]:
        """The error message of each failed restore drill, by destination."""
        failures = {r.destination: self.drills.failure([r.destination]) for r in self.repositories}
        return {destination: describe_failure(failure) for destination, failure in failures.items() if failure}

    @property
    def lines(self) -> list[str]:
        """A line of text for each open finding and each failed drill."""
        drills = (f"the restore drill from {source} failed: {error}" for source, error in self.failed_drills.items())
        return [*(problem.text for r in self.repositories for problem in finding_problems(r)), *drills]

    def json(self) -> dict[str, Any]:
        """Return the record for `--json`. Scripts rely on these keys."""
        findings = {r.destination: findings_json(r) for r in self.repositories}
        return {"name": volume_of(self.name), "findings": findings, "failed_drills": self.failed_drills}


def fetch_review(context: VolumeContext, name: str, destinations: Sequence[str]) -> Review:
    """Return the open findings and the drill record of the repository `name` in these destinations."""
    volume = volume_of(name)
    repositories = tuple(
        RepositoryHealth(
            volume=volume, destination=to, findings=fetch_status(context, name, to).findings, is_archive=name != volume
        )
        for to in destinations
    )
    return Review(name, repositories, fetch_drills(context, name))


def maintained_repositories(context: VolumeContext, name: str, only: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the repository names and the destinations that the primary maintains for a volume or for CONSUL.

    Args:
        only: The only destination to return. Empty means all destinations of the backup policy.

    Raises:
        RefusedError: There are no scheduled backups, or this cluster does not own the repositories.
        InputError: The destination `only` is unknown.
    """
    require_owner(context.session.store)  # otherwise the primary ignores requests
    policies = context.session.store.read(keys.BACKUP_POLICIES)
    policy = policies.volumes.get(name) if policies and name != CONSUL else policies
    if policy is None:
        raise RefusedError(Refusal.NOT_CONFIGURED, f"{name} has no scheduled backups", "inv volume.list")
    names = policy.repository_names(name) if isinstance(policy, BackupPolicy) else (name,)
    return names, select_destinations(policy.destinations, only, "--from")


def _label(name: str) -> str:
    return name if name == volume_of(name) else f"the continuous backup of {volume_of(name)}"


def fetch_status(context: VolumeContext, name: str, destination: str) -> RepositoryStatus:
    """Return the status that the primary has recorded for a repository, or an empty status."""
    key = keys.REPOSITORY_STATUS.of(name, destination)
    return context.session.store.read(key) or RepositoryStatus()


def fetch_drills(context: VolumeContext, name: str) -> DrillRecord:
    """Return the record of a volume's restore drills, which can be empty."""
    return context.session.store.read(keys.DRILL_RECORDS.of(name)) or DrillRecord()


def request(
    context: VolumeContext, name: str, destination: str, action: RepositoryAction, findings: Sequence[Finding] = ()
) -> RepositoryStatus:
    """Send a request to the primary, wait until it is processed, and return the repository's new status.

    Raises:
        RequestError: The primary reported that the request failed.
        RefusedError: The primary does not respond, or another command has replaced the request.
    """
    key, step = keys.REPOSITORY_REQUESTS.of(name, destination), _STEPS[action]
    sent = RepositoryRequest(id=secrets.token_hex(8), action=action, findings=tuple(findings))
    context.session.report(f"{_label(name)} in {destination}: {step}")
    context.session.store.put(key, sent)
    checked_at, deadline = None, 0.0
    try:
        while (status := fetch_status(context, name, destination)).last_request_id != sent.id:
            if status.checked_at != checked_at:
                checked_at, deadline = status.checked_at, time.monotonic() + _IDLE_TIMEOUT
            if context.session.store.read(key) != sent:
                raise RefusedError(
                    Refusal.CONCURRENT_CHANGE, "another command has replaced the request", "run this one again"
                )
            if time.monotonic() > deadline:
                hint = "inv status; inv host.logs managers --unit nexus-backup-manager"
                raise RefusedError(Refusal.TIMED_OUT, "the primary's backup manager does not respond", hint)
            time.sleep(_POLL_INTERVAL)
    finally:
        if context.session.store.read(key) == sent:
            context.session.store.delete(key)
    if status.request_failure:
        raise RequestError(
            f"{_label(name)} in {destination}: {step} failed: {describe_failure(status.request_failure)}", BACKUP_RUNBOOK
        )
    return status


def check(context: VolumeContext, name: str, destination: str, *, repair: bool, yes: bool) -> None:
    """Read all data of a repository. With `repair`, prompt and repair it if it is damaged. Raises NexusError."""
    status = fetch_status(context, name, destination)
    if not (repair and status.finding(FindingKind.DAMAGED)):
        status = request(context, name, destination, RepositoryAction.CHECK)
    if repair and status.finding(FindingKind.DAMAGED):
        _repair(context, name, destination, yes=yes)


def _repair(context: VolumeContext, name: str, destination: str, *, yes: bool) -> None:
    placement = plan_backup(context.survey, name) if has_current_data(context.survey, name) else None
    then = f", and {name} is backed up again, which can stop its services briefly" if placement else ""
    confirm(f"Repair {_label(name)} in {destination}? The damaged data is permanently removed{then}.", yes)
    request(context, name, destination, RepositoryAction.REPAIR_DATA)
    if placement:  # data that is uploaded again also completes the older backups that refer to it
        backup = prepare_backup(context, name, destination=destination, live=False, files=False)
        if failure := back_up_to_repositories(context, placement, backup)[destination].failure:
            raise HostRunError(placement.host, failure)
    if lost := request(context, name, destination, RepositoryAction.REPAIR_SNAPSHOTS).incomplete:
        context.session.report(f"warning: {_label(name)} in {destination}: backups that remain incomplete: {lost}")
    request(context, name, destination, RepositoryAction.CHECK)


def accept(context: VolumeContext, review: Review, *, yes: bool) -> None:
    """Prompt the operator, then accept the review's findings and failed drills.

    Damage cannot be accepted. A finding or a drill that has changed since the review stays open.
    """
    name = review.name
    repositories = tuple(
        replace(r, findings=tuple(f for f in r.findings if f.kind is not FindingKind.DAMAGED)) for r in review.repositories
    )
    if repositories != review.repositories:
        context.session.report("damage cannot be accepted, because new backups reuse the damaged data; use --repair")
    if not (lines := replace(review, repositories=repositories).lines):
        return
    for line in lines:
        context.session.report(line)
    confirm(f"Accept this for {_label(name)}? Expired backups from before will be permanently deleted.", yes)
    for repository in repositories:
        if repository.findings:
            request(context, name, repository.destination, RepositoryAction.ACCEPT, repository.findings)
    if review.failed_drills and fetch_drills(context, name) == review.drills:
        context.session.store.put(keys.DRILL_RECORDS.of(name), review.drills.without_failures(review.failed_drills))


def report_restore(context: VolumeContext, name: str) -> None:
    """Notify the primary that the volume was restored, for each destination with an open shrink finding.

    The primary closes the finding when a later backup shows that the data is back.
    """
    for destination in context.session.cluster.backups:
        if shrunk := fetch_status(context, name, destination).finding(FindingKind.SHRUNK):
            message = RepositoryRequest(id=secrets.token_hex(8), action=RepositoryAction.RESTORED, findings=(shrunk,))
            context.session.store.put(keys.REPOSITORY_REQUESTS.of(name, destination), message)
