"""Decide the size of an image. This module does no I/O, and all values are in bytes."""

from __future__ import annotations

from dataclasses import dataclass

from ..protocol.standby import image_space, usable_space

HEADROOM = 1 << 30  # stays unallocated; a service cannot write that much between two checks
MIN_STEP = 64 << 20
MAX_SHRINK_STEP = 1 << 30  # btrfs moves the data of the part that is cut off, and the image cannot grow meanwhile
_MAX_UPLOAD_ROOM = 5 << 30


@dataclass(frozen=True, slots=True, kw_only=True)
class Space:
    """The space in an image and on its host's disk.

    Attributes:
        free: What a program sees as free in the image.
        unallocated: The part of `free` that btrfs has not yet assigned to data or metadata.
        is_active: Whether services use the image. A standby needs no room for uploads until it takes over.
        min_free: The free space that the application has asked for.
    """

    size: int
    free: int
    unallocated: int
    host_total: int
    host_free: int
    is_active: bool = False
    min_free: int = 0

    @property
    def used(self) -> int:
        return self.size - self.free

    @property
    def spare(self) -> int:
        """What the host can add to the image. It is negative if the host has less than its reserve."""
        return image_space(self.host_total, self.host_free)


def desired_free(space: Space) -> int:
    """Return the free space that the image should have.

    A restore needs room for the data once on the host and once in the image. Only `min_free` can be large enough to take
    the first, so it is limited.
    """
    if not space.is_active:
        return HEADROOM
    upload_room = min(_MAX_UPLOAD_ROOM, (space.host_free + space.free) // 10)
    requested = min(space.min_free, space.free + space.spare - space.used)
    return max(HEADROOM, space.used // 4, upload_room, requested)


def growth(space: Space, needed: int = 0) -> int:
    """Return what to add to the image, so that `needed` more bytes fit. The result is 0 if the host can spare too little.

    Only `needed`, which is for a restore or a new volume, may use the host's reserve.
    """
    missing = needed + max(HEADROOM - space.unallocated, desired_free(space) - space.free)
    if missing <= 0:
        return 0
    for_copy = min(needed + HEADROOM - space.free, usable_space(space.host_total, space.host_free)) if needed else 0
    return _step(min(missing + _slack(space), max(space.spare, for_copy)))


def excess(space: Space) -> int:
    """Return what the image should give back to its host, or 0 if that is too little to be worth moving data."""
    unneeded = space.free - desired_free(space) - _slack(space)
    if unneeded < max(HEADROOM, space.size // 5):
        unneeded = 0
    return _step(max(unneeded, min(-space.spare, space.free - HEADROOM - HEADROOM // 2)))


def shrinkage(space: Space) -> int:
    """Return the part of `excess` to cut off in one step. It leaves enough unallocated space not to cause growth."""
    return _step(min(excess(space), space.unallocated - HEADROOM, MAX_SHRINK_STEP))


def _slack(space: Space) -> int:
    """Return the extra space of each growth, which keeps the image from being resized after every write."""
    return max(HEADROOM // 2, space.used // 10)


def _step(size: int) -> int:
    return size >> 20 << 20 if size >= MIN_STEP else 0
