"""Draw a drill's timeline: events, request latency, failures, phases and primaries.

All parts share one time axis. From top to bottom:

- one lane per mark, from the fault to the observed event;
- the response time of each request, as a point;
- failures per second, as bars;
- the time axis;
- strips for the phases and the primary of each epoch, placed here so that no mark's line crosses their labels.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ...common.formatting import format_count, format_exact_seconds, format_milliseconds, format_seconds, pluralize
from ..verdict.record import DrillRecord, Sample
from .svg import (
    Axis,
    Line,
    LogAxis,
    Path,
    Picture,
    Rect,
    Shape,
    Text,
    assign_lanes,
    make_log_axis,
    text_width,
    truncate_to_width,
)

WIDTH, LEFT, GUTTER = 960, 70, 190  # pixels; the right gutter holds the labels at the ends of lines
RIGHT = WIDTH - GUTTER
_LANE_HEIGHT = 19
_TICK_LABEL_OFFSET = 19  # pixels from the time axis to its labels, clear of the lowest label on the y axis
_CLOSE_UP_SHARE = 0.35  # a close-up is drawn only if it covers less than this fraction of the drill
_USER_IMPACT_S = 6.0  # seconds after the fault during which requests show its impact

MAX_POINTS = 3000  # more points would enlarge the file without adding visible detail
_DISTINCT_SHARE = 0.9  # add a note if a smaller fraction of the requests gets its own point
_PLOT_HEIGHT, _BARS_HEIGHT, _PLOT_GAP = 170, 52, 18
_LEGEND_OFFSET = 14  # pixels from the plot to its legend

_STRIP_HEIGHT, _LABEL_LANE_HEIGHT, _STRIP_GAP, _FONT_SIZE = 18, 15, 16, 11
_MAX_LANES = 6  # label lanes per strip; more would be unreadable
_MAX_LABEL_WIDTH = 170  # pixels, so that a label starting at the end of the axis fits the right gutter


@dataclass(frozen=True, slots=True)
class Mark:
    """An interval on the timeline, in seconds since the drill started.

    Attributes:
        kind: The kind of event, also used as the CSS class.
        from_s: The time of the fault or its undo.
        until_s: The time of the event, or None if it never happened.
    """

    kind: str
    from_s: float
    until_s: float | None
    label: str


def draw_timelines(record: DrillRecord) -> tuple[tuple[str, Picture], ...]:
    """Return (caption, picture) for the whole drill and for close-ups of short intervals. Empty if it never started."""
    length = record.ended_s
    if not length:
        return ()
    close_ups = [w for w in close_up_windows(record) if w[2] - w[1] < _CLOSE_UP_SHARE * length]
    return (
        ("Overview", draw_timeline(record, 0.0, length)),
        *((f"Close-up around the {event}", draw_timeline(record, start, end)) for event, start, end in close_ups),
    )


def close_up_windows(record: DrillRecord) -> Iterator[tuple[str, float, float]]:
    """Yield (event, start, end) windows from shortly before the fault or undo until shortly after its effects."""
    after_fault = [record.detected_s, None if record.since_undo else record.recovered_s]
    if record.since_undo and record.samples:
        after_fault.append(_USER_IMPACT_S)
    events = {"fault": (record.fault_at_s, after_fault)}
    if record.since_undo:
        events["undo"] = (record.healed_at_s, [record.recovered_s])
    for event, (at_s, effects) in events.items():
        observed = [t for t in effects if t is not None]
        if at_s is not None and observed:
            length = max(*observed, 2.0)
            yield event, max(0.0, at_s - length * 0.25), at_s + length * 1.5


def draw_timeline(record: DrillRecord, start_s: float, end_s: float) -> Picture:
    """Draw the interval from `start_s` to `end_s`, `WIDTH` pixels wide."""
    axis = Axis(start_s, end_s, LEFT, RIGHT)
    visible = [m for m in build_marks(record) if m.from_s <= end_s and (m.until_s is None or m.until_s >= start_s)]
    marks = sorted(visible, key=lambda m: (m.until_s is None, m.until_s or 0))
    top = _LANE_HEIGHT * (len(marks) + 1) + 6
    plot_shapes, bottom, notes = draw_request_plots(record, axis, top)
    shapes: list[Shape] = [*_draw_fault_band(record, axis, bottom), *plot_shapes]
    shapes += _draw_fault_marker(record, axis, bottom)
    for row, mark in enumerate(marks, start=1):
        shapes += _draw_lane(mark, axis, row * _LANE_HEIGHT, bottom)
    shapes += _draw_time_axis(axis, bottom)
    strip_shapes, height, strip_notes = draw_strips(record, axis, bottom + 37)
    return Picture(WIDTH, int(height), _timeline_title(record, axis), (*shapes, *strip_shapes), (*notes, *strip_notes))


def _timeline_title(record: DrillRecord, axis: Axis) -> str:
    marks = "; ".join(m.label for m in build_marks(record))
    return f"{record.drill}, {format_seconds(axis.start)} to {format_seconds(axis.end)}: {marks or 'no fault was injected'}"


def build_marks(record: DrillRecord) -> Iterator[Mark]:
    """Yield the marks for the abort, detection, recovery, limit and undo. Durations in labels count from `from_s`."""
    fault_s, guarantee = record.fault_at_s, record.guarantee
    aborts = [m.at_s for m in record.timeline if m.kind == "abort"]
    if aborts:
        yield Mark("abort", fault_s or 0.0, aborts[0], f"aborted at {format_seconds(aborts[0])}")
    if fault_s is None:
        return
    recovery_from_s = fault_s if record.recovery_from_s is None else record.recovery_from_s
    if record.detected_s is not None or guarantee.detect_s is not None:
        yield _measurement_mark(record, "detected", fault_s, record.detected_s, record.detected_at_s)
    if record.recovered_s is not None or guarantee.recover_s is not None:
        yield _measurement_mark(record, "recovered", recovery_from_s, record.recovered_s, record.recovered_at_s)
    if record.deadline_at_s is not None:
        label = f"expected within {format_exact_seconds(guarantee.recover_s)}"
        yield Mark("limit", recovery_from_s, record.deadline_at_s, label)
    healed_s = record.healed_at_s
    yield Mark(
        "healed",
        fault_s,
        healed_s,
        "no undo recorded" if healed_s is None else f"undone after {format_seconds(healed_s - fault_s)}",
    )


def _measurement_mark(record: DrillRecord, event: str, from_s: float, after_s: float | None, at_s: float | None) -> Mark:
    if after_s is not None and at_s is not None:
        return Mark(event, from_s, at_s, f"{event} after {format_seconds(after_s)}")
    if record.has_verdict:
        return Mark("never", from_s, None, f"never {event}")
    return Mark("unevaluated", from_s, None, f"{event}: not observed")


def _draw_fault_band(record: DrillRecord, axis: Axis, bottom: float) -> Iterator[Rect]:
    """Shade the time during which the fault was active, up to the end of the picture if no undo is recorded."""
    if record.fault_at_s is None or record.fault_at_s > axis.end:
        return
    left = axis.px(record.fault_at_s)
    right = axis.px(axis.end if record.healed_at_s is None else record.healed_at_s)
    yield Rect(left, _LANE_HEIGHT / 2, max(right - left, 1), bottom - _LANE_HEIGHT / 2, "band")


def _draw_fault_marker(record: DrillRecord, axis: Axis, bottom: float) -> Iterator[Shape]:
    if record.fault_at_s is None:
        yield Text(LEFT, _LANE_HEIGHT - 6, "no fault was injected", "dim")
        return
    if record.fault_at_s < axis.start:
        yield Text(LEFT, _LANE_HEIGHT - 6, f"◂ fault at {format_seconds(record.fault_at_s)}", "fault strong")
        return
    x = axis.px(record.fault_at_s)
    yield Line(x, _LANE_HEIGHT / 2, x, bottom, "fault")
    yield Path(f"M{x - 5:.1f} 3h10l-5 8z", "cap fault")
    yield Text(x + 9, _LANE_HEIGHT - 6, f"fault at {format_seconds(record.fault_at_s)}", "fault strong")


def _draw_lane(mark: Mark, axis: Axis, y: float, bottom: float) -> Iterator[Shape]:
    """Draw a mark's line and label. An arrow means the event is outside the picture, and a cross that it never happened."""
    middle, start = y + _LANE_HEIGHT / 2, axis.px(mark.from_s)
    inside = mark.until_s is not None and axis.contains(mark.until_s)
    end = axis.px(axis.end if mark.until_s is None else mark.until_s)
    yield Line(min(start, end), middle, end, middle, f"lane {mark.kind}")
    if inside:
        yield Line(end, middle, end, bottom, mark.kind)
        yield Path(f"M{end - 3.5:.1f} {middle:.1f}a3.5 3.5 0 1 0 7 0a3.5 3.5 0 1 0 -7 0z", f"cap {mark.kind}")
    elif mark.until_s is None:
        yield Path(f"M{end - 4:.1f} {middle - 4:.1f}l8 8m0 -8l-8 8", f"cross {mark.kind}")
    else:
        yield Path(f"M{end - 3:.1f} {middle - 4:.1f}l7 4l-7 4z", f"cap {mark.kind}")
    yield Text(end + 9, middle + 4, truncate_to_width(mark.label, WIDTH - end - 12), mark.kind)


