"""Separate real errors in unit logs from known harmless ones.

Not every line logged as an error indicates a problem. `HARMLESS_PATTERNS` lists the exceptions, each with its reason.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from ..common.formatting import sanitize_line

TOKEN_TTL = 30.0  # seconds for which a Consul agent may cache that a token is unknown (acl_token_ttl)
QUIET_PERIOD = 60.0  # seconds without a matching line after which an outage counts as resolved
_MAX_LINE_LENGTH = 300  # characters


@dataclass(frozen=True, slots=True)
class LogLine:
    """One journal message and the unit that logged it."""

    unit: str
    text: str


@dataclass(frozen=True, slots=True)
class HarmlessPattern:
    """A kind of error line that does not indicate a problem.

    Attributes:
        unit: The unit that logs it, or None for any unit.
        pattern: A regular expression to search for.
        reason: Why it is harmless.
        only_after_deploy: It is harmless only within `TOKEN_TTL` after a deploy.
        only_if_resolved: It is harmless only if it is older than `QUIET_PERIOD`.
    """

    unit: str | None
    pattern: str
    reason: str
    only_after_deploy: bool = False
    only_if_resolved: bool = False

    def matches(self, line: LogLine) -> bool:
        return self.unit in (None, line.unit) and re.search(self.pattern, line.text) is not None


# Errors that Consul logs while a host boots, a manager is down, or a leader election is in progress.
_OUTAGE_PATTERN = (
    "No known Consul servers|No cluster leader|No path to datacenter|node is not the leader|leadership lost|in legacy mode|"
    "Raft leader not found|rpc error getting client|stream closed|EOF|dial tcp|connection reset by peer|i/o timeout|"
    "broken pipe|keepalive failed|Unknown (check|service) "
)
HARMLESS_PATTERNS = (
    # Caddy's App.Stop cancels the shutdown context of its servers when it returns. Open connections still complete.
    HarmlessPattern(
        "caddy.service", "(server|listener) shutdown.*context canceled", "a reload does not wait for old connections"
    ),
    HarmlessPattern(
        "caddy.service", "looking up info for HTTP challenge", "another load balancer requested the certificate"
    ),
    HarmlessPattern("caddy.service", "unknown object ID 'nexus-", "the balancer agent checked for its configuration"),
    HarmlessPattern("consul.service", r"Catalog\.Register.*Permission denied", "only managers may write to the catalog"),
    HarmlessPattern("consul.service", "Failed fallback (TCP )?ping.*i/o timeout", "a gossip probe lost a packet"),
    HarmlessPattern(None, "ACL not found", "a new token may not have reached an agent yet", only_after_deploy=True),
    HarmlessPattern("consul.service", _OUTAGE_PATTERN, "a host or the leader was temporarily down", only_if_resolved=True),
)


def journal_range(age: float | None) -> list[str]:
    """Return journalctl's options for the last `age` seconds, or since boot if None. They are immune to clock skew."""
    # Rounding up would include the errors that a unit logs while the deploy's last step restarts it.
    return ["-b"] if age is None else ["--since", f"-{max(0, int(age * 1000))}ms"]


def parse_log_lines(output: bytes) -> list[LogLine]:
    """Parse the output of `journalctl -o json`. The unit is in _SYSTEMD_UNIT, or in UNIT for systemd's own messages."""
    return [_parse_line(text) for text in output.decode("utf-8", "replace").split("\n") if text.strip()]


def _parse_line(text: str) -> LogLine:
    """Parse one journal entry. Any other text is returned as a line of an unknown unit."""
    try:
        entry = json.loads(text)
    except (ValueError, RecursionError):
        entry = None
    if not isinstance(entry, dict):
        return LogLine("?", sanitize_line(text.strip()))
    unit = entry.get("UNIT") or entry.get("_SYSTEMD_UNIT") or "?"
    return LogLine(str(unit), sanitize_line(_decode_message(entry.get("MESSAGE")).strip()))


def _decode_message(value: Any) -> str:
    """Decode a MESSAGE field, which journalctl prints as a list of bytes if it is not valid UTF-8."""
    if isinstance(value, list) and all(isinstance(n, int) and 0 <= n < 256 for n in value):
        return bytes(value).decode("utf-8", "replace")
    return value if isinstance(value, str) else ""


def classify_log_lines(
    lines: Sequence[LogLine], late: Sequence[LogLine], recent: Sequence[LogLine] = ()
) -> tuple[list[LogLine], list[HarmlessPattern]]:
    """Split error lines into real errors and harmless ones.

    Args:
        lines: All error lines.
        late: Those logged more than `TOKEN_TTL` after the deploy.
        recent: Those logged within the last `QUIET_PERIOD`.

    Returns:
        The real errors, and the matching pattern of each harmless line.
    """
    errors, harmless = [], []
    too_late, too_new = set(late), set(recent)
    for line in lines:
        matching = (h for h in HARMLESS_PATTERNS if h.matches(line))
        rule = next(
            (
                h
                for h in matching
                if line not in (too_late if h.only_after_deploy else too_new if h.only_if_resolved else ())
            ),
            None,
        )
        if rule is None:
            errors.append(line)
        else:
            harmless.append(rule)
    return errors, harmless


def summarize_log_errors(errors: Sequence[tuple[str, LogLine]], harmless: Sequence[HarmlessPattern]) -> str:
    """Summarize `errors`, pairs of host name and line, as `3 lines (m1 caddy.service 2, …), latest: …`.

    If there are none, list the reasons of the harmless lines.
    """
    if errors:
        counts = Counter(f"{host} {line.unit}" for host, line in errors)
        host, last = errors[-1]
        breakdown = ", ".join(f"{source} {count}" for source, count in counts.items())
        lines = "1 line" if len(errors) == 1 else f"{len(errors)} lines"
        return f"{lines} ({breakdown}), latest: {host} {last.unit}: {last.text[:_MAX_LINE_LENGTH]}"
    if harmless:
        reasons = Counter(rule.reason for rule in harmless)
        return "none, except harmless ones: " + "; ".join(f"{count} because {reason}" for reason, count in reasons.items())
    return "none"
