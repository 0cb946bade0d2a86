"""Protect running services when the managers start without their previous state."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Any

from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.codec import try_from_data
from nexus_agents.protocol.network import NetworkTable
from nexus_agents.protocol.routes import RouteTable
from nexus_agents.protocol.view import KvView

from ...common.errors import MultipleErrors, RefusedError
from ...common.refusals import Refusal
from ...common.scripts import load_shell_script
from ...session.consul_client.kv import KvStore
from ...session.consul_client.stored_state import HostDiskState, find_orphaned_workers, initial_epoch
from ...session.ssh.fleet import for_each_host
from ...session.ssh.remote import Remote

SERVICES_UNKNOWN = "the managers are new and have no record of the services"  # the restore benchmark expects this error


def read_disk_states(remotes: Iterable[Remote]) -> dict[str, HostDiskState]:
    """Read the cluster state that the hosts have saved on disk. Unreachable hosts are omitted."""
    return for_each_host(remotes, _read_disk_state)[0]


def _read_disk_state(remote: Remote) -> HostDiskState:
    epoch, assignment_data, route_data, network_data = (
        _parse_state_line(line) for line in f"{run_orchestrator_script(remote, 'state')}\n\n\n".split("\n")[:4]
    )
    assignment, table = try_from_data(Assignment, assignment_data), try_from_data(RouteTable, route_data)
    return HostDiskState(
        max(try_from_data(int, epoch) or 0, assignment.epoch if assignment else 0),
        assignment.services if assignment else None,
        table.routes if table else (),
        try_from_data(NetworkTable, network_data.get("table")) if isinstance(network_data, dict) else None,
    )


def _parse_state_line(text: str) -> Any:
    """Parse a line of JSON. Returns None for a corrupt line, which the agents also ignore."""
    try:
        return json.loads(text or "null")
    except ValueError, RecursionError:
        return None


def run_orchestrator_script(remote: Remote, verb: str, *args: str) -> str:
    """Run orchestrator.sh and return its output. All of its verbs are idempotent."""
    return remote.run_script(load_shell_script("orchestrator"), "", verb, *args, repeat=True).stdout.decode(
        "utf-8", "replace"
    )


def seed_epoch(managers: Sequence[Remote], all_hosts: Iterable[Remote]) -> int | None:
    """Before new managers first start, make them continue from the epochs that the workers have seen.

    Returns:
        The initial epoch, or None if the managers do not need one.
    """
    epoch = initial_epoch(read_disk_states(all_hosts), [remote.host.name for remote in managers])
    if epoch is not None:
        _, errors = for_each_host(managers, lambda remote: run_orchestrator_script(remote, "epoch", str(epoch)))
        if errors:
            raise MultipleErrors(errors)
    return epoch


def require_no_orphaned_workers(values: KvView, workers: Iterable[Remote]) -> None:
    """Raise RefusedError if workers run services that the managers have no record of and would place again.

    `values` must include the published services and the assignments.
    """
    if keys.DESIRED_SERVICES not in values and (names := find_orphaned_workers(values, read_disk_states(workers))):
        raise RefusedError(
            Refusal.ORPHANED_SERVICES,
            f"{SERVICES_UNKNOWN} on {', '.join(names)}: they keep running, and nothing was published",
            "inv snapshot.restore FILE; if there is no snapshot at all: inv snapshot.restore none",
        )


def read_service_keys(store: KvStore) -> KvView:
    """Return the KV entries of the published services or, if there are none, the workers' assignments."""
    return store.get_prefix(keys.DESIRED_SERVICES) or store.get_prefix(keys.ASSIGNMENTS)
