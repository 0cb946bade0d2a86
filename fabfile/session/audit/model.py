"""Define, filter and format audit records."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, fields
from typing import Any

from ...common.formatting import format_exact_seconds, format_local_time

MAX_RECORDS = 500  # older records are pruned
DONE, FAILED = "done", "failed"
_MAX_TEXT_LENGTH = 500  # characters per text field


@dataclass(frozen=True, slots=True)
class AuditRecord:
    """One run of a command that changes the cluster. The field names are the keys of the stored JSON.

    Attributes:
        id: The record's key in Consul. IDs sort chronologically.
        at: The start time in Unix seconds, by the operator's clock.
        operator: The operator, such as `ann@laptop`, or the user who triggered a CI job.
        command: The command line, with secrets redacted.
        prompt: The prompt that the operator confirmed.
        via: The URL of the CI job.
        commit: The Git commit of the directory that contains hosts.yml, with a `+` if it has uncommitted changes.
        ended: The end time in Unix seconds. None while the command runs, and permanently if it was killed.
        outcome: `done`, `failed` or `interrupted`. A deploy key's change is `accepted`, whether or not its rollout succeeds.
        error: The error message, if the command failed.
    """

    id: str
    at: float
    operator: str
    command: str
    prompt: str = ""
    via: str = ""
    commit: str = ""
    ended: float | None = None
    outcome: str = ""
    error: str = ""

    def to_json(self) -> dict[str, Any]:
        """Return the fields that are set, with long text truncated."""
        values = {field.name: getattr(self, field.name) for field in fields(self)}
        return {
            name: value[:_MAX_TEXT_LENGTH] if isinstance(value, str) else value
            for name, value in values.items()
            if value not in ("", None)
        }

    def mentions_host(self, host: str) -> bool:
        """Return whether the host's name appears in the command line, the prompt or the error."""
        return re.search(rf"(?<![\w.-]){re.escape(host)}(?![\w-])", f"{self.command} {self.prompt} {self.error}") is not None


def parse_record(value: str | bytes | Mapping[str, Any]) -> AuditRecord | None:
    """Parse a record from JSON text or a decoded mapping. Returns None if it is invalid."""
    try:
        data = json.loads(value) if isinstance(value, (str, bytes)) else value
        texts = {f.name: str(data.get(f.name, "")) for f in fields(AuditRecord) if f.name not in ("at", "ended")}
        ended = data.get("ended")
        return (
            AuditRecord(**texts, at=float(data["at"]), ended=None if ended is None else float(ended))
            if texts["id"]
            else None
        )
    except ValueError, TypeError, KeyError, AttributeError, RecursionError:
        return None


def filter_records(records: Iterable[AuditRecord], since: float, host: str) -> list[AuditRecord]:
    """Return the records from `since` onwards that mention `host`, oldest first. An empty `host` matches all."""
    return sorted((r for r in records if r.at >= since and (not host or r.mentions_host(host))), key=lambda r: r.id)


def format_record(record: AuditRecord) -> tuple[str, ...]:
    """Format a record as a summary line, followed by indented lines for the prompt, the CI job and the error."""
    commit = f" ({record.commit})" if record.commit else ""
    if record.ended is None:
        status = "unfinished (still running, or killed)"
    elif record.outcome == "accepted":
        status = record.outcome
    else:
        status = f"{record.outcome} in {format_exact_seconds(round(max(0.0, record.ended - record.at), 1))}"
    details = (f"    {text}" for text in (record.prompt, record.via, record.error) if text)
    return (f"{format_local_time(record.at)}  {record.operator}{commit}  {record.command}: {status}", *details)


def keys_to_prune(keys: Collection[str]) -> list[str]:
    """Return the oldest keys that exceed MAX_RECORDS."""
    return sorted(keys)[: max(0, len(keys) - MAX_RECORDS)]


def identify_operator(env: Mapping[str, str], user: str, machine: str) -> tuple[str, str]:
    """Return a record's `operator` and `via`: the operator or the CI job's user, and the CI job's URL if there is one."""
    if env.get("GITHUB_ACTIONS") and env.get("GITHUB_ACTOR"):
        run_url = "{GITHUB_SERVER_URL}/{GITHUB_REPOSITORY}/actions/runs/{GITHUB_RUN_ID}"
        return f"{env['GITHUB_ACTOR']}@github", _substitute_env(run_url, env)
    if env.get("GITLAB_CI") and env.get("GITLAB_USER_LOGIN"):
        return f"{env['GITLAB_USER_LOGIN']}@gitlab", env.get("CI_JOB_URL", "")
    return f"{user}@{machine}", env.get("BUILD_URL", "") if env.get("JENKINS_URL") else ""


def _substitute_env(text: str, env: Mapping[str, str]) -> str:
    return re.sub(r"\{(\w+)\}", lambda match: env.get(match[1], ""), text)
