"""SVG shapes, axes and label layout.

All coordinates are in pixels from the top left.
"""

from __future__ import annotations

import math
import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

_NARROW_CHARACTERS = frozenset(" iljtfI.,:;'|!()[]/-·")
_MIN_MS = 0.1  # faster requests are drawn at this value, because a log scale has no zero


@dataclass(frozen=True, slots=True)
class Box:
    """A bounding box, in pixels."""

    left: float
    top: float
    right: float
    bottom: float

    def overlaps(self, other: Box) -> bool:
        return self.left < other.right and other.left < self.right and self.top < other.bottom and other.top < self.bottom


@dataclass(frozen=True, slots=True)
class Text:
    """A text label. `y` is the baseline. `css_class` must not change the font size, which the layout depends on."""

    x: float
    y: float
    text: str
    css_class: str = ""
    anchor: Literal["start", "middle", "end"] = "start"
    size: int = 12

    @property
    def box(self) -> Box:
        width = text_width(self.text, self.size)
        left = self.x - {"start": 0.0, "middle": width / 2, "end": width}[self.anchor]
        return Box(left, self.y - self.size, left + width, self.y + self.size * 0.3)


@dataclass(frozen=True, slots=True)
class Rect:
    """A rectangle, in pixels. `title` is its tooltip."""

    x: float
    y: float
    width: float
    height: float
    css_class: str
    title: str = ""


@dataclass(frozen=True, slots=True)
class Line:
    """A straight line, in pixels."""

    x1: float
    y1: float
    x2: float
    y2: float
    css_class: str


@dataclass(frozen=True, slots=True)
class Path:
    """An SVG path. `d` is the path data and must be built from numbers only."""

    d: str
    css_class: str


type Shape = Text | Rect | Line | Path


@dataclass(frozen=True, slots=True)
class Picture:
    """An SVG image. `title` is its text alternative, and `notes` are caveats to show with the caption."""

    width: int
    height: int
    title: str
    shapes: tuple[Shape, ...]
    notes: tuple[str, ...] = ()

    @property
    def texts(self) -> tuple[Text, ...]:
        return tuple(s for s in self.shapes if isinstance(s, Text))

    @property
    def rects(self) -> tuple[Rect, ...]:
        return tuple(s for s in self.shapes if isinstance(s, Rect))

    @property
    def lines(self) -> tuple[Line, ...]:
        return tuple(s for s in self.shapes if isinstance(s, Line))

    @property
    def paths(self) -> tuple[Path, ...]:
        return tuple(s for s in self.shapes if isinstance(s, Path))


def text_width(text: str, size: int = 12) -> float:
    """Estimate the width in pixels, erring high: the estimate uses DejaVu Sans, the widest common screen font."""
    return size * sum(_character_width(c) for c in text)


def _character_width(character: str) -> float:
    if character in _NARROW_CHARACTERS:
        return 0.4
    if character.islower() or character.isdigit():
        return 1.05 if character in "mw" or character > "\u024f" else 0.66
    if unicodedata.combining(character):
        return 0.0
    return 0.8 if character < "\u0080" and character not in "MW@%" else 1.05


def truncate_to_width(text: str, width: float, size: int = 12) -> str:
    """Truncate the text with an ellipsis if it is wider than `width` pixels."""
    if text_width(text, size) <= width:
        return text
    prefix = text
    while prefix and text_width(prefix + "…", size) > width:
        prefix = prefix[:-1]
    return prefix.rstrip() + "…" if prefix else ""


def assign_lanes(labels: Sequence[tuple[float, float]], gap: float = 8) -> list[int]:
    """Return the lane of each (start, width) label. Lane 0 is nearest to the labeled object.

    Labels in one lane do not overlap, and no label lies between another's start and its lane. From right to left, each
    label takes the nearest free lane, so every label that its leader line passes begins to its right.
    """
    lanes = [0] * len(labels)
    leftmost: list[float] = []  # per lane, the start of its leftmost label
    for index in sorted(range(len(labels)), key=lambda i: (labels[i][0], i), reverse=True):
        start, width = labels[index]
        lane = next((n for n, limit in enumerate(leftmost) if start + width + gap <= limit), len(leftmost))
        leftmost[lane : lane + 1] = [start]
        lanes[index] = lane
    return lanes


@dataclass(frozen=True, slots=True)
class Axis:
    """A linear axis from `start` (at pixel `left`) to `end` (at pixel `right`)."""

    start: float
    end: float
    left: float
    right: float

    def px(self, value: float) -> float:
        """Convert a value to pixels, clamped to the axis."""
        fraction = (value - self.start) / ((self.end - self.start) or 1)
        return self.left + min(max(fraction, 0.0), 1.0) * (self.right - self.left)

    def contains(self, value: float) -> bool:
        return self.start <= value <= self.end

    def step(self, min_px: float) -> float:
        """Return the smallest step of 1, 2, 5, 10, … that is at least `min_px` pixels wide."""
        return round_step((self.end - self.start) * min_px / (abs(self.right - self.left) or 1))

    def ticks(self, min_px: float) -> tuple[tuple[float, str], ...]:
        """Return (pixel, label) for round values that are at least `min_px` pixels apart."""
        step = self.step(min_px)
        first, last = math.ceil(self.start / step - 1e-9), math.floor(self.end / step + 1e-9)
        digits = max(0, -math.floor(math.log10(step)))
        return tuple((self.px(n * step), f"{n * step:,.{digits}f}") for n in range(first, last + 1))


@dataclass(frozen=True, slots=True)
class LogAxis:
    """A logarithmic axis in milliseconds, from 10**low at pixel `bottom` to 10**high at pixel `top`."""

    low: int
    high: int
    top: float
    bottom: float

    def px(self, ms: float) -> float:
        fraction = (math.log10(max(ms, _MIN_MS)) - self.low) / (self.high - self.low)
        return self.bottom - min(max(fraction, 0.0), 1.0) * (self.bottom - self.top)

    def ticks(self, min_px: float) -> tuple[tuple[float, str], ...]:
        """Return (pixel, label) for powers of ten, from the bottom up."""
        stride = max(1, math.ceil(min_px * (self.high - self.low) / (self.bottom - self.top)))
        return tuple((self.px(10.0**n), _format_decade(n)) for n in range(self.low, self.high + 1, stride))


def make_log_axis(min_ms: float, max_ms: float, top: float, bottom: float) -> LogAxis:
    """Create an axis that covers `min_ms` to `max_ms` and at least two decades, so that noise does not look significant."""
    low = math.floor(math.log10(max(min_ms, _MIN_MS)))
    high = math.ceil(math.log10(max(max_ms, _MIN_MS)))
    return LogAxis(low, max(high, low + 2), top, bottom)


def round_step(minimum: float) -> float:
    """Round `minimum` up to 1, 2 or 5 times a power of ten, and to at least 1e-3."""
    power = 10.0 ** math.floor(math.log10(max(minimum, 1e-3)))
    return next(power * f for f in (1, 2, 5, 10, 20) if power * f >= minimum * (1 - 1e-9))


def _format_decade(power: int) -> str:
    return f"{10.0**power:g} ms" if power < 3 else f"{10.0 ** (power - 3):,.0f} s"
