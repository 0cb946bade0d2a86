"""Print the output of destroy, host.exec and host.restart."""

from __future__ import annotations

import json
import sys
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from threading import Lock
from typing import Any

from ...common.errors import HostError
from ...common.formatting import format_bytes, pluralize
from ...common.frames import LineDecoder
from ...config.model.cluster import Host
from ...session.console.output import print_errors, print_message, print_table
from ...session.ssh.remote import Remote
from .clean import CleanResult, Footprint
from .destroy import DestroyPlan
from .maintenance.checks import CADDY_UNIT, CONSUL_UNIT, ORCHESTRATOR_UNIT, is_managed_unit
from .maintenance.restart import RestartPlan

_MAX_OUTPUT_BYTES = 1 << 24  # per stream in a JSON record; longer output loses its beginning


def show_destroy_plan(hosts: Sequence[Host], plan: DestroyPlan, *, volumes: bool) -> None:
    """Print a table of the hosts, followed by what will be deleted, retained and restored."""
    print_table(
        ["host", "roles", "data", "volumes"],
        [
            [
                h.name,
                " ".join(h.roles),
                _data_cell(plan.footprints.get(h.name)),
                _volumes_cell(plan.footprints.get(h.name)),
            ]
            for h in hosts
        ],
    )
    for line in destroy_notes(plan, volumes=volumes):
        print_message(line)
    print_errors(*plan.unreachable.values())


def _data_cell(footprint: Footprint | None) -> str:
    if footprint is None:
        return "unknown"
    return format_bytes(sum(size for _, size in footprint.data)) if footprint.is_present else "not deployed"


def _volumes_cell(footprint: Footprint | None) -> str:
    names = [f"{path.rpartition('/')[2]} {format_bytes(size)}" for path, size in footprint.volumes] if footprint else []
    return ", ".join(names) or "-"


def destroy_notes(plan: DestroyPlan, *, volumes: bool) -> Iterator[str]:
    """Yield the notes that follow the table."""
    if any(footprint.is_present for footprint in plan.footprints.values()):
        yield "permanently deleted: Consul's data and snapshots, the services' state directories, Caddy's certificates"
    count = sum(len(footprint.volumes) for footprint in plan.footprints.values())
    total = format_bytes(sum(size for footprint in plan.footprints.values() for _, size in footprint.volumes))
    if count and volumes:
        yield f"permanently deleted: {pluralize(count, 'volume')}, {total}. To save one first: inv volume.backup NAME FILE"
    elif count:
        yield f"{pluralize(count, 'volume')} ({total}) will stay in /var/lib/nexus-volumes; --volumes deletes them too"
    for name, footprint in plan.footprints.items():
        for path, size in footprint.backups:
            yield f"{name}: the backups in {path} ({format_bytes(size)}) will stay; keep the cluster's secrets to read them"
        if footprint.restored_files:
            yield f"{name}: original files will be restored: {', '.join(footprint.restored_files)}"
        if footprint.installed_docker:
            yield f"{name}: Docker was installed by a deploy, and will be removed unless something else uses it"


def show_leftovers(cleaned: Mapping[str, CleanResult]) -> None:
    """Print one line for each item that remains on a host."""
    for name, outcome in cleaned.items():
        for line in outcome.leftovers:
            print_message(f"{name}: not removed: {line}")


def destroy_plan_json(host: Host, plan: DestroyPlan) -> dict[str, Any]:
    """Return the host's record for `destroy --json`. Scripts rely on these keys."""
    record: dict[str, Any] = {"name": host.name, "roles": host.roles}
    if host.name in plan.unreachable:
        return {**record, "state": "not reached", "error": plan.unreachable[host.name].message}
    footprint = plan.footprints[host.name]
    return {
        **record,
        "state": "there" if footprint.is_present else "nothing",
        "data": dict(footprint.data),
        "volumes": dict(footprint.volumes),
        "backups": dict(footprint.backups),
        "restored_files": list(footprint.restored_files),
        "docker": footprint.installed_docker,
    }


def destroy_result_json(
    host: Host, plan: DestroyPlan, cleaned: Mapping[str, CleanResult], errors: Mapping[str, HostError]
) -> dict[str, Any]:
    """Return the host's record after the destroy, in which `state` is `clean`, `nothing`, `failed` or `not reached`."""
    record = destroy_plan_json(host, plan)
    if host.name in errors:
        return {**record, "state": "failed", "error": errors[host.name].message}
    if host.name in cleaned:
        return {**record, "state": "clean", "leftovers": list(cleaned[host.name].leftovers)}
    return record


