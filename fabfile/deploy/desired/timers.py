"""The systemd timers for firewall checks and Consul snapshots."""

from __future__ import annotations

from dataclasses import dataclass

from ...common.scripts import load_shell_script
from ...common.templates import render_template
from ...config.model.cluster import Cluster, Host
from ...config.model.secrets import Secrets
from ...facts.manifest import Manifest, Unit, compute_stamp, text_file
from ...facts.paths import (
    FIREWALL_CHECK_TIMER,
    FIREWALL_CHECK_UNIT_FILE,
    SNAPSHOT_SCRIPT,
    SNAPSHOT_TIMER,
    SNAPSHOT_TOKEN_FILE,
    SYSTEMD_DIRECTORY,
)
from ...workspace.vault.credentials import snapshot_public_key

_FIRST_SNAPSHOT_DELAY = 60  # seconds from the start of the timer to the first manager's first snapshot


def firewall_check_manifest(cluster: Cluster) -> Manifest:
    """Return the timer that checks the firewall for the alerts agent, which has no privileges to list the rules."""
    service = text_file(FIREWALL_CHECK_UNIT_FILE, render_template("systemd/nexus-firewall-check.service.j2", cluster))
    timer = text_file(
        SYSTEMD_DIRECTORY + FIREWALL_CHECK_TIMER, render_template("systemd/nexus-firewall-check.timer.j2", cluster)
    )
    return Manifest(files=(service, timer), units=(Unit(FIREWALL_CHECK_TIMER, compute_stamp((timer.sha256,))),))


@dataclass(frozen=True, slots=True)
class SnapshotTimerView:
    """Template context of the snapshot units.

    Attributes:
        name: The cluster's name.
        first: Seconds from the start of the timer to the first snapshot.
        every: Seconds between snapshots.
        keep: The number of snapshots to retain.
        recipient: The public key that snapshots are encrypted to.
    """

    name: str
    first: int
    every: int
    keep: int
    recipient: str


def snapshots_manifest(cluster: Cluster, host: Host, secrets: Secrets) -> Manifest:
    """Return a manager's snapshot script, token and timer.

    Every manager takes its own snapshots, so none is copied between hosts and no primary is required.
    """
    managers = [manager.name for manager in cluster.hosts_with_role("manager")]
    every = round(cluster.snapshots.every)
    first = _FIRST_SNAPSHOT_DELAY + every * managers.index(host.name) // len(managers)
    view = SnapshotTimerView(cluster.name, first, every, cluster.snapshots.keep, snapshot_public_key(secrets))
    timer = text_file(SYSTEMD_DIRECTORY + SNAPSHOT_TIMER, render_template("systemd/nexus-snapshot.timer.j2", view))
    files = (
        text_file(SNAPSHOT_SCRIPT, load_shell_script("snapshot"), "0755"),
        text_file(SNAPSHOT_TOKEN_FILE, secrets.tokens[f"snapshot/{host.name}"].secret + "\n", "0600"),
        text_file(f"{SYSTEMD_DIRECTORY}nexus-snapshot.service", render_template("systemd/nexus-snapshot.service.j2", view)),
        timer,
    )
    return Manifest(files=files, units=(Unit(SNAPSHOT_TIMER, compute_stamp((timer.sha256,))),))