def _draw_time_axis(axis: Axis, y: float) -> Iterator[Shape]:
    yield Line(LEFT, y, RIGHT, y, "axis")
    for x, label in axis.ticks(70):
        yield Line(x, y, x, y + 4, "axis")
        yield Text(x, y + _TICK_LABEL_OFFSET, label, "tick", "middle", 11)
    yield Text(RIGHT + 18, y + _TICK_LABEL_OFFSET, "seconds since the start", "tick", size=11)


def draw_request_plots(record: DrillRecord, axis: Axis, top: float) -> tuple[list[Shape], float, tuple[str, ...]]:
    """Draw the latency and failure plots. Returns the shapes, the y position for the time axis, and caption notes."""
    samples = [s for s in record.samples if axis.contains(s.at_s)]
    if not samples:
        text = "no requests sent" if record.samples else "no load generated"
        return [Text(axis.right + _LEGEND_OFFSET, top + 26, text, "dim")], top + 42, ()
    bottom = top + _PLOT_HEIGHT
    times = [s.ms for s in samples]
    scale = make_log_axis(min(times), max(times), top + 6, bottom)
    points, notes = _draw_points(samples, axis, scale)
    shapes: list[Shape] = [*_draw_grid(axis, scale), *points, *_draw_legend(record, samples, axis, scale, top)]
    bars, bottom = _draw_failure_bars(samples, axis, record.fault_at_s or 0.0, bottom + _PLOT_GAP)
    return [*shapes, *bars], bottom, notes


