"""What a cluster knows after a snapshot was restored. Pure.

People's wishes come back: what services.yml wanted, and all keys that are not ours. What is a fact stays as it is now: what
runs where, where data lie, which epochs there have been, who is locked out. `restored_archive` makes one snapshot of both.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

OURS, EPOCH, PLACEMENT = "nexus/", "nexus/epoch", "nexus/placement/"
WANTED, ROUTES = "nexus/wanted/services", "nexus/services/routes"
REPORTS, VOLUMES, JOBS, RELEASES = "nexus/report/", "nexus/volumes/", "nexus/jobs/", "nexus/release/"
WISHES = ("nexus/wanted/", "nexus/services/", "nexus/before/", "nexus/scale")
MEMORY = (VOLUMES, JOBS)  # also of the snapshot, where nothing newer is known
# Likewise, but only where the managers are new. Else drains, pauses and reboots have ended, old records were pruned.
EVENTS = "nexus/events/"
OF_THEN = (EVENTS, "nexus/audit/", "nexus/hosts/", "nexus/rounds/")
_OF_A_PRIMARY = ("nexus/primary", "nexus/beat", "nexus/promote")
LEAP = 100  # epochs that may have been given by those who cannot be asked, or who start while it goes on
UNHEARD = 10_000  # epochs of which no worker may have heard: it hears of one with the next order that changes
MAX_EPOCH = 10**9  # larger values are damaged
# How far a host's disk may be ahead of the managers' records: each loss of all managers adds UNHEARD. A larger lead is
# ignored, so that a compromised worker cannot use up the epochs.
MAX_LEAD = 100 * UNHEARD
Values = Mapping[str, bytes]  # of the KV store


@dataclass(frozen=True, slots=True)
class Remembered:
    """What a host has on its disk.

    epoch: the newest that it has seen; services: the orders of its worker, None: it has none; routes: those of its balancer
    """

    epoch: int = 0
    services: Mapping[str, Mapping[str, Any]] | None = None
    routes: Sequence[Any] = ()


Hosts = Mapping[str, Remembered]


def is_wish(key: str) -> bool:
    return not key.startswith(OURS) or key.startswith(WISHES)


def next_epoch(now: Values, old: Values, hosts: Hosts) -> int:
    """From which the epochs go on: beyond every one that anybody has seen."""
    return _newest_plausible(hosts, max(epoch_of(now), epoch_of(old))) + LEAP


def _newest_plausible(hosts: Hosts, trusted: int) -> int:
    """Return the newest of `trusted` and the hosts' epochs that are at most MAX_LEAD ahead of it."""
    return _newest([trusted, *(host.epoch for host in hosts.values() if host.epoch <= trusted + MAX_LEAD)])


def _newest(epochs: Iterable[object]) -> int:
    return max((e for e in epochs if type(e) is int and e < MAX_EPOCH), default=0)


def epoch_to_give(hosts: Hosts, managers: Iterable[str]) -> int | None:
    """What managers are to remember that start without any memory, while workers have seen an epoch; None: they know."""
    own = _newest(hosts[name].epoch for name in managers if name in hosts)
    newest = _newest_plausible(hosts, own)
    return newest + UNHEARD if newest > own else None


def forgotten(now: Values, hosts: Hosts) -> list[str]:
    """Workers with services of which the cluster knows nothing: its managers are new. Nothing may be published then, for
    they would be placed anew, those with data beside their data."""
    if WANTED in now:
        return []
    return sorted(name for name, host in hosts.items() if host.services and host.epoch > _order_epoch(now, name))


def epoch_of(values: Values) -> int:
    epochs = [json_of(values.get(EPOCH))]
    # Reports do not count, because workers write them.
    epochs += [mapping_of(json_of(value)).get("epoch") for key, value in values.items() if key.startswith(PLACEMENT)]
    return _newest(epochs)


def keys_after(now: Values, old: Values, hosts: Hosts) -> dict[str, bytes]:
    """The KV store after the restore: `now` before it, `old` as the snapshot has it, while no orchestrator runs."""
    epoch = next_epoch(now, old, hosts)
    after = {key: value for key, value in old.items() if is_wish(key)}
    after |= {key: value for key, value in now.items() if not is_wish(key) and key not in _OF_A_PRIMARY}
    memory = MEMORY if WANTED in now else (*MEMORY, *OF_THEN)
    for key, value in old.items():
        if key not in after and (key.startswith(memory) or _is_had(key)):
            after[key] = _without_operation(value)
        elif key.startswith(RELEASES) and "running" not in (_state(value), _state(after.get(key))):
            after[key] = value
    for host, remembered in hosts.items():
        if remembered.services is not None and remembered.epoch > _order_epoch(now, host):
            after |= _as_it_runs(host, remembered.services, epoch)
    if forgotten(now, hosts):
        after |= _as_published(after, hosts)
    return {**after, EPOCH: _text(epoch)}


def _as_published(after: Values, hosts: Hosts) -> dict[str, bytes]:
    """What services.yml wanted last, by those who carried it out: a version that is newer than the snapshot runs on."""
    services = dict(services_of(after))
    for host in sorted(hosts.values(), key=lambda h: h.epoch):
        services |= {name: spec for name, spec in (host.services or {}).items() if "run" not in spec}  # of a job
    routes = next((host.routes for host in hosts.values() if host.routes), None)
    found = {WANTED: _text({"digest": "", "services": services})}  # the next deploy publishes services.yml in its place
    return found | ({ROUTES: _text({"routes": routes})} if routes else {})


def _as_it_runs(host: str, services: Mapping[str, Mapping[str, Any]], epoch: int) -> dict[str, bytes]:
    """What the cluster has forgotten, and the worker knows: its orders, and that the data of its services are there."""
    volumes = {name for spec in services.values() for name in _volumes(spec)}
    return {
        f"{PLACEMENT}{host}/orders": _text({"epoch": epoch, "services": services}),
        **{VOLUMES + name: _text({"host": host, "hold": None}) for name in volumes},
        **{f"{REPORTS}{host}/volumes/{name}": _text(True) for name in volumes},
    }


def _volumes(spec: Mapping[str, Any]) -> list[str]:
    """Those that are on one host only."""
    if mapping_of(spec.get("replicas")).get("all"):
        return []
    return [v["source"] for v in spec.get("volumes", ()) if not v["source"].startswith("/") and not v.get("shared")]


def _order_epoch(values: Values, host: str) -> int:
    epoch = mapping_of(json_of(values.get(f"{PLACEMENT}{host}/orders"))).get("epoch")
    return epoch if type(epoch) is int else -1


def _is_had(key: str) -> bool:
    """Whether it says that a host has had data of a volume."""
    return key.startswith(REPORTS) and "/volumes/" in key


def _without_operation(value: bytes) -> bytes:
    """Nobody is at work any more on what was held, or ran, when the snapshot was taken."""
    known = json_of(value)
    if not isinstance(known, dict) or known.get("restoring"):
        return value
    ended = {name: None for name in ("hold", "run") if known.get(name)}
    return _text({**known, **ended}) if ended else value


def _state(value: bytes | None) -> object:
    return mapping_of(json_of(value)).get("state")


def services_of(values: Values) -> Mapping[str, Any]:
    return mapping_of(mapping_of(json_of(values.get(WANTED))).get("services"))


def json_of(value: bytes | None) -> Any:
    try:
        return json.loads(value or b"null")
    except (ValueError, RecursionError):
        return None


def mapping_of(value: Any) -> Mapping[str, Any]:
    return value if isinstance(value, dict) else {}


def _text(value: object) -> bytes:
    return json.dumps(value, sort_keys=True).encode()
