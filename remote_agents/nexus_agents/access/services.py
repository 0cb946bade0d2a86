"""Serve a key's calls about this host, and about the instances of its application."""

from __future__ import annotations

import hashlib
import ipaddress
import json
import os
import re
import shutil
import struct
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from ..common import runtime
from ..protocol import calls, keys, naming
from ..protocol.access import HostSummary, Refused, key_holder
from ..protocol.archive import ArchiveRequest
from ..protocol.backup_runs import RunEvent
from ..protocol.backups import Failure
from ..protocol.call_messages import Container, ContainerScan, Instance, InstanceRevision, OnVolume, Options
from ..protocol.call_rows import Shell
from ..protocol.codec import encode, try_decode, try_from_data
from ..protocol.monitoring import WorkerStats
from ..protocol.requests import RequestQuery
from . import journal
from .artifacts import has_failing_pull, list_own_sources
from .caller import Caller
from .programs import agents_command, become, call_sent_handler, run_script

_INSTANCE = re.compile(r"[\w-]+(\.([0-9]{1,4}|release))?", re.ASCII)
_REVISION = re.compile(r"[\w.-]{1,80}", re.ASCII)
_RESTART_SECONDS = 600  # for which an announced restart is valid; it allows for the difference between two clocks
_PUBLIC_LOCK_FIELDS = ("id", "since", "expires")


def summarize_host(caller: Caller, _: None) -> int:
    """Print the `HostSummary`."""
    listing = subprocess.run(["ip", "-json", "addr", "show", "scope", "global"], capture_output=True, check=True).stdout
    entries = [(link["ifname"], entry) for link in json.loads(listing) for entry in link["addr_info"] if entry]
    summary = HostSummary(
        identity=Path("/etc/nexus/host.json").read_text(encoding="utf-8"),
        agents=hashlib.sha256(Path(sys.argv[0]).read_bytes()).hexdigest(),
        machine=os.uname().machine,
        bits=8 * struct.calcsize("P"),
        memory_kb=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") >> 10,
        has_docker=bool(shutil.which("dockerd") and shutil.which("docker")),
        addresses=tuple((device, entry["local"]) for device, entry in entries if entry["family"] == "inet"),
        ipv6_addresses=tuple(
            entry["local"]
            for _, entry in entries
            if entry["family"] == "inet6" and ipaddress.ip_address(entry["local"]).is_global
        ),
        sources=tuple(name for _, name in list_own_sources(caller.app)),
        has_failing_pull=has_failing_pull(caller.app),
    )
    print(encode(summary).decode())
    return 0


def read_cluster_lock() -> dict[str, str]:
    """Return the fields of the cluster lock on this host, which are empty unless it is held."""
    lines = run_script("lock", "show", stdout=subprocess.PIPE).stdout.decode("utf-8", "replace").splitlines()
    return dict(line.removeprefix("held ").partition(" ")[::2] for line in lines)


def show_lock(_caller: Caller, _: None) -> int:
    """Print the cluster lock like lock.sh, without its command, which may name another application."""
    if lock := read_cluster_lock():
        shown = {name: lock.get(name, "") for name in _PUBLIC_LOCK_FIELDS}
        for name, value in {**shown, "operator": "an operator", "command": "a change to the cluster"}.items():
            print("held", name, value)
    return 0


def read_journal(row: Shell[Any], caller: Caller, request: Options) -> int:
    """Print the journal entries of the application's services."""
    return journal.print_entries(row, journal.checked_options(request.options, caller.scope.services), caller.app)


def read_requests(caller: Caller, query: RequestQuery) -> int:
    """Print the requests to the application's services."""
    for name in query.services or ("",):
        caller.service(name)
    exact = replace(query, is_exact=True)  # a domain may have belonged to another application
    return subprocess.run(agents_command("requests"), input=encode(exact) + b"\n", check=False).returncode


def _service_of(caller: Caller, instance: str) -> str:
    """Return the service of one of the application's instances. Raises Refused."""
    service = naming.service_of(instance) if _INSTANCE.fullmatch(instance) else ""
    caller.service(service)
    return service


def failure_log(caller: Caller, request: InstanceRevision) -> int:
    """Print the lines that explain the failure of one of the application's instances."""
    _service_of(caller, request.instance)
    if not _REVISION.fullmatch(request.revision):
        raise Refused("the revision is invalid")
    become(agents_command("failure-log", *request))


def worker_stats(caller: Caller, _: None) -> int:
    """Print the worker's statistics of the application's instances."""
    output = subprocess.run(calls.WORKER_STATS.command, capture_output=True, check=False).stdout
    if stats := try_decode(WorkerStats, output):
        own = {name: each for name, each in stats.services.items() if naming.service_of(name) in caller.scope.services}
        print(encode(replace(stats, services=own)).decode())
    return 0


def query_member(caller: Caller, request: Container) -> int:
    """Print the status of a member of one of the application's databases."""
    name = request.container.removeprefix(naming.INSTANCE_PREFIX)
    if not caller.service(name).is_member:
        raise Refused(f"{name} is not a member of a database")
    command = calls.QUERY_MEMBER.command_line([naming.instance_id(name)])
    return subprocess.run(command, stdin=subprocess.DEVNULL, check=False).returncode


def scan_containers(caller: Caller, request: ContainerScan) -> int:
    """Print the data that the application's containers have outside their volumes."""
    if (skipped := try_from_data(dict[str, tuple[str, ...]], request.skipped)) is None:
        raise Refused("the request is invalid")
    own = {naming.instance_id(name) for name in caller.scope.services}
    if not own.issuperset(skipped):
        raise Refused(f"the deploy key {caller.key.name} is only for the services of {caller.app}")
    print(json.dumps(call_sent_handler(calls.FIND_DATABASES, skipped={name: [*paths] for name, paths in skipped.items()})))
    return 0


def restart_instance(caller: Caller, request: Instance) -> int:
    """Restart an instance in place, if a manager has recorded that in the audit log."""
    announced = caller.grants.get(keys.KEY_RESTARTS.of(_service_of(caller, request.instance))) or 0
    if abs(runtime.wall_time() - announced) > _RESTART_SECONDS:
        raise Refused("the restart was not announced to a manager, or the clocks of the hosts differ")
    journal.write(journal.AUDIT_TAG, f"{key_holder(caller.key.name)}  restarted {request.instance} on {caller.host}")
    return run_script("restart", request.instance).returncode


def ship_wal(caller: Caller, request: OnVolume) -> int:
    """Upload a database's newest write-ahead log, so that the time before a release command can be restored."""
    message, destinations = request.message, caller.scope.archives.get(request.volume, ())
    if not (isinstance(message, ArchiveRequest) and message.destination in destinations):
        raise Refused(f"{caller.app} has no such continuous backup")
    argv = agents_command("backups", "wal", request.volume)
    ended = subprocess.run(argv, input=encode(message) + b"\n", capture_output=True, check=False)
    print(encode(_without_details(ended.stderr.splitlines())).decode())
    return ended.returncode


def _without_details(lines: Sequence[bytes]) -> RunEvent:
    """Return the outcome of a run. restic's messages are dropped, because they name the repository."""
    event = try_decode(RunEvent, lines[-1]) if lines else None
    if event and isinstance(event.result, dict) and not (event.error or event.result.get("failure")):
        return RunEvent(step="done", result={})
    return RunEvent(step="failed", error=Failure(detail="an operator can see why with inv status"))
