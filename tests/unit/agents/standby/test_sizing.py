"""The size that an image settles at, on random disks."""

from __future__ import annotations

import random
from dataclasses import replace

from nexus_agents.standby.sizing import HEADROOM, MIN_STEP, Space, growth, shrinkage

GIB = 1 << 30


def make_space(*, used: int, free: int, host_free: int, min_free: int = 0, is_active: bool = True) -> Space:
    sizes = {"size": used + free, "free": free, "unallocated": free, "host_free": host_free, "min_free": min_free}
    return Space(host_total=used + free + host_free + 5 * GIB, is_active=is_active, **sizes)


def settle(space: Space) -> Space:
    for _ in range(1000):
        if not (change := growth(space) or -shrinkage(space)):
            return space
        free = space.free + change
        space = replace(space, size=space.size + change, free=free, unallocated=free, host_free=space.host_free - change)
    raise AssertionError(f"the size does not settle: {space}")


def test_size_settles_with_room_for_programs_and_for_the_host() -> None:
    generator = random.Random(1)  # noqa: S311
    for _ in range(2000):
        used, free, host_free, min_free = (int(GIB * 2 ** generator.uniform(-3, 8)) for _ in range(4))
        before = make_space(used=used, free=free, host_free=host_free, min_free=generator.choice((0, min_free)))
        after = settle(before)
        if after.spare >= MIN_STEP:
            assert after.free >= max(after.size // 5, min(5 * GIB, after.host_free // 10)), before
        assert after.spare >= 0 or after.size <= before.size, before
        assert after.spare > -MIN_STEP or after.free < 2 * HEADROOM, before


def test_only_the_active_host_keeps_room_for_uploads() -> None:
    active = settle(make_space(used=GIB // 10, free=GIB // 4, host_free=77 * GIB))
    assert 5 * GIB <= active.free <= 6 * GIB
    assert settle(replace(active, is_active=False)).free < 3 * GIB


def test_min_free_leaves_room_to_stage_a_restore() -> None:
    space = make_space(used=10 * GIB, free=GIB, host_free=80 * GIB, min_free=30 * GIB)
    assert settle(space).free >= 30 * GIB
    assert settle(replace(space, min_free=500 * GIB)).host_free >= 10 * GIB


def test_only_a_restore_may_use_the_reserve() -> None:
    space = make_space(used=80 * GIB, free=GIB, host_free=8 * GIB)
    assert (growth(space), growth(space, 3 * GIB)) == (0, 3 * GIB)