class PrefixedOutput:
    """Line-by-line output for `host.exec`, prefixed with the host name. stdout and stderr stay separate.

    `on_broken_pipe` is called when the reader has closed the pipe.
    """

    def __init__(self, names: Collection[str], on_broken_pipe: Callable[[], object]) -> None:
        self._width, self._on_broken_pipe, self._lock = max(map(len, names)), on_broken_pipe, Lock()
        self._lines: Mapping[tuple[str, bool], LineDecoder] = defaultdict(LineDecoder)

    def write(self, host: str, is_error: bool, chunk: bytes) -> None:
        """Print the complete lines in a chunk of output. Thread-safe."""
        self._print(host, is_error, self._lines[host, is_error].feed(chunk))

    def done(self, remote: Remote, _: int | HostError) -> None:
        for is_error in (False, True):
            self._print(remote.host.name, is_error, self._lines[remote.host.name, is_error].flush())

    def _print(self, host: str, is_error: bool, lines: Sequence[str]) -> None:
        text = "".join(f"{host:<{self._width}}  {line}\n" for line in lines)
        with self._lock:
            try:
                print(text, end="", file=sys.stderr if is_error else sys.stdout, flush=True)
            except BrokenPipeError:
                self._on_broken_pipe()


class JsonOutput:
    """JSON output for `host.exec`: one line per host as it finishes, with "host", "code", "stdout" and "stderr".

    If the program did not run or the connection was lost, "code" is null, and "error" and "hint" are added.
    """

    def __init__(self) -> None:
        self._output: dict[tuple[str, bool], bytearray] = defaultdict(bytearray)

    def write(self, host: str, is_error: bool, chunk: bytes) -> None:
        """Buffer a chunk of output. Thread-safe."""
        buffer = self._output[host, is_error]
        buffer += chunk
        if len(buffer) > 2 * _MAX_OUTPUT_BYTES:
            del buffer[:-_MAX_OUTPUT_BYTES]

    def done(self, remote: Remote, outcome: int | HostError) -> None:
        host = remote.host.name
        record: dict[str, object] = {"host": host, "code": None if isinstance(outcome, HostError) else outcome}
        for is_error, name in enumerate(("stdout", "stderr")):
            record[name] = self._output.pop((host, bool(is_error)), bytearray())[-_MAX_OUTPUT_BYTES:].decode(
                "utf-8", "replace"
            )
        if isinstance(outcome, HostError):
            record |= {"error": outcome.message, "hint": outcome.hint}
        print(json.dumps(record), flush=True)


def summarize_failures(codes: Mapping[str, int], errors: Collection[HostError]) -> str:
    """Return a line that lists the hosts where the program failed, or "" if it succeeded on all."""
    failed = [f"{host} (exit code {code})" for host, code in codes.items() if code]
    failed += [f"{error.host} (not run, or disconnected)" for error in errors]
    return f"failed on {len(failed)} of {len(codes) + len(errors)} hosts: {', '.join(failed)}" if failed else ""


def restart_notes(restart: RestartPlan, requested: Collection[str]) -> Iterator[str]:
    """Yield the notes to show before a restart. `requested` has the names of the hosts that the operator selected."""
    unit = restart.unit
    if missing := [name for name in requested if name not in restart.hosts]:
        yield f"{', '.join(missing)}: {unit} not found"
    for name, state in restart.hosts.items():
        if state.state != "active":
            yield f"{name}: {unit} is {state.state}, so this starts it"
    if not is_managed_unit(unit):
        yield f"{unit} is not managed by Nexus Ops: it is restarted without cluster safety checks"
    if unit == CADDY_UNIT:
        yield "open connections to a load balancer are dropped when it restarts"
    if unit == ORCHESTRATOR_UNIT and restart.last:
        yield f"{restart.last} is the primary: another manager takes over"
    if unit == CONSUL_UNIT:
        yield from _consul_restart_notes(restart)


def _consul_restart_notes(restart: RestartPlan) -> Iterator[str]:
    if restart.quorum is None:
        yield "Consul currently has no leader, so the quorum is not checked"
    elif needed := [name for name in restart.hosts if not restart.quorum.survives_without(name)]:
        yield f"Consul has no leader while {' or '.join(needed)} restarts; services keep running"
