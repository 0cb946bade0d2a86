"""The systemd timers for drift checks and Consul snapshots."""

from __future__ import annotations

from dataclasses import dataclass

from ...common.scripts import load_shell_script
from ...common.templates import render_template
from ...config.model.cluster import Cluster, Host
from ...config.model.secrets import Secrets
from ...facts.manifest import Manifest, Unit, compute_stamp, text_file
from ...facts.paths import (
    AGENT_ZIPAPP,
    CHECK_TIMER,
    CHECK_TOKEN_FILE,
    SNAPSHOT_SCRIPT,
    SNAPSHOT_TIMER,
    SNAPSHOT_TOKEN_FILE,
    SYSTEMD_DIRECTORY,
)
from ...workspace.vault.credentials import snapshot_public_key

_FIRST_SNAPSHOT_DELAY = 60  # seconds from the start of the timer to the first manager's first snapshot


@dataclass(frozen=True, slots=True)
class DriftCheckView:
    """Template context of the drift check. `name` is the cluster's name; `program` and `token` are paths."""

    name: str
    host: str
    program: str = AGENT_ZIPAPP
    token: str = CHECK_TOKEN_FILE


def drift_check_manifest(cluster: Cluster, host: Host, secrets: Secrets) -> Manifest:
    """Return the timer and token with which a host checks itself for changes since the last deploy."""
    view = DriftCheckView(cluster.name, host.name)
    timer = text_file(SYSTEMD_DIRECTORY + CHECK_TIMER, render_template("systemd/nexus-check.timer.j2", view))
    files = (
        text_file(CHECK_TOKEN_FILE, secrets.tokens[f"check/{host.name}"].secret + "\n", "0600"),
        text_file(f"{SYSTEMD_DIRECTORY}nexus-check.service", render_template("systemd/nexus-check.service.j2", view)),
        timer,
    )
    return Manifest(files=files, units=(Unit(CHECK_TIMER, compute_stamp((timer.sha256,))),))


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
