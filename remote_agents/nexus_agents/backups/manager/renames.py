"""Carry a repository's ledger, status and failed drills over to a destination that was renamed in hosts.yml."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from ...protocol import keys
from .store import State, Store


def follow_renames(store: Store, state: State, repositories: Collection[tuple[str, str]]) -> bool:
    """Move the keys of one repository that has a new name, or return False if none has. Raises ConsulError.

    Args:
        repositories: The volume and the destination of each repository that the policies name.
    """
    known = {name.partition("/")[::2] for name in state.values.keys_of(keys.REPOSITORY_STATUS)}
    added = sorted(set(repositories) - known)
    for volume, old in sorted(known - set(repositories)) if added else ():
        if not (ledger := store.ledger(volume, old)):
            continue
        if new := next((to for name, to in added if name == volume and _is_in(state, to, ledger.url)), None):
            changes: dict[str, object] = {
                keys.REPOSITORY_LEDGERS.of(volume, old): None,
                keys.REPOSITORY_STATUS.of(volume, old): None,
                keys.REPOSITORY_LEDGERS.of(volume, new): ledger,
                keys.REPOSITORY_STATUS.of(volume, new): state.status(volume, old),
            }
            if drill := (record := state.drill_record(volume)).failed.get(old):
                failed = {**record.without_failures([old]).failed, new: replace(drill, destination=new)}
                changes[keys.DRILL_RECORDS.of(volume)] = replace(record, failed=failed)
            store.write(changes)
            return True
    return False


def _is_in(state: State, destination: str, url: str) -> bool:
    """Return whether a repository's URL is in the destination. A host has at most one destination."""
    location = state.policies.locations.get(destination, "")
    if url.startswith("s3:"):
        return url.rpartition("/")[0] == f"s3:{location}"
    host = state.hosts.get(location.partition(":")[0])
    return host is not None and url.startswith(f"rest:http://{host.address}:")
