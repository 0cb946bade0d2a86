"""Define the holder of the cluster lock or of an application's lock. Only the operator uses it."""

from __future__ import annotations

from dataclasses import dataclass, field

from .codec import OPTIONAL


@dataclass(frozen=True, slots=True)
class LockHolder:
    """The holder of a lock, as shown to other processes that try to acquire it.

    Attributes:
        id: A random ID for this acquisition.
        owner: `user@machine`.
        operation: The command that holds the lock.
        origin: The machine and the process ID, for `is_other_process`.
        changes_volumes: Whether it moves, replaces or deletes data, which outdates the checks of host and volume commands.
    """

    id: str
    owner: str
    operation: str
    origin: str
    changes_volumes: bool = field(default=False, metadata=OPTIONAL)
