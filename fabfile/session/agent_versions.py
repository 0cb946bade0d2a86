"""Read the version of the hosts' agents, and apply the compatibility rule.

A toolkit changes only clusters of its own and the previous minor version. `Session` enforces this for each command.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from concurrent.futures import as_completed, wait
from functools import partial

from nexus_agents.protocol import calls

from ..common.concurrency import start_in_background
from ..common.errors import RefusedError
from ..common.refusals import Refusal
from ..common.version import PREVIOUS_VERSION, VERSION
from .artifacts.model import parse_version
from .facts.paths import AGENT_ZIPAPP
from .ssh.fleet import for_each_host
from .ssh.host_call import call
from .ssh.remote import Remote

type Versions = Mapping[str, tuple[int, int]]  # the major and minor version of the agents, by host name

CURRENT_VERSION = parse_version(VERSION)[:2]
_SLOW_HOST_TIMEOUT = 1.0  # seconds after another host's reply


def fetch_versions(remotes: Iterable[Remote], path: str = AGENT_ZIPAPP) -> Versions:
    """Query the hosts in parallel. Unreachable hosts, and agents that do not run, are omitted."""
    return _parse_versions(for_each_host(remotes, lambda remote: call(remote, calls.VERSION, None, zipapp=path))[0])


def fetch_responsive_versions(remotes: Iterable[Remote], required: Collection[str] = ()) -> Versions:
    """Like `fetch_versions`, but omit a host that is much slower than another one, unless its name is `required`.

    A dead or hung host would otherwise delay the command that deals with it until its connection times out.
    """
    queries = {remote.host.name: start_in_background(partial(fetch_versions, [remote])) for remote in remotes}
    next((query for query in as_completed(queries.values()) if query.result()), None)
    wait(queries.values(), _SLOW_HOST_TIMEOUT)
    finished = (query for name, query in queries.items() if name in required or query.done())
    return {name: version for query in finished for name, version in query.result().items()}


def _parse_versions(replies: Mapping[str, str]) -> Versions:
    found = {host: re.match(r"nexus-agents (\d{1,4})\.(\d{1,4})", text) for host, text in replies.items()}
    return {host: (int(match[1]), int(match[2])) for host, match in found.items() if match}


def too_old(versions: Versions) -> Versions:
    """Return the entries that are older than the previous version."""
    return {host: version for host, version in versions.items() if version < PREVIOUS_VERSION}


def refuse_outdated(hosts: Collection[str]) -> None:
    """Raise RefusedError if there are `hosts`, whose agents could ignore or misread a change."""
    if hosts:
        message = f"the agents on {', '.join(sorted(hosts))} are too old for Nexus Ops {VERSION}; nothing was changed"
        raise RefusedError(Refusal.AGENTS_TOO_OLD, message, "upgrade them: inv deploy --hosts all")


def refuse_outdated_cluster(managers: Collection[str], outdated: Versions) -> None:
    """Raise RefusedError if all `managers` are too old. The newest manager determines the cluster's version."""
    if managers and all(name in outdated for name in managers):
        major, minor = max(outdated[name] for name in managers)
        raise RefusedError(
            Refusal.AGENTS_TOO_OLD,
            f"{', '.join(managers)}: the agents are from Nexus Ops {major}.{minor}, which {VERSION} cannot upgrade",
            f"first run inv deploy --hosts all with Nexus Ops {major}.{minor + 1}; nothing was changed",
        )


def newer_refusal(versions: Versions) -> RefusedError | None:
    """Return the refusal of agents of a newer minor version, if there are any.

    One newer host is enough: it may be the first of an upgrade, which a deploy would undo.
    """
    newer = {name: version for name, version in versions.items() if version > CURRENT_VERSION}
    if not newer:
        return None
    newest = "{}.{}".format(*max(newer.values()))
    return RefusedError(
        Refusal.AGENTS_TOO_NEW,
        f"{', '.join(sorted(newer))}: the agents are from Nexus Ops {newest}, so {VERSION} cannot deploy to this cluster",
        f"upgrade this machine or CI job: run pipx install --force . in a checkout of {newest} (docs/guides/upgrade.md)",
    )
