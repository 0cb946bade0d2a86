"""Plan, run and evaluate `chaos.restore-volume`.

It injects no fault, so it needs neither the runner nor the cluster lock. The worker runs the same code as for a scheduled
drill, and the result is stored in the same place.
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from nexus_agents.protocol import backups, calls, keys
from nexus_agents.protocol.backups import DrillResult, FailureReason
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.restores import DrillRequest
from nexus_agents.protocol.spec import CheckKind, ServiceSpec
from nexus_agents.protocol.timing import format_duration

from ..common.errors import HostError, RefusedError
from ..common.formatting import format_seconds, sanitize_line
from ..common.refusals import Refusal
from ..health.queries import fetch_services_health
from ..storage.backups.host_runs import describe_failure, run_on_host
from ..storage.backups.isolated_copy import plan_copy, require_scheduled
from ..storage.backups.model import RecoveryPoint, Source, source_from_message
from ..storage.backups.recovery_points import newest_points
from ..storage.backups.repositories import fetch_policy, list_backups, load_keyring, stored_backup
from ..storage.backups.selection import select_source
from ..storage.backups.target import Newest
from ..storage.volumes.checks import require_host, require_placement
from ..storage.volumes.context import VolumeContext
from .limits import Verdict
from .verdict.record import DrillRecord, TimelineEvent

NAME = "restore-volume"
# These are not caused by the backup.
_INCONCLUSIVE = (FailureReason.NO_SPACE, FailureReason.NO_MEMORY, FailureReason.INTERRUPTED, FailureReason.CANCELLED)


@dataclass(frozen=True, slots=True)
class RestoreDrill:
    """A planned drill, whose copy runs on `host`."""

    volume: str
    host: str
    request: DrillRequest

    @property
    def backup(self) -> Source:
        return source_from_message(self.request.source.credentials.destination, self.request.source.snapshot)

    def limits(self) -> Iterator[str]:
        """Yield the ways in which the drill differs from a real restore."""
        spec = self.request.spec
        if self.request.own_host:
            yield f"{self.host} holds the volume, so this does not show that another host can restore it"
        if not spec.is_job and spec.check.kind in (CheckKind.TCP, CheckKind.TTL):
            yield f"the check does not read the data; give {spec.name} an `exec` or HTTP check that does"
        if others := {v.source for v in spec.volumes if v.is_named or not v.read_only} - {self.volume}:
            yield f"the copy does not have the data of {', '.join(sorted(others))}"
        if spec.depends_on:
            yield f"the copy cannot reach {', '.join(spec.depends_on)}, and fails if its check needs that"

    def rows(self) -> Iterator[tuple[str, str]]:
        """Yield the (label, text) rows that describe the plan."""
        yield "drill", f"{NAME} {self.volume}"
        yield "restores", self.backup.describe(time.time())
        yield "target", f"a copy of {self.request.spec.name} on {self.host}, without a network"
        yield "check", sanitize_line(_describe_check(self.request.spec))
        yield from (("note", sanitize_line(limit)) for limit in self.limits())

    def json(self) -> dict[str, Any]:
        """Return the plan for `--json`. Scripts rely on these keys."""
        return {
            "drill": NAME,
            "volume": self.volume,
            "service": self.request.spec.name,
            "host": self.host,
            "own_host": self.request.own_host,
            "backup": self.backup.json(),
            "notes": list(self.limits()),
        }


def _describe_check(spec: ServiceSpec) -> str:
    if spec.engine:
        return "the owner can log in, and every table can be read"
    if spec.is_job:
        return "the files are intact and not empty; the job does not run"
    return {
        CheckKind.EXEC: shlex.join(spec.check.command),
        CheckKind.HTTP: f"GET {spec.check.path}",
        CheckKind.TCP: f"port {spec.port} accepts connections",
        CheckKind.TTL: "the process keeps running",
    }[spec.check.kind]


def prepare(context: VolumeContext, volume: str, *, host: str = "", destination: str = "") -> list[RestoreDrill]:
    """Plan the drill of the newest backup, after that of the newest recovery point if there is one.

    Changes no volume. Raises RefusedError or InputError.
    """
    if host:
        require_host(context.session.cluster, host)
    keyring = load_keyring(context.session.cluster)
    require_placement(context.survey, volume)
    health = fetch_services_health(context.session)
    if health.drill_hold:
        raise RefusedError(Refusal.DRILLS_ON_HOLD, health.drill_hold, "inv chaos.unhold")
    policy, _ = require_scheduled(volume, fetch_policy(context.session.store, volume), health.workload)
    listing = list_backups(context, keyring, volume, destination, archives=bool(policy.continuous), upload=True)
    backup = select_source(volume, replace(listing, archives={}), Newest()).source
    selected = [*newest_points(listing.archives, listing.now)[-1:], backup]
    for each in listing.unreadable:
        context.session.report(f"warning: cannot read {each.label}, which may have a newer backup: {each.error}")
    sources = (stored_backup(keyring, volume, backup) for backup in selected)
    return [RestoreDrill(volume, *plan_copy(context, health.workload, volume, source, host)) for source in sources]


def run(context: VolumeContext, plan: RestoreDrill) -> DrillResult:
    """Run the drill, and store a PASS or a FAIL in Consul. Raises HostError if that cannot be stored."""
    result = DrillResult(
        host=plan.host,
        at=time.time(),
        destination=plan.backup.destination,
        snapshot=plan.backup.snapshot,
        own_host=plan.request.own_host,
    )
    try:
        reported = run_on_host(
            context.session[plan.host], calls.DRILL_RESTORE, plan.volume, plan.request, context.session.report
        )
    except HostError as error:
        return replace(result, failure=backups.Failure(reason=FailureReason.INTERRUPTED, detail=error.reason))
    # The worker decides nothing else.
    result = replace(result, duration=reported.duration, failure=reported.failure, contents=reported.contents)
    if verdict_of(result) != "UNKNOWN":
        key = keys.DRILL_RECORDS.of(backups.repository_of(plan.volume, plan.backup.snapshot))
        stored = context.session.store.read(key) or backups.DrillRecord()
        context.session.store.put(key, stored.with_result(result))
    return result


def verdict_of(result: DrillResult) -> Verdict:
    """Return PASS, FAIL, or UNKNOWN if the drill shows nothing about the backup."""
    if result.failure is None:
        return "PASS"
    return "UNKNOWN" if result.failure.reason in _INCONCLUSIVE else "FAIL"


def is_only_a_risk(results: Sequence[DrillResult]) -> bool:
    """Return whether the recovery point has passed, and the dump does not load, as with some valid schemas."""
    reasons = [result.failure.reason if result.failure else None for result in results]
    return reasons == [None, FailureReason.LOAD_FAILED]


def to_record(plan: RestoreDrill, result: DrillResult, cluster: str) -> DrillRecord:
    """Return the result in the form of the other drills, for the exit code and JUnit."""
    if result.failure:
        message = f"{plan.volume} on {plan.host}: {describe_failure(result.failure)}"
    else:
        age = format_duration(_data_age(plan, result))
        how = "restored from its continuous backup" if isinstance(plan.backup, RecoveryPoint) else "restored"
        message = f"{plan.volume} was {how} on {plan.host} in {format_seconds(result.duration)}; the data was {age} old"
        message += f" ({result.contents.describe()})" if result.contents else ""
    return DrillRecord(
        drill=NAME,
        verdict=verdict_of(result),
        started_at=result.at,
        target=plan.volume,
        hosts=(plan.host,),
        cluster=cluster,
        message=message,
        recovered_s=None if result.failure else result.duration,
        timeline=(TimelineEvent(result.duration, "note", message),),
    )


def result_json(plan: RestoreDrill, result: DrillResult, record: DrillRecord) -> dict[str, Any]:
    """Return the plan and the result for `--json`. Scripts rely on these keys."""
    return {
        **plan.json(),
        "verdict": record.verdict,
        "message": record.message,
        "reason": result.failure.reason.value if result.failure else None,
        "started_at": result.at,
        "duration_s": result.duration,
        "restored": to_data(result.contents),
        "data_age_s": _data_age(plan, result),
    }


def combined_json(records: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return one record for the drills of `prepare`. After that of a recovery point, the other one is under `dump`."""
    return records[0] | ({"dump": records[1]} if records[1:] else {})


def _data_age(plan: RestoreDrill, result: DrillResult) -> float:
    return round(max(0.0, result.at - plan.backup.snapshot.at), 1)
