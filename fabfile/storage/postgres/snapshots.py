"""Keep a snapshot from changing where a replicated database's data is. This module does no I/O.

The hosts and the generation in its specs describe the present data, as a volume's placement does. Older ones could start
members on stale copies.
"""

from __future__ import annotations

from dataclasses import replace

from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.protocol.view import KvView

from ...config.model.application import application_in
from ...config.model.postgres import find_databases
from ...session.consul_client.published_services import desired_services_value, parse_published


def unrestorable_databases(current: KvView, old: KvView) -> set[str]:
    """Return the databases that have another generation than in the snapshot, or had members and were removed."""
    if keys.DESIRED_SERVICES not in current:  # new managers compare the snapshot with the workers instead
        return set()
    present, saved = parse_published(current), parse_published(old).services
    generations = {name: spec.generation for name, spec in present.services.items()}
    return {name for name, spec in saved.items() if not spec.is_member and spec.generation != generations.get(name, 0)}


def with_present_layouts(current: KvView, old: KvView) -> KvView:
    """Return the snapshot's values with the members' present hosts, and with `unrestorable_databases` as they are now."""
    present, saved, kept = parse_published(current), parse_published(old), unrestorable_databases(current, old)

    def is_kept(spec: ServiceSpec) -> bool:
        return spec.entry_name in kept

    specs = {name: spec for name, spec in saved.services.items() if not is_kept(spec)}
    running = find_databases(present.services.values())
    for name, database in find_databases(specs.values()).items():
        if name in running and (layout := running[name].layout):
            specs |= {spec.name: spec for spec in database.with_layout(layout).specs}
    specs |= {name: spec for name, spec in present.services.items() if is_kept(spec)}
    if specs == saved.services:
        return old
    # Without a spec or this mark, the primary would stop members that a recovery has left running.
    withheld = {name: app for name, app in present.unreadable.items() if name in saved.services and name not in specs}
    values: dict[str, bytes] = {
        **old.raw,
        keys.DESIRED_SERVICES: encode(desired_services_value(specs, {**saved.unreadable, **withheld})),
    }
    for app, record in saved.records.items():
        settings = {name: own for name, own in record.settings.items() if name in specs and not is_kept(specs[name])}
        settings |= {n: own for n, own in application_in(present, app).settings.items() if n in specs and is_kept(specs[n])}
        values[keys.APPLICATIONS.of(app)] = encode(replace(record, settings=settings))
    return KvView.from_raw(values, old)
