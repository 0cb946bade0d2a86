"""Find out which release of Nexus Ops the hosts' agents are from."""

from __future__ import annotations

import re
from collections.abc import Iterable

from nexus_agents.protocol import calls

from ..common.version import VERSION
from ..session.artifacts.model import parse_version
from ..session.facts.paths import AGENT_ZIPAPP
from ..session.ssh.fleet import for_each_host
from ..session.ssh.host_call import call
from ..session.ssh.remote import Remote

CURRENT_RELEASE = parse_version(VERSION)[:2]


def fetch_releases(remotes: Iterable[Remote], path: str = AGENT_ZIPAPP) -> dict[str, tuple[int, int]]:
    """Return the major and minor version of each host's agents. Agents that do not run are omitted."""
    results, _ = for_each_host(remotes, lambda remote: call(remote, calls.VERSION, None, zipapp=path))
    found = {host: re.match(r"nexus-agents (\d{1,4})\.(\d{1,4})", text) for host, text in results.items()}
    return {host: (int(match[1]), int(match[2])) for host, match in found.items() if match}