def downsample(
    samples: Sequence[Sample], axis: Axis, scale: LogAxis, limit: int = MAX_POINTS
) -> list[tuple[float, float, bool]]:
    """Merge samples into one (x, y, ok) point per grid cell, enlarging the cells until at most `limit` points remain.

    Outliers are preserved, because every cell that contains a request keeps a point.
    """
    cell = 1.0
    while True:
        points = {(round(axis.px(s.at_s) / cell), round(scale.px(s.ms) / cell), s.ok) for s in samples}
        if len(points) <= limit or cell >= 64:
            return [(x * cell, y * cell, ok) for x, y, ok in sorted(points)]
        cell *= 2


def _draw_points(samples: Sequence[Sample], axis: Axis, scale: LogAxis) -> tuple[list[Path], tuple[str, ...]]:
    points = downsample(samples, axis, scale)
    succeeded = "".join(f"M{x:g} {y:g}h0" for x, y, ok in points if ok)
    failed = "".join(f"M{x - 3.5:g} {y - 3.5:g}l7 7m0 -7l-7 7" for x, y, ok in points if not ok)
    paths = [Path(d, css_class) for d, css_class in ((succeeded, "answered"), (failed, "failed")) if d]
    if len(points) >= _DISTINCT_SHARE * len(samples):
        return paths, ()
    counts = f"{pluralize(len(samples), 'request')}, drawn as {pluralize(len(points), 'point')}"
    return paths, (f"{counts}: overlapping points are merged.",)


def _draw_grid(axis: Axis, scale: LogAxis) -> Iterator[Shape]:
    for y, label in scale.ticks(18):
        yield Line(axis.left, y, axis.right, y, "grid")
        yield Text(axis.left - 8, y + 4, label, "tick", "end", 11)


def _draw_legend(record: DrillRecord, samples: Sequence[Sample], axis: Axis, scale: LogAxis, top: float) -> Iterator[Shape]:
    """Draw the legend next to the plot. Each kind has its own symbol, so that it does not depend on color."""
    x, failed = axis.right + _LEGEND_OFFSET, sum(not s.ok for s in samples)
    yield Text(x, top + 14, "response time", "strong")
    yield Path(f"M{x + 4:g} {top + 29:g}h0", "answered key")
    yield Text(x + 14, top + 33, f"{format_count(len(samples) - failed)} succeeded")
    yield Path(f"M{x + 0.5:g} {top + 43.5:g}l7 7m0 -7l-7 7", "failed")
    yield Text(x + 14, top + 51, f"{format_count(failed)} failed", "failed" if failed else "")
    slow = record.requests.slow_ms
    if slow is not None and 10.0**scale.low <= slow <= 10.0**scale.high:
        yield Line(axis.left, scale.px(slow), axis.right, scale.px(slow), "slow")
        yield Line(x, top + 65, x + 9, top + 65, "slow")
        yield Text(x + 14, top + 69, f"slow: over {format_milliseconds(slow)}")


