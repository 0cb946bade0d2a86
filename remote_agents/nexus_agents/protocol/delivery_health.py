"""Compare what hosts need with what they report. Placement, `status` and the alerts share the result."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from .delivery import Artifact, ArtifactKind, Cause, DeliveryReport, HostNeeds, Missing

CONFIRMATION_TIMEOUT = 20.0  # seconds that a host has to report on a new artifact, which a deploy has usually delivered
_MAX_NAMED = 3  # artifacts per message
_CAUSE_TEXTS = {
    Cause.FETCHING: "still fetching",
    Cause.UNCONFIRMED: "no report from nexus-delivery",
    Cause.NO_MANAGER: "the managers did not provide a copy",
    Cause.NO_ORIGIN: "no reachable host has a copy",
    Cause.CORRUPT: "the available copy is corrupt",
    Cause.DISK_FULL: "the disk is full",
    Cause.NO_DOCKER: "Docker is not installed",
    Cause.PULL_FAILED: "the pull failed",
    Cause.FAILED: "the installation failed",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Gap:
    """An artifact that a host needs and lacks.

    Attributes:
        is_tolerated: Only an earlier version uses it, and it cannot be fetched. No repair of the host would help.
    """

    host: str
    artifact: Artifact
    is_current: bool
    is_tolerated: bool
    cause: Cause
    detail: str


def find_gaps(
    records: Mapping[str, HostNeeds], reports: Mapping[str, DeliveryReport], epoch: int, unix_now: float
) -> list[Gap]:
    """Return what the hosts lack, given their records and reports by name.

    A host that has not reported yet has no gaps, and neither has one whose record is from an earlier `epoch`.
    """
    present = {host: frozenset(report.present) for host, report in reports.items()}
    gaps = []
    for host, record in sorted(records.items()):
        if host not in reports or record.epoch != epoch:
            continue
        for entry in record.artifacts:
            key = entry.artifact.id
            missing = reports[host].missing.get(key, Missing(cause=Cause.UNCONFIRMED))
            is_new = missing.cause is Cause.UNCONFIRMED and unix_now - entry.since < CONFIRMATION_TIMEOUT
            if key in present[host] or is_new:
                continue
            has_holder = any(key in present.get(peer, ()) for peer in entry.peers)
            is_lost = missing.cause is Cause.NO_MANAGER if entry.artifact.kind is ArtifactKind.FILE else not has_holder
            gap = Gap(
                host=host,
                artifact=entry.artifact,
                is_current=entry.is_current,
                is_tolerated=not entry.is_current and (is_lost or missing.cause is Cause.NO_DOCKER),
                cause=missing.cause,
                detail=missing.detail,
            )
            gaps.append(gap)
    return gaps


def group_gaps(gaps: Iterable[Gap]) -> list[list[Gap]]:
    """Return the gaps that one message describes: those with the same host, cause and `is_current`."""
    groups: dict[tuple[str, bool, Cause], list[Gap]] = {}
    for gap in gaps:
        groups.setdefault((gap.host, gap.is_current, gap.cause), []).append(gap)
    return list(groups.values())


def describe_gaps(group: Sequence[Gap]) -> str:
    """Describe one result of `group_gaps`: `lacks secrets of web: the disk is full`. It can include the host's own text."""
    first, titles = group[0], list(dict.fromkeys(_title(gap.artifact) for gap in group))
    more = f" and {len(titles) - _MAX_NAMED} more" if len(titles) > _MAX_NAMED else ""
    purpose = "" if first.is_current else " for a rollback"
    detail = f" ({first.detail})" if first.detail else ""
    return f"lacks {', '.join(titles[:_MAX_NAMED])}{more}{purpose}: {_CAUSE_TEXTS[first.cause]}{detail}"


def _title(artifact: Artifact) -> str:
    noun = "static files" if artifact.kind is ArtifactKind.STATIC else artifact.kind.value
    return artifact.label or f"{noun} of {artifact.service}"
