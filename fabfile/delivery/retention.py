"""Read from Consul which versions of services the hosts must retain."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.codec import try_decode
from nexus_agents.protocol.spec import DesiredServices

from ..common.errors import HostError
from ..config.model.service import Published
from ..consul_client.kv import KvStore, values_by_key
from ..ssh.remote import Remote


def read_key_trees(servers: Iterable[Remote], prefixes: Iterable[str]) -> dict[str, bytes] | None:
    """Read the values below the prefixes in one transaction, by key. Returns None if no server responds."""
    try:
        return values_by_key(KvStore(servers).get_prefixes(prefixes))
    except HostError:
        return None


def with_running_services(published: Published, values: Mapping[str, bytes]) -> Published:
    """If the published specs are lost or corrupt, list the assigned services as unreadable, so that they have an owner.

    `values` has the KV values by key, including the assignments.
    """
    if published.services or try_decode(DesiredServices, values.get(keys.DESIRED_SERVICES)) is not None:
        return published
    assignments = (try_decode(Assignment, value) for key, value in values.items() if key.startswith(keys.ASSIGNMENTS))
    return replace(published, unreadable={spec.name: spec.app for a in assignments if a for spec in a.services.values()})
