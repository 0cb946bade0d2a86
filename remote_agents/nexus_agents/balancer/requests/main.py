"""Print the requests that the `RequestQuery` on stdin selects, as one JSON list per line."""

from __future__ import annotations

import json
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from pathlib import Path

from ...common import runtime
from ...protocol.codec import decode
from ...protocol.requests import MAX_REQUESTS, LoggedRequest, PathSummary, RequestQuery
from ..agent import LastGoodInput
from ..caddy.config import validate_routes
from ..routes import Route, order_routes
from .files import follow_log, list_logs, read_log
from .selection import describe, select, summarize

_SETTINGS = Path("/etc/nexus/balancer.json")
_MAX_FOLLOW = 60.0  # seconds


def answer(query: RequestQuery, log: Path, routes: Sequence[Route]) -> Iterator[Iterable[LoggedRequest | PathSummary]]:
    """Yield the answer in batches. Requests are in the order of the log."""
    since = runtime.wall_time() + query.since if query.since < 0 else query.since
    if query.follow:
        for lines in follow_log(log, since, min(query.follow, _MAX_FOLLOW)):
            yield map(describe, select(lines, query, since, routes))
        return
    files = (select(chain.from_iterable(read_log(path, since)), query, since, routes) for path in list_logs(log, since))
    if query.summarizes:
        yield summarize(chain.from_iterable(files))
        return
    newest, limit = list[LoggedRequest](), min(query.limit, MAX_REQUESTS)
    while len(newest) < limit and (found := next(files, None)):
        newest[:0] = map(describe, deque(found, limit - len(newest)))
    yield newest


def main() -> int:
    """Answer the query, and return the exit code."""
    query, settings = decode(RequestQuery, sys.stdin.buffer.readline()), json.loads(_SETTINGS.read_bytes())
    if query.is_exact and not settings.get("hold"):  # an empty answer would suggest that there were no requests
        sys.stderr.write("this Caddy is too old to log the service of a request, so only an operator can list them\n")
        return 1
    last = LastGoodInput(Path(settings["state"])).load()
    for batch in answer(query, Path(settings["access_log"]), order_routes(validate_routes(last.routes if last else ())[0])):
        sys.stdout.writelines(json.dumps(row) + "\n" for row in batch)
        sys.stdout.flush()
    return 0
