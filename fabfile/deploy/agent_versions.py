"""Enforce the compatibility rule: a release works with the agents of the previous minor release, and no older ones."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping

from ..artifacts.agents import build_agents
from ..artifacts.binaries import cache_dir
from ..common.errors import RefusedError
from ..common.refusals import Refusal
from ..common.version import PREVIOUS_RELEASE, VERSION
from ..facts.model import Facts
from ..facts.paths import AGENT_ZIPAPP
from ..health.agent_releases import fetch_releases
from ..ssh.fleet import Fleet
from ..ssh.remote import Remote


def find_outdated(remotes: Iterable[Remote], path: str = AGENT_ZIPAPP) -> dict[str, tuple[int, int]]:
    """Return the major and minor version of the hosts whose agents are too old. Agents that do not run are omitted."""
    return {host: version for host, version in fetch_releases(remotes, path).items() if version < PREVIOUS_RELEASE}


def require_supported_cluster(fleet: Fleet, facts: Mapping[str, Facts]) -> frozenset[str]:
    """Raise RefusedError if every reachable manager is too old. Otherwise return the hosts that have missed an upgrade."""
    installed = {name: file.sha256 for name, fact in facts.items() if (file := fact.files.get(AGENT_ZIPAPP))}
    current = build_agents(cache_dir(os.environ)).sha256  # usually all hosts have these, which saves a round trip
    outdated = find_outdated([fleet[name] for name, checksum in installed.items() if checksum != current])
    managers = [host.name for host in fleet.cluster.hosts_with_role("manager") if host.name in installed]
    if managers and all(name in outdated for name in managers):
        major, minor = max(outdated[name] for name in managers)
        raise RefusedError(
            Refusal.AGENTS_TOO_OLD,
            f"{', '.join(managers)}: the agents are from Nexus Ops {major}.{minor}, which {VERSION} cannot upgrade",
            f"first run inv deploy --hosts all with Nexus Ops {major}.{minor + 1}; nothing was changed",
        )
    return frozenset(outdated)


def refuse_outdated(hosts: Collection[str]) -> None:
    """Raise RefusedError if there are `hosts`, whose agents could ignore or misread a change."""
    if hosts:
        message = f"the agents on {', '.join(sorted(hosts))} are too old for Nexus Ops {VERSION}; nothing was changed"
        raise RefusedError(Refusal.AGENTS_TOO_OLD, message, "upgrade them: inv deploy --hosts all")
