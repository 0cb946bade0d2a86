"""What the cluster knows of each job: kv_schema.JOBS as the primary reads and writes it. Pure.

Each write asks that the key is still as it was read. So whatever two primaries believe of the time, one due time is
ordered once.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from ..shared import kv_schema
from ..shared.consul_api import decode_entry, encode_value

KEPT = 5  # runs of a job that are remembered
MAX_WHY = 300  # characters
NOW = "/now"  # behind a job's key: an operator wants a run at once
STOP = "/stop"  # suffix of a job's key: a request to stop a run


@dataclass(frozen=True, slots=True)
class Run:
    """A run that is ordered. id: its due time in unix seconds as text, or another one if an operator wanted it.

    due, at: unix s; at: when it was ordered
    """

    id: str
    due: float
    host: str
    at: float


@dataclass(frozen=True, slots=True)
class JobState:
    """schedule: by which `next` was worked out, at `at`; next: the first due time nobody has dealt with, in unix seconds;
    None: there is none, or `why` says what keeps it from being known. last: kv_schema.JOBS, newest first. index: of the key
    """

    schedule: Mapping[str, Any] = field(default_factory=dict)
    at: float = 0.0
    next: int | None = None
    why: str = ""
    run: Run | None = None
    last: tuple[Mapping[str, Any], ...] = ()
    index: int = 0

    def rests(self, schedule: Any, now: float) -> bool:
        """Whether there is surely nothing to do for it."""
        return self.schedule == schedule and self.run is None and self.next is not None and self.at <= now < self.next

    def with_end(self, run: Run, result: str, **fields: Any) -> JobState:
        """Without a run, and with this one among the last. `result`, `fields`: see kv_schema.JOBS."""
        entry = {"due": run.due, "host": run.host, "result": result, "why": "", **fields}
        entry["why"] = str(entry["why"])[:MAX_WHY]
        return replace(self, run=None, last=(entry, *self.last)[:KEPT])

    def with_skipped(self, due: float, result: str, why: str) -> JobState:
        """With a due time at which nothing ran among the last. Of several in a row only the newest stays."""
        before = self.last[1:] if self.last and self.last[0].get("result") == result else self.last
        return replace(self, last=({"due": due, "host": None, "result": result, "why": why[:MAX_WHY]}, *before)[:KEPT])

    def operation(self, name: str) -> dict[str, Any]:
        """Writes it, if the key is still as it was read."""
        value = {f: v for f, v in asdict(self).items() if f != "index"}
        return {"Verb": "cas", "Key": kv_schema.JOBS + name, "Value": encode_value(value), "Index": self.index}


def read_jobs(entries: Iterable[Mapping[str, Any]]) -> tuple[dict[str, JobState], frozenset[str]]:
    """The states by name, and the jobs of which an operator wants a run now. A damaged state is one that knows nothing."""
    states, wanted = {}, set()
    for entry in entries:
        name = str(entry["Key"]).removeprefix(kv_schema.JOBS)
        if name.endswith(NOW):
            wanted.add(name.removesuffix(NOW))
        elif not name.endswith(STOP):
            states[name] = _state(decode_entry(entry), int(entry["ModifyIndex"]))
    return states, frozenset(wanted)


def read_stop_requests(entries: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Return job name -> due time of the run to stop. A request names its run, so that it cannot stop a later one."""
    keys = ((str(entry["Key"]).removeprefix(kv_schema.JOBS), entry) for entry in entries)
    return {key.removesuffix(STOP): decode_entry(entry) for key, entry in keys if key.endswith(STOP)}


def _state(value: Any, index: int) -> JobState:
    try:
        run = value["run"] and Run(str(value["run"]["id"]), *(value["run"][f] for f in ("due", "host", "at")))
        last = tuple(entry for entry in value["last"] if isinstance(entry, dict))
        next_ = None if value["next"] is None else int(value["next"])
        return JobState(value["schedule"], float(value["at"]), next_, str(value["why"]), run or None, last, index)
    except (KeyError, TypeError, ValueError, OverflowError):
        return JobState(index=index)
