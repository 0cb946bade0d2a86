"""Tests for running work concurrently."""

from __future__ import annotations

from threading import Barrier

import pytest

from fabfile.common.concurrency import run_concurrently


def test_different_keys_overlap_and_equal_keys_keep_their_order() -> None:
    both, finished = Barrier(2, timeout=60), []

    def work(item: str) -> None:
        finished.append(item[1])
        both.wait()

    run_concurrently(["a1", "a2", "b1", "b2"], work, key=lambda item: item[0], limit=2)
    assert finished == ["1", "1", "2", "2"]


def test_nothing_starts_after_an_error() -> None:
    started = []

    def work(item: str) -> None:
        started.append(item)
        raise LookupError

    with pytest.raises(LookupError):
        run_concurrently("abc", work, key=str, limit=1)
    assert len(started) == 1
