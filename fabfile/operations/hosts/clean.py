"""Return a host to its state before the first deploy.

Runs remote_agents/scripts/clean on the host and parses its output. The script is safe to re-run if interrupted.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass

from ...common.errors import ApplyError
from ...common.scripts import load_shell_script
from ...deploy.desired.agents import RECORDS_ACCOUNT
from ...deploy.desired.backups import MANAGER_ACCOUNT, SERVER_ACCOUNT
from ...deploy.desired.consul import API_ACCOUNT
from ...deploy.desired.file_service import FILES_ACCOUNT
from ...session.facts.manifest import Account, Directory, File, Manifest, Unit
from ...session.facts.paths import MANAGED_PATHS, MANAGED_UNITS
from ...session.ssh.errors import command_error
from ...session.ssh.execute import CommandLimits, CommandResult
from ...session.ssh.remote import Remote

# A service may be slow to stop, and deleting a terabyte takes a long time.
_CLEAN_LIMIT = CommandLimits(idle_timeout=3600, total_timeout=86400)
_RETRY_HINT = "run the same command again to resume"


@dataclass(frozen=True, slots=True)
class Footprint:
    """What Nexus Ops has put on a host.

    Attributes:
        is_present: Whether there is anything other than volumes.
        data: The path and size in bytes of each directory that cleaning deletes permanently.
        volumes: The path and size in bytes of each named volume.
        restored_files: Files that existed before the first deploy, which cleaning restores.
        installed_docker: Whether a deploy installed Docker.
        backups: The path and size in bytes of each directory of backup repositories. Cleaning never deletes them.
    """

    is_present: bool = False
    data: tuple[tuple[str, int], ...] = ()
    volumes: tuple[tuple[str, int], ...] = ()
    restored_files: tuple[str, ...] = ()
    installed_docker: bool = False
    backups: tuple[tuple[str, int], ...] = ()


def parse_footprint(lines: Iterable[str]) -> Footprint:
    """Parse the output of `clean.sh inspect`, ignoring unknown lines."""
    sizes: dict[str, list[tuple[str, int]]] = {"data": [], "volume": [], "backups": []}
    restored, flags = [], set()
    for line in lines:
        kind, _, rest = line.partition(" ")
        size, _, path = rest.partition(" ")
        if kind in sizes and size.isdecimal():
            sizes[kind].append((path, int(size)))
        elif kind == "restore":
            restored.append(rest)
        else:
            flags.add(line)
    return Footprint(
        is_present="present" in flags,
        data=tuple(sizes["data"]),
        volumes=tuple(sizes["volume"]),
        restored_files=tuple(restored),
        installed_docker="engine" in flags,
        backups=tuple(sizes["backups"]),
    )


@dataclass(frozen=True, slots=True)
class CleanResult:
    """The outcome of cleaning a host.

    Attributes:
        changed: Whether there was anything to clean.
        leftovers: One line for each item that remains on the host, with the reason.
    """

    changed: bool
    leftovers: tuple[str, ...]


def fetch_footprint(remote: Remote, cluster_id: str) -> Footprint:
    """Return what Nexus Ops has put on the host. Raises HostError on failure, or if the host is in another cluster."""
    return parse_footprint(_run_clean_script(remote, "inspect", cluster_id))


def clean_host(
    remote: Remote,
    cluster_id: str,
    *,
    volumes: bool = False,
    whole: bool = False,
    on_step: Callable[[str], None] = lambda _: None,
) -> CleanResult:
    """Remove everything that deploys and agents have put on the host, and restore the files that they replaced.

    The rest of the cluster is not notified: the caller must first drain the host and remove it from Consul. Once started,
    the script continues even if the connection is lost.

    Args:
        volumes: Also delete the named volumes. Otherwise they are reported as leftovers.
        whole: The whole cluster is being destroyed, so what a chaos drill published in Consul need not be undone.
        on_step: Called with the description of each step as it runs.

    Raises:
        HostError: The script failed. Nothing was changed if the host is in another cluster or a deploy is running on it.
    """
    steps: list[str] = []

    def on_line(line: str) -> None:
        kind, _, rest = line.partition(" ")
        if kind == "step":
            steps.append(rest)
            on_step(rest)

    options = ("delete" if volumes else "keep", *(["destroy"] if whole else []))
    lines = _run_clean_script(remote, "clean", cluster_id, *options, on_line=on_line)
    return CleanResult(bool(steps), tuple(line[5:] for line in lines if line.startswith("left ")))


def undo_faults(remote: Remote, cluster_id: str) -> None:
    """Undo the faults that chaos drills have left on the host, and change nothing else.

    Some faults need the host's Consul agent, so call this before the agent leaves the cluster and `clean_host` after.

    Raises:
        HostError: A fault cannot be undone.
    """
    _run_clean_script(remote, "undo", cluster_id)


def _run_clean_script(remote: Remote, verb: str, *args: str, on_line: Callable[[str], None] | None = None) -> list[str]:
    argv = ["sh", "-s", "--", "", verb, args[0], fallback_manifest(), *args[1:]]
    result = remote.run(
        argv, [load_shell_script("clean").encode()], on_line=on_line, limit=_CLEAN_LIMIT, repeat=verb == "inspect"
    )
    lines = result.stdout.decode("utf-8", "replace").splitlines()
    if result.code != 0 or (verb != "inspect" and lines[-1:] != ["done"]):
        raise _script_error(remote, result, lines)
    return lines


def _script_error(remote: Remote, result: CommandResult, lines: list[str]) -> ApplyError:
    if failed := [line[7:] for line in lines if line.startswith("failed ")]:
        return ApplyError(remote.host.name, failed[-1], _RETRY_HINT)
    if result.connection_lost:
        return ApplyError(remote.host.name, "the connection was lost; cleaning continues on the host", _RETRY_HINT)
    error = command_error(remote.host, result)
    return ApplyError(remote.host.name, error.reason, error.hint or _RETRY_HINT)


def fallback_manifest() -> str:
    """Return a serialized manifest of everything that a deploy can install, for hosts that have lost their own.

    Lines after `role ROLE` apply only to hosts with that role. On other hosts, files with such generic names may belong
    to other software.
    """
    paths, units = [p for p in MANAGED_PATHS if "caddy" in p], [u for u in MANAGED_UNITS if "caddy" in u]
    balancers = _build_manifest({"caddy": "/var/lib/caddy"}, paths, units)
    homes = {"consul": "/var/lib/consul", **{u: f"/var/lib/{u}" for u in ("nexus-orchestrator", "nexus-alerts")}}
    accounts = (API_ACCOUNT, FILES_ACCOUNT, RECORDS_ACCOUNT, MANAGER_ACCOUNT, SERVER_ACCOUNT)
    homes |= {account.name: account.home for account in accounts}
    everywhere = _build_manifest(
        homes, [p for p in MANAGED_PATHS if p not in paths], [u for u in MANAGED_UNITS if u not in units]
    )
    return f"{everywhere.serialize()}role\tloadbalancer\n{balancers.serialize()}"


def _build_manifest(homes: Mapping[str, str], paths: Collection[str], units: Collection[str]) -> Manifest:
    return Manifest(
        tuple(Account(name, home) for name, home in homes.items()),
        tuple(Directory(path, "0755", "root", "root") for path in sorted(set(_managed_directories(paths)))),
        tuple(File(path, "-") for path in paths),
        tuple(Unit(name) for name in units),
    )


def _managed_directories(paths: Collection[str]) -> Iterator[str]:
    """Yield the directories that exist only to hold managed files."""
    shared = ("/usr/local/bin", "/etc/systemd/system", "/etc/needrestart/conf.d")
    yield from (directory for path in paths if (directory := os.path.dirname(path)) not in shared)
