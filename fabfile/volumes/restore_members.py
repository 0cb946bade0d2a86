"""Continue a replicated database from one restored copy.

The copy starts a new generation, which the other members join. A member that is absent needs no fence: it cannot commit
alone, no proxy of the new generation uses it, and it sets its data aside when it returns.
"""

from __future__ import annotations

import time
from dataclasses import replace

from nexus_agents.protocol import keys
from nexus_agents.protocol.volumes import members_by_host

from ..common.errors import RefusedError
from ..common.refusals import Refusal
from ..config.model.postgres import Database, find_databases
from ..consul_client.published_services import desired_services_value, fetch_published_services, parse_published
from .operations import VolumeContext
from .seeds import next_generation, retire_copies, write_seed

_MAX_ATTEMPTS = 10  # to write the specs, whose key all applications share


def fetch_unchanged_database(context: VolumeContext, volume: str) -> Database:
    """Return the volume's database. Raises RefusedError if it has been deployed or restored since the survey."""
    name = context.survey.group(volume)
    database = find_databases(fetch_published_services(context.servers).services.values()).get(name)
    if database is None or members_by_host(database.members, volume) != context.survey.members(volume):
        raise _changed_error(name)
    return database


def start_generation(context: VolumeContext, volume: str, host: str) -> None:
    """Make the host's copy the only current one. The caller holds the application's lock and the volume."""
    database = fetch_unchanged_database(context, volume)
    assert database.layout is not None  # noqa: S101  the volume has members
    layout = replace(database.layout, generation=next_generation(time.time(), database.layout.generation))
    write_seed(context.fleet[host], volume, layout.generation)
    _publish(context, database.with_layout(layout))
    others = [context.fleet[other] for other in context.survey.available_members(volume) if other != host]
    retire_copies(others, volume, context.report, context.users(volume).services)


def _publish(context: VolumeContext, database: Database) -> None:
    for _ in range(_MAX_ATTEMPTS):
        entry = context.kv_store.get(keys.DESIRED_SERVICES)
        published = parse_published({entry.key: entry.value})
        if database.name not in published.services:
            break
        specs = {**published.services, **{spec.name: spec for spec in database.specs}}
        if context.kv_store.put(entry.key, desired_services_value(specs, published.unreadable), index=entry.index):
            return
    raise _changed_error(database.name)


def _changed_error(name: str) -> RefusedError:
    return RefusedError(Refusal.CONCURRENT_CHANGE, f"{name}: another process has changed it", "run the same command again")
