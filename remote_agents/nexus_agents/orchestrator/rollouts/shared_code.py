"""Find the services that must follow a revert because they run the same code, or are members of one group.

Each cycle derives them from the stored records, so a new primary completes what its predecessor began.
"""

from __future__ import annotations

from collections.abc import Mapping

from ...protocol.rollouts import Rollout, RolloutState, code_of
from ...protocol.spec import ServiceSpec
from ..assignments import Specs


def changes_code(previous: ServiceSpec, spec: ServiceSpec) -> bool:
    """Return whether an update deploys new code. A rollback is the operator's choice for one service."""
    return code_of(spec) not in (None, code_of(previous)) and not spec.rolled_back_from


def are_peers(one: ServiceSpec, other: ServiceSpec) -> bool:
    """Return whether both are members of one group, which share their settings as well as their code."""
    return one.is_member and one.member_of == other.member_of


def reverts_to_follow(published: Specs, records: Mapping[str, Rollout]) -> dict[str, Rollout]:
    """Map each service that has not failed to the record of one that was reverted from the same code or in its group."""
    failed = {n: r for n, r in records.items() if r.has_failed and n in published and r.revision == published[n].revision}
    causes = {name: r for name, r in failed.items() if r.state is RolloutState.REVERTED and not r.reverted_with}
    return {
        name: record
        for cause, record in causes.items()
        for name, spec in published.items()
        if name not in failed
        if are_peers(published[cause], spec) or (record.linked and code_of(published[cause]) == code_of(spec))
    }


def retries_to_follow(published: Specs, records: Mapping[str, Rollout]) -> list[str]:
    """Return the services that were reverted with one that is trying their code again."""
    current = {n: r for n, r in records.items() if n in published and r.revision == published[n].revision}
    trying = {(name, code_of(published[name])) for name, record in current.items() if not record.has_failed}
    return [name for name, record in current.items() if (record.reverted_with, code_of(published[name])) in trying]
