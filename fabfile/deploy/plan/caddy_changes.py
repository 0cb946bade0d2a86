"""Describe what a Caddy upgrade changes for sites, where the load balancer's configuration cannot prevent it."""

from __future__ import annotations

import re

from ...session.artifacts.model import VersionNumbers

# The first release with each change. Caddy's list of allowed header names cannot allow all of them: it has only exact names
# and prefixes, and drops their spellings with hyphens instead.
_CHANGES: tuple[tuple[VersionNumbers, str], ...] = (
    (
        (2, 11, 4),
        "drops request headers with an underscore in their name, such as api_key; "
        "make clients send hyphens first, or stay on 2.11.3 or older",
    ),
    ((2, 11, 5), "drops request headers with a dot in their name"),
    ((2, 11, 8), "refuses a request with over 500 header lines"),  # the default of Go 1.27
    (
        (2, 11, 8),
        "forwards a request's trailers unfiltered; "
        "a server that merges them into the headers would accept a forged X-Forwarded-For or forward_auth header",
    ),
    ((2, 11, 8), "no longer redirects a static file's path with a trailing slash, such as /about.html/"),
)
_RESTART = "the load balancers restart Caddy one at a time, and each fails its requests for about a second"


def describe_caddy_changes(current: str | None, desired: str) -> list[str]:
    """Return the warnings for a change between two versions such as `2.11.2`. If `current` is unknown, none is omitted."""
    before, after = _parse_version(current or ""), _parse_version(desired)
    changes = [f"Caddy {desired} {change}" for since, change in _CHANGES if before < since <= after]
    return changes if before == after else [_RESTART, *changes]


def _parse_version(text: str) -> tuple[int, ...]:
    """Return the numbers of a version. Other text has none, which sorts before every version."""
    match = re.match(r"v?(\d+)\.(\d+)\.(\d+)", text)
    return tuple(map(int, match.groups())) if match else ()
