"""A fake of the worker's release_units module."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from nexus_agents.protocol.assignments import ReleaseState
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.worker.release_units import ReleaseRun, one_off_name

from . import runtime

__all__ = ["ReleaseRun", "list_runs", "one_off_name", "remove_release", "start_failure_reason", "start_release"]
RUN_DURATION = 1.0  # seconds


@dataclass(slots=True)
class Release:
    run: str
    started_at: float
    finished: bool = False


def _host() -> Any:
    return runtime.current_process().machine


def list_runs() -> dict[str, ReleaseRun]:
    return {
        name: ReleaseRun(
            release.run, ReleaseState.DONE if release.finished else ReleaseState.RUNNING, started_at=release.started_at
        )
        for name, release in _host().releases.items()
    }


def start_failure_reason(service: str) -> str:
    return ""


def start_release(spec: ServiceSpec, run_id: str, host: str) -> None:
    machine, name = _host(), spec.name
    release = machine.releases[name] = Release(run_id, runtime.now())
    machine.journal("release", f"{name} {spec.revision} started")

    def end() -> None:
        if machine.releases.get(name) is release:  # not stopped, and no power loss in the meantime
            release.finished = True
            machine.cluster.released.add((name, spec.revision))

    machine.scheduler.after(RUN_DURATION, end)


def remove_release(service: str) -> None:
    _host().releases.pop(service, None)
