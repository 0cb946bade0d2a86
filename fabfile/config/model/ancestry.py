"""The relation between a checkout and the deployed commit."""

from nexus_agents.protocol.codec import StrEnum


class Ancestry(StrEnum):
    """How a checkout relates to the deployed commit."""

    CURRENT = "current"  # it contains what is deployed
    UNKNOWN = "unknown"  # Git or a part of the history is missing
    BEHIND = "behind"
    DIVERGED = "diverged"  # each has commits that the other lacks
    UNRELATED = "unrelated"  # it is another repository

    @property
    def is_outdated(self) -> bool:
        """Whether the checkout is known not to contain what is deployed."""
        return self not in (Ancestry.CURRENT, Ancestry.UNKNOWN)
