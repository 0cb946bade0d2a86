"""Test the buffer that sorts lines from several hosts by timestamp rather than by arrival."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from fabfile.session.ssh.follow import ReorderBuffer


def test_line_delayed_within_the_window_is_reordered() -> None:
    window = ReorderBuffer[str](0.5)
    window.add(10.2, "w1", now=0.0)
    window.add(10.1, "w2", now=0.4)
    assert (window.pop_ready(0.4), window.seconds_until_ready(0.4)) == ([], 0.09999999999999998)
    assert window.pop_ready(0.5) == ["w2", "w1"]
    assert window.seconds_until_ready(0.5) is None


def test_line_delayed_beyond_the_window_is_still_emitted() -> None:
    window = ReorderBuffer[str](0.5)
    window.add(10.2, "w1", now=0.0)
    assert window.pop_ready(1.0) == ["w1"]
    window.add(9.0, "w2", now=1.1)
    assert (window.pop_ready(1.2), window.pop_ready(1.6)) == ([], ["w2"])


@given(st.lists(st.tuples(st.integers(0, 20), st.integers(0, 3))), st.integers(0, 5))
def test_each_line_is_emitted_once_within_the_hold_time(lines: list[tuple[int, int]], hold: int) -> None:
    """Lines that arrive within the same window are sorted."""
    window, now, shown = ReorderBuffer[int](hold), 0, list[int]()
    for number, (at, pause) in enumerate(lines):
        now += pause
        window.add(at, number, now)
        shown += window.pop_ready(now)
        assert (wait := window.seconds_until_ready(now)) is None or 0 < wait <= hold
    flushed = window.pop_ready(now + hold)
    assert [lines[n][0] for n in flushed] == sorted(lines[n][0] for n in flushed)
    assert sorted(shown + flushed) == list(range(len(lines)))
