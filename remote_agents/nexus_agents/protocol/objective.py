"""Service level objectives, which drills check."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Objective:
    """A service level objective. A limit that is None is not checked.

    Attributes:
        p99_ms: The maximum 99th-percentile latency, in milliseconds.
        errors: The maximum percentage of failed requests.
    """

    p99_ms: float | None = None
    errors: float | None = None

    @property
    def description(self) -> str:
        """The objective as text: `p99 latency within 500 ms, at most 0.1 % errors`."""
        latency = [] if self.p99_ms is None else [f"p99 latency within {self.p99_ms:,.9g} ms"]
        return ", ".join([*latency, *([] if self.errors is None else [f"at most {self.errors:.9g} % errors"])])
