"""Define the messages with which the operator reads a load balancer's log of requests."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

MAX_REQUESTS = 100_000  # in one answer


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestQuery:
    """A selection of logged requests.

    Attributes:
        services: Empty selects all requests, including those that no service has handled.
        is_exact: Omit the lines that do not name their service, instead of assigning them by today's routes.
        since: The start in Unix seconds or, if negative, in seconds from the host's present.
        statuses: Prefixes of the status, such as `5` or `404`. Empty selects all.
        slower_than: In seconds.
        limit: How many of the newest requests to print.
        summarizes: Print a `PathSummary` for each path instead of the requests.
        follow: For how many seconds to print new requests. `limit` then does not apply.
    """

    services: tuple[str, ...] = ()
    is_exact: bool = False
    since: float = 0.0
    statuses: tuple[str, ...] = ()
    slower_than: float = 0.0
    limit: int = 100
    summarizes: bool = False
    follow: float = 0.0


class LoggedRequest(NamedTuple):
    """One request, which the host prints as a JSON list. A client has chosen `method`, `host` and `path`.

    Attributes:
        at: The Unix time at which the response ended.
        status: 0 if the client disconnected before the response.
        path: Without the query string.
        address: That of the instance. Empty if none has responded, or with a Caddy that does not log it.
    """

    at: float
    status: int
    seconds: float
    method: str
    host: str
    path: str
    client: str
    service: str
    address: str
    id: str


class PathSummary(NamedTuple):
    """The requests for similar paths, which the host prints as a JSON list. `errors` counts those with status 5xx."""

    service: str
    method: str
    host: str
    path: str
    requests: int
    errors: int
    seconds: float
    max_seconds: float
