"""Draw the bullet chart that compares a measured time with its limit."""

from __future__ import annotations

from ...common.formatting import format_exact_seconds, format_seconds
from ..limits import LimitResult
from .svg import Axis, Line, Path, Picture, Rect, Shape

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
