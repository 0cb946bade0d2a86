"""Find the services that answer most requests with 5xx. Visitors can cause errors, so the result is only reported."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from .codec import wire

WINDOW = 300.0  # seconds
MIN_REQUESTS = 20  # in the window, at all load balancers together


@dataclass(frozen=True, slots=True)
class ResponseCount:
    """The number of responses, and of those with a 5xx status."""

    requests: int = 0
    errors: int = 0

    def describe(self) -> str:
        """Return a clause that follows the service's name."""
        return f"answered {self.errors} of {self.requests} requests with 5xx in the last {WINDOW / 60:.0f} minutes"


@dataclass(frozen=True, slots=True, kw_only=True)
class RecentResponses:
    """One load balancer's counts for the last WINDOW, by service. It writes them below `keys.RESPONSES`."""

    services: Mapping[str, ResponseCount] = field(default_factory=dict, metadata=wire(lenient=True, skip_invalid=True))


def failing_services(reports: Iterable[RecentResponses]) -> dict[str, ResponseCount]:
    """Add up the reports of the live load balancers, and return the services with more errors than other responses."""
    totals: dict[str, ResponseCount] = {}
    for report in reports:
        for name, count in report.services.items():
            total = totals.get(name, ResponseCount())
            totals[name] = ResponseCount(total.requests + count.requests, total.errors + count.errors)
    return {name: total for name, total in totals.items() if MIN_REQUESTS <= total.requests < 2 * total.errors}
