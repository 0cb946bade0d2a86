"""Enforce the compatibility rule: a release changes only clusters of its own and the previous minor release."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping

from ..common.errors import RefusedError
from ..common.refusals import Refusal
from ..common.version import PREVIOUS_RELEASE, VERSION
from ..health.agent_releases import CURRENT_RELEASE, fetch_releases
from ..session.artifacts.agents import build_agents
from ..session.artifacts.binaries import cache_dir
from ..session.console.output import print_warnings
from ..session.facts.model import Facts
from ..session.facts.paths import AGENT_ZIPAPP
from ..session.ssh.fleet import Fleet
from ..session.ssh.remote import Remote


def find_outdated(remotes: Iterable[Remote]) -> dict[str, tuple[int, int]]:
    """Return the major and minor version of the hosts whose agents are too old. Agents that do not run are omitted."""
    return too_old(fetch_releases(remotes))


def too_old(releases: Mapping[str, tuple[int, int]]) -> dict[str, tuple[int, int]]:
    """Return the entries of `releases`, by host name, that are older than the previous release."""
    return {host: release for host, release in releases.items() if release < PREVIOUS_RELEASE}


def require_supported_cluster(
    fleet: Fleet, facts: Mapping[str, Facts], *, leaving: str = "", read_only: bool = False
) -> frozenset[str]:
    """Check the agents of the reachable hosts, and return the hosts that have missed an upgrade.

    Args:
        leaving: A host that is being removed. It may be newer, so that it cannot prevent its removal by claiming to be.
        read_only: Only warn about newer hosts.

    Raises:
        RefusedError: Any host is newer than this toolkit, or every manager is too old.
    """
    installed = {name: file.sha256 for name, fact in facts.items() if (file := fact.files.get(AGENT_ZIPAPP))}
    current = build_agents(cache_dir(os.environ)).sha256  # usually all hosts have these, which saves a round trip
    releases = fetch_releases([fleet[name] for name, checksum in installed.items() if checksum != current])
    if refusal := _newer_refusal({name: release for name, release in releases.items() if name != leaving}):
        if not read_only:
            raise refusal
        print_warnings([f"{refusal.message}; {refusal.hint}"])
    outdated = too_old(releases)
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


def refuse_newer(remotes: Iterable[Remote]) -> None:
    """Raise RefusedError if a host's agents are from a newer minor release. Unreachable hosts are ignored."""
    if refusal := _newer_refusal(fetch_releases(remotes)):
        raise refusal


def _newer_refusal(releases: Mapping[str, tuple[int, int]]) -> RefusedError | None:
    """One newer host is enough: it may be the first of an upgrade, which a deploy would undo."""
    newer = {name: release for name, release in releases.items() if release > CURRENT_RELEASE}
    if not newer:
        return None
    release = "{}.{}".format(*max(newer.values()))
    return RefusedError(
        Refusal.AGENTS_TOO_NEW,
        f"{', '.join(sorted(newer))}: the agents are from Nexus Ops {release}, so {VERSION} cannot deploy to this cluster",
        f"upgrade this machine or CI job: run pipx install --force . in a checkout of {release} (docs/guides/upgrade.md)",
    )
