"""Draw bullet charts and sparklines for report tables."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise

from ...common.formatting import format_exact_seconds, format_seconds
from ..limits import LimitResult
from ..verdict.record import DrillRecord
from .svg import Axis, Line, Path, Picture, Rect, Shape, Text, spread_apart

_GUARANTEE_POSITION = 0.6  # fraction of the chart's width, so that the limit's tick lines up across rows


def draw_bullet_chart(
    measured: float | None, limit: float, error_s: float, outcome: LimitResult, width: int = 240
) -> Picture:
    """Draw a bar for the measured seconds, a tick for the limit and a whisker for the error.

    The bar is hatched if nothing was measured.
    """
    maximum = max(limit / _GUARANTEE_POSITION, (measured or 0) * 1.08, error_s * 2, 1e-3)
    axis = Axis(0, maximum, 1, width - 1)
    shapes: list[Shape] = [Rect(1, 10, width - 2, 4, "track")]
    if measured is not None:
        shapes.append(Rect(1, 7, max(axis.px(measured) - 1, 1), 10, f"bar {outcome}"))
        shapes.append(Line(axis.px(measured - error_s), 12, axis.px(measured + error_s), 12, "whisker"))
    else:
        shapes.append(Rect(1, 7, width - 2, 10, f"open {outcome}"))
        shapes.append(Path("".join(f"M{x} 17l8 -10" for x in range(4, width - 10, 9)), f"hatch {outcome}"))
    shapes.append(Line(axis.px(limit), 2, axis.px(limit), 22, "guarantee"))
    return Picture(width, 24, f"{format_seconds(measured)}, {format_exact_seconds(limit)}", tuple(shapes))


def draw_sparkline(runs: Sequence[DrillRecord], width: int = 620, height: int = 96) -> Picture:
    """Plot the recovery times of `runs`, oldest first, against the limit of the last run.

    The last point is larger. A cross marks a run that never recovered.
    """
    limit, right = runs[-1].guarantee.recover_s, width - 220
    values = [r.recovered_s for r in runs]
    maximum = max([v for v in values if v is not None] + [limit or 0, 1e-3]) * 1.15
    x_axis, y_axis = Axis(0, max(len(runs) - 1, 1), 14, right), Axis(0, maximum, height - 8, 14)
    shapes: list[Shape] = [Line(8, y_axis.px(0), right + 6, y_axis.px(0), "axis")]
    if limit is not None:
        shapes.append(Line(8, y_axis.px(limit), right + 6, y_axis.px(limit), "limit"))
    points = [(x_axis.px(i), None if v is None else y_axis.px(v)) for i, v in enumerate(values)]
    shapes += _draw_links(points)
    shapes += [_draw_point(x, y, x == points[-1][0]) for x, y in points]
    this_run = format_seconds(values[-1], "never recovered")
    labels = [(points[-1][1] or 10.0, f"this run: {this_run}", "strong")]
    labels += [(y_axis.px(limit), f"limit: {format_exact_seconds(limit)}", "dim")] if limit is not None else []
    title = "time to recovery, oldest run first: " + ", ".join(map(format_seconds, values))
    return Picture(width, height, title, (*shapes, *_draw_end_labels(labels, right + 14, height)))


def draw_compact_sparkline(runs: Sequence[DrillRecord], width: int = 180, height: int = 32) -> Picture:
    """Draw a sparkline without labels, for a table row."""
    values, limit = [r.recovered_s for r in runs], runs[-1].guarantee.recover_s
    maximum = max([v for v in values if v is not None] + [limit or 0, 1e-3]) * 1.1
    x_axis, y_axis = Axis(0, max(len(runs) - 1, 1), 8, width - 8), Axis(0, maximum, height - 6, 6)
    points = [(x_axis.px(i), None if v is None else y_axis.px(v)) for i, v in enumerate(values)]
    shapes: list[Shape] = [Line(2, y_axis.px(limit), width - 2, y_axis.px(limit), "limit")] if limit else []
    shapes += [*_draw_links(points), *(_draw_point(x, y, x == points[-1][0]) for x, y in points)]
    title = "time to recovery, oldest run first: " + ", ".join(map(format_seconds, values))
    return Picture(width, height, title, tuple(shapes))


def _draw_links(points: Sequence[tuple[float, float | None]]) -> Iterator[Line]:
    """Connect consecutive points, except to or from a run that never recovered."""
    for (x1, y1), (x2, y2) in pairwise(points):
        if y1 is not None and y2 is not None:
            yield Line(x1, y1, x2, y2, "spark")


def _draw_point(x: float, y: float | None, last: bool) -> Path:
    if y is None:
        return Path(f"M{x - 4:.1f} 6l8 8m0 -8l-8 8", "cross recovered")
    size = 4.5 if last else 3
    return Path(
        f"M{x - size:.1f} {y:.1f}a{size} {size} 0 1 0 {2 * size} 0a{size} {size} 0 1 0 {-2 * size} 0z",
        "dot last" if last else "dot",
    )


def _draw_end_labels(labels: Sequence[tuple[float, str, str]], x: float, height: float) -> Iterator[Text]:
    """Draw (y, text, css_class) labels at the ends of lines, moving them apart where they would overlap."""
    positions = spread_apart([y for y, _, _ in labels], 16, 10, height - 8)
    for y, (_, text, css_class) in zip(positions, labels, strict=True):
        yield Text(x, y + 4, text, css_class)
