"""The SVG charts of a drill: legible labels and correctly positioned marks."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from fabfile.chaos.limits import DrillGuarantee
from fabfile.chaos.report.bullet_chart import draw_bullet_chart
from fabfile.chaos.report.html import render_report
from fabfile.chaos.report.svg import Axis, Picture
from fabfile.chaos.report.timeline import LEFT, RIGHT, build_marks, close_up_windows, draw_timeline, draw_timelines
from fabfile.chaos.verdict.record import DrillRecord, PrimaryChange, TimelineEvent
from tests.support.samples import drill_records
from tests.support.samples.drill_strategies import SHORT_DURATION, examples, records


def assert_legible(picture: Picture) -> None:
    """Assert that all labels are inside the picture and do not overlap, even in the widest common font."""
    for one, other in combinations(picture.texts, 2):
        assert not one.box.overlaps(other.box), (one, other)
    for text in picture.texts:
        box = text.box
        assert 0 <= box.left <= box.right <= picture.width, text
        assert -1 <= box.top <= box.bottom <= picture.height, text


@pytest.mark.parametrize("make", drill_records.ALL_RECORDS, ids=lambda f: f.__name__)
def test_labels_do_not_overlap_for_sample_records(make) -> None:
    for _, picture in draw_timelines(make()):
        assert_legible(picture)


@settings(max_examples=examples(400), deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(records(number=SHORT_DURATION, sample=SHORT_DURATION))
def test_labels_do_not_overlap_for_any_record(record: DrillRecord) -> None:
    for _, picture in draw_timelines(record):
        assert_legible(picture)


@settings(max_examples=examples(150), deadline=None)
@given(st.lists(st.tuples(st.floats(0, 20), st.text(max_size=80)), min_size=1, max_size=12))
def test_crowded_phase_and_primary_labels_stay_legible(entries: list[tuple[float, str]]) -> None:
    record = replace(
        drill_records.without_load(),
        primaries=tuple(PrimaryChange(w, n, at) for n, (at, w) in enumerate(entries)),
        timeline=tuple(TimelineEvent(at, "phase", w) for at, w in entries),
    )
    for _, picture in draw_timelines(record):
        assert_legible(picture)


def test_primaries_in_quick_succession_are_all_labeled() -> None:
    """Two of them are 0.2 s apart in a 22 s drill."""
    labels = [t.text for t in draw_timelines(drill_records.two_failovers())[0][1].texts]
    assert [w for w in labels if "epoch" in w] == ["manager-1 · epoch 4", "manager-3 · epoch 6", "manager-2 · epoch 5"]


def vertical_lines(picture: Picture, css_class: str) -> list[float]:
    """Return the x positions of the vertical lines with this CSS class."""
    return [line.x1 for line in picture.lines if line.css_class == css_class and line.x1 == line.x2]


def test_marks_are_drawn_at_measured_times() -> None:
    record = drill_records.passed()
    picture = draw_timeline(record, 0.0, 14.0)
    axis = Axis(0.0, 14.0, LEFT, RIGHT)
    assert vertical_lines(picture, "fault") == [axis.px(6.1)]
    assert vertical_lines(picture, "detected") == [pytest.approx(axis.px(6.51))]
    assert vertical_lines(picture, "recovered") == [pytest.approx(axis.px(7.94))]
    assert vertical_lines(picture, "healed") == [axis.px(8.9)]


def test_recovery_measured_from_undo_is_drawn_after_undo() -> None:
    marks = {m.kind: m for m in build_marks(drill_records.long_drill())}
    assert marks["recovered"].until_s == pytest.approx(576.2)
    assert (marks["recovered"].from_s, marks["limit"].until_s) == (570.0, 600.0)
    assert [name for name, *_ in close_up_windows(drill_records.long_drill())] == ["fault", "undo"]


def test_missing_recovery_is_drawn_as_cross_without_line() -> None:
    picture = draw_timelines(drill_records.failed())[0][1]
    assert vertical_lines(picture, "recovered") == []
    assert "never recovered" in [t.text for t in picture.texts]
    assert "cross never" in [p.css_class for p in picture.paths]
    assert "recovered: not observed" in [t.text for t in draw_timelines(drill_records.unknown())[0][1].texts]


def test_timeline_notes_missing_load() -> None:
    """An empty chart would suggest that no request failed."""
    labels = [t.text for t in draw_timelines(drill_records.without_load())[0][1].texts]
    assert "no load generated" in labels
    assert not [w for w in labels if "succeeded" in w]


def test_skipped_drill_has_reason_and_no_timeline() -> None:
    assert draw_timelines(drill_records.skipped()) == ()
    assert "no worker of this cluster runs Docker" in render_report([drill_records.skipped()])


def test_failure_bars_sum_to_failed_requests_and_start_at_fault() -> None:
    record = drill_records.failed()
    bars = [r for r in draw_timelines(record)[0][1].rects if r.css_class == "failures"]
    assert sum(int(bar.title.split(" ")[0]) for bar in bars) == record.requests.failed
    assert min(bar.x for bar in bars) >= Axis(0.0, record.ended_s, LEFT, RIGHT).px(6.0)


def test_bullet_bar_passes_limit_only_if_violated() -> None:
    exceeds_limit = {}
    for value, outcome in ((5.0, "met"), (15.0, "violated")):
        picture = draw_bullet_chart(value, 10.0, 0.5, outcome)  # type: ignore[arg-type]
        bar = next(r for r in picture.rects if r.css_class.startswith("bar"))
        tick = next(line for line in picture.lines if line.css_class == "guarantee")
        exceeds_limit[outcome] = bar.x + bar.width > tick.x1
    assert exceeds_limit == {"met": False, "violated": True}
    assert not [r for r in draw_bullet_chart(None, 10.0, 0.5, "never").rects if r.css_class.startswith("bar")]


def test_recovery_without_limit_has_no_limit_mark() -> None:
    assert "limit" not in [m.kind for m in build_marks(replace(drill_records.passed(), guarantee=DrillGuarantee()))]


def test_unlabeled_primaries_are_counted_in_note() -> None:
    many = tuple(PrimaryChange(f"manager-{n}", n, 7.0 + n / 1000) for n in range(20))
    picture = draw_timelines(replace(drill_records.without_load(), primaries=many))[0][1]
    shown = [t for t in picture.texts if "epoch" in t.text]
    assert 1 < len(shown) < 10
    assert picture.notes == (f"{20 - len(shown)} of the primaries could not be labeled here; the table lists them all.",)
