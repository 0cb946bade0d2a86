"""A compact notation for inputs and outputs of the placement planner."""

from __future__ import annotations

from nexus_agents.orchestrator.placement.model import Action, DesiredService, Instance, ObservedState, Worker
from nexus_agents.protocol.reports import InstanceState


def worker(text: str) -> Worker:
    """Parse a worker: a name followed by marks, such as `w1` or `w1:zone=a:flaps`.

    Marks are `dead`, `unreachable`, `flaps`, `paused`, `drained`, `LABEL=VALUE` and `downtime` (drained even if that
    stops the last instance of a service).
    """
    name, *marks = text.split(":")
    labels = dict(m.split("=") for m in marks if "=" in m)
    downtime = "downtime" in marks
    return Worker(
        name,
        "dead" not in marks,
        labels,
        "flaps" in marks,
        "drained" in marks or downtime,
        downtime,
        "paused" in marks,
        reachable="unreachable" not in marks,
    )


def observed(workers: str, assignments: str = "") -> ObservedState:
    """Parse space-separated workers and assignments.

    Assignments: `web@w1` (revision r1, passing), `web@w1:r2`, `web@w1:r2!looping` (not passing), `web@w1?` (no report).
    """
    placed: dict[str, dict[str, str]] = {}
    instances = {}
    for text in assignments.split():
        instance, _, state = text.rstrip("?").partition("!")
        instance, _, revision = instance.partition(":")
        service, host = instance.split("@")
        placed.setdefault(host, {})[service] = revision or "r1"
        if not text.endswith("?"):
            instances[service, host] = Instance(revision or "r1", not state, InstanceState(state or "running"))
    return ObservedState({w.name: w for w in map(worker, workers.split())}, placed, instances)


def desired_services(notation: str) -> dict[str, DesiredService]:
    """Parse space-separated services, such as `web=2`, `web:r2=all` or `web=2/zone=a`."""
    services = {}
    for text in notation.split():
        service, *labels = text.split("/")
        name, count = service.split("=")
        name, _, revision = name.partition(":")
        replicas = None if count == "all" else int(count)
        services[name] = DesiredService(name, revision or "r1", replicas, dict(label.split("=") for label in labels))
    return services


def action_texts(actions: tuple[Action, ...]) -> list[str]:
    """Format each action like `place web w1`."""
    return [f"{a.kind} {a.instance} {a.host}" for a in actions]