def _draw_failure_bars(samples: Sequence[Sample], axis: Axis, origin_s: float, top: float) -> tuple[list[Shape], float]:
    """Draw failures per second, or per 2, 5, 10, … s if one second is too narrow to see.

    Buckets are aligned to the fault at `origin_s`, so that no bar mixes failures from before and after it.
    """
    failed = [s.at_s for s in samples if not s.ok]
    if not failed:
        return [], top - _PLOT_GAP
    bucket_s = max(1.0, axis.step(3))
    buckets = Counter(int((at_s - origin_s) // bucket_s) for at_s in failed)
    peak, bottom = max(buckets.values()), top + _BARS_HEIGHT
    shapes: list[Shape] = []
    for index, count in sorted(buckets.items()):
        start = origin_s + index * bucket_s
        left, right = axis.px(start), axis.px(start + bucket_s)
        height = max(count / peak * _BARS_HEIGHT, 2)
        title = f"{pluralize(count, 'request')} failed from {format_seconds(start)} to {format_seconds(start + bucket_s)}"
        shapes.append(Rect(left + 0.5, bottom - height, max(right - left - 1, 1), height, "failures", title))
    x, unit = axis.right + _LEGEND_OFFSET, "second" if bucket_s == 1 else f"{bucket_s:g} s"
    shapes += [
        Text(axis.left - 8, top + 9, format_count(peak), "tick", "end", 11),
        Text(axis.left - 8, bottom, "0", "tick", "end", 11),
        Text(x, top + 14, f"failures per {unit}", "strong"),
        Text(x, top + 32, f"at most {format_count(peak)}", ""),
    ]
    return shapes, bottom


@dataclass(frozen=True, slots=True)
class Segment:
    """A labeled part of a strip, from pixel `start` to pixel `end`."""

    start: float
    end: float
    label: str

    @property
    def label_fits(self) -> bool:
        return text_width(self.label, _FONT_SIZE) + 8 <= self.end - self.start


def draw_strips(record: DrillRecord, axis: Axis, top: float) -> tuple[list[Shape], float, tuple[str, ...]]:
    """Draw the phase and primary strips. Returns the shapes, the y position below them, and notes on omitted labels."""
    phases = [(m.at_s, m.text) for m in record.timeline if m.kind == "phase"]
    primaries = [(p.at_s, f"{p.host} · epoch {p.epoch}") for p in record.primaries]
    shapes: list[Shape] = []
    notes: tuple[str, ...] = ()
    for name, plural, entries in (("phase", "phases", phases), ("primary", "primaries", primaries)):
        if entries:
            strip_shapes, top, unlabeled = draw_strip(name, build_segments(entries, axis), axis, top)
            shapes += strip_shapes
            note = f"{unlabeled} of the {plural} could not be labeled here; the table lists them all."
            notes += (note,) if unlabeled else ()
    return shapes, top, notes


def build_segments(entries: Sequence[tuple[float, str]], axis: Axis) -> list[Segment]:
    """Convert (at_s, label) entries to segments that each last until the next entry, clipped to the axis."""
    ordered = sorted(entries, key=lambda e: e[0])
    ends = [at_s for at_s, _ in ordered[1:]] + [axis.end]
    return [
        Segment(axis.px(at_s), axis.px(end), truncate_to_width(label, _MAX_LABEL_WIDTH, _FONT_SIZE))
        for (at_s, label), end in zip(ordered, ends, strict=True)
        if at_s <= axis.end and (end > axis.start or at_s == end == axis.start)
    ]


def draw_strip(name: str, segments: Sequence[Segment], axis: Axis, top: float) -> tuple[list[Shape], float, int]:
    """Draw one strip. A label that does not fit its segment goes in a lane below, with a leader line.

    Returns:
        The shapes, the y position below the strip, and the number of omitted labels.
    """
    shapes: list[Shape] = [Text(axis.left - 8, top + 13, name, "tick", "end", _FONT_SIZE)]
    outside = [p for p in segments if not p.label_fits]
    lanes = assign_lanes([(p.start, text_width(p.label, _FONT_SIZE) + 4) for p in outside])
    shown = [(p, lane) for p, lane in zip(outside, lanes, strict=True) if lane < _MAX_LANES]
    for number, segment in enumerate(segments):
        css_class = f"part {name} {'odd' if number % 2 else 'even'}"
        shapes.append(Rect(segment.start, top, max(segment.end - segment.start, 1), _STRIP_HEIGHT, css_class))
        if segment.label_fits:
            shapes.append(Text(segment.start + 5, top + 13, segment.label, "part", size=_FONT_SIZE))
    for segment, lane in shown:
        y = top + _STRIP_HEIGHT + (lane + 1) * _LABEL_LANE_HEIGHT
        shapes.append(Line(segment.start + 0.5, top + _STRIP_HEIGHT, segment.start + 0.5, y, "leader"))
        shapes.append(Text(segment.start + 4, y, segment.label, "part", size=_FONT_SIZE))
    lane_count = max((lane for _, lane in shown), default=-1) + 1
    return shapes, top + _STRIP_HEIGHT + lane_count * _LABEL_LANE_HEIGHT + _STRIP_GAP, len(outside) - len(shown)
