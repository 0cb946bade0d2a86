"""Convert what a host's gate tells a deploy key into the facts of a probe."""

from __future__ import annotations

from nexus_agents.protocol.access import HostSummary

from .manifest import Manifest
from .model import Facts, FileFact, UnitFact
from .paths import AGENT_ZIPAPP, IDENTITY_FILE


def facts_from_summary(summary: HostSummary, app: str, now: float) -> Facts:
    """Return the facts that the application flow uses. Those that only the cluster flow needs are empty."""
    return Facts(
        machine=summary.machine,
        bits=summary.bits,
        os_id="",
        os_version="",
        os_name="",
        cpus=0,
        memory_kb=summary.memory_kb,
        disk_kb=0,
        python=(),
        systemd=0,
        now=now,
        boot_id="",
        addresses=summary.addresses,
        default_device=None,
        ssh_client=None,
        ssh_port=None,
        ufw=False,
        users=frozenset(),
        files={
            IDENTITY_FILE: FileFact("", "", "", "", 0, summary.identity.encode()),
            AGENT_ZIPAPP: FileFact(summary.agents, "", "", "", 0),
        },
        not_regular=frozenset(),
        units={"consul.service": UnitFact("loaded", "active", "running", True)},  # the gate has just queried it
        stamps={},
        store=frozenset(),
        current=None,
        manifest=Manifest(),
        previous=None,
        pending=None,
        lock=None,
        docker="ready" if summary.has_docker else "none",
        source_archives=frozenset(summary.sources),
        ipv6_addresses=summary.ipv6_addresses,
        has_pull_backoff=summary.has_failing_pull,
        failing_pulls=frozenset([app] if summary.has_failing_pull else []),
    )
