"""Define the primary's response to stops.

A stop is an `OperatorRequest` below `keys.STOPS`; a damaged value counts too. It is not part of the spec, so no deploy,
rollback or revert can end it. A stopped service has no instances and starts no release command. A stopped job is suspended.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True, kw_only=True)
class Deferral:
    """A new version that cannot start until the service `stopped` resumes."""

    stopped: str
    revision: str  # of the version that runs meanwhile; empty for a new service


@dataclass(frozen=True, slots=True, kw_only=True)
class StopStatus:
    """The stops that the primary applies, and their effect on other services. It writes this to `keys.STOP_STATUS`."""

    stopped: tuple[str, ...] = ()
    deferred: Mapping[str, Deferral] = field(default_factory=dict)

    @property
    def unstarted(self) -> set[str]:
        """The deferred services that have no earlier version, so that no instance is expected."""
        return {name for name, deferral in self.deferred.items() if not deferral.revision}
