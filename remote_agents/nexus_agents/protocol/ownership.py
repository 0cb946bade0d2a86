"""Define which copy of a cluster may write to its backup repositories, its DNS records and its heartbeat monitor.

A recovered cluster has the same secrets as the original, which may still be running. They differ only in this record.
"""

from __future__ import annotations

from dataclasses import dataclass

from .codec import StrEnum

_EPOCHS_PER_GENERATION = 10**6  # the product stays below 2**53, so that a hook can compare it as a float


class OwnershipState(StrEnum):
    """Only the OWNER writes. `nexus takeover` leads to it from both other states."""

    OWNER = "owner"
    RECOVERED = "recovered"  # Consul started empty, with the secrets of a cluster that has run before
    SUPERSEDED = "superseded"  # a repository records a later takeover


@dataclass(frozen=True, slots=True, kw_only=True)
class Ownership:
    """The value of `keys.OWNERSHIP`. The first deploy writes it before it creates the agents' tokens."""

    cluster: str = ""  # the same in all copies of a cluster, and in their snapshots
    state: OwnershipState
    generation: int = 0  # the time of the takeover in Unix seconds, or 0 without one

    @property
    def is_owner(self) -> bool:
        return self.state is OwnershipState.OWNER

    def fencing_epoch(self, epoch: int) -> int:
        """Return a primary's epoch for use outside the cluster. It exceeds those of all earlier owners."""
        return self.generation * _EPOCHS_PER_GENERATION + epoch

    def describe(self) -> str:
        """Explain why a cluster that is not the owner does not write."""
        if self.state is OwnershipState.SUPERSEDED:
            return "a recovered copy of this cluster has taken over"
        return "this recovered cluster has not taken over"


ORIGINAL = Ownership(state=OwnershipState.OWNER)  # applies without a record, so that losing it does not end the backups
