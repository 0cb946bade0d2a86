"""Detect where a host differs from its last deploy.

Restoring a managed file does not undo all drift:

- A process that has read an edited file must read it again. A unit's stamp records what it read when a deploy started
  it, but not what it read at a later start by an administrator, a reboot or a crash.
- The active firewall rules, and the unit definitions that systemd has loaded, can differ from the files.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from nexus_agents.protocol.codec import StrEnum

from ..session.facts.manifest import File, Manifest
from ..session.facts.model import Facts, FileFact, FirewallRulesFact
from ..session.facts.paths import (
    AGENT_ZIPAPP,
    CADDY_BINARY,
    CADDYFILE,
    CONSUL_BINARY,
    CONSUL_CONFIG_DIRECTORY,
    DNS_UNIT,
    FIREWALL_COEXIST_FILE,
    FIREWALL_RULES_FILE,
    FIREWALL_UFW_FILE,
    GOSSIP_KEY_FILE,
    INSTANCE_NETWORK_SCRIPT,
    MESH_KEY_FILE,
    MESH_PEERS_FILE,
    MESH_UNIT,
    NETWORK_SCRIPT,
    NETWORK_UNIT,
    UPSTREAMS_UNIT,
)

_AGENT_UNIT_PATTERN = re.compile(r"nexus-(orchestrator|worker|balancer|router|metrics|alerts)\.service")
_UNIT_PATH_PREFIX = "/etc/systemd/system/"


class FirewallDrift(StrEnum):
    """How the active firewall rules differ from the deployed file."""

    INACTIVE = "inactive"
    UNRECORDED = "unrecorded"
    MODIFIED = "modified"
    OUTDATED = "outdated"

    @property
    def text(self) -> str:
        return {
            FirewallDrift.INACTIVE: "its rules are not active",
            FirewallDrift.UNRECORDED: "the active rules are unknown",
            FirewallDrift.MODIFIED: "the active rules were modified",
            FirewallDrift.OUTDATED: "the active rules are outdated",
        }[self]


def unit_reads_file(unit: str, path: str) -> bool:
    """Return whether `unit` reads the managed file `path` at startup. `firewall_drift` covers the firewall."""
    is_unit_file = path == f"/etc/systemd/system/{unit}"
    if agent := _AGENT_UNIT_PATTERN.fullmatch(unit):
        return is_unit_file or path == AGENT_ZIPAPP or re.match(rf"/etc/nexus/(secret-)?{agent[1]}[-.]", path) is not None
    if unit in (NETWORK_UNIT, MESH_UNIT):
        return is_unit_file or path == NETWORK_SCRIPT or _is_read_on_reload(unit, path)
    if unit == DNS_UNIT:
        return is_unit_file or path == INSTANCE_NETWORK_SCRIPT
    if unit == UPSTREAMS_UNIT:
        return is_unit_file
    if unit == "consul.service":
        return is_unit_file or path == CONSUL_BINARY or _is_consul_config(path)
    return unit == "caddy.service" and (is_unit_file or path in (CADDY_BINARY, CADDYFILE))


def edit_loaded_at_start(unit: str, facts: Facts) -> str | None:
    """Return the path of an edited file that was already edited when `unit` started, if any."""
    return next(
        (
            deployed.path
            for deployed, actual, started_at in _files_read_at_external_start(unit, facts)
            if actual and actual.sha256 != deployed.sha256 and (actual.modified_at or 0) <= started_at
        ),
        None,
    )


def edit_possibly_loaded_at_start(unit: str, facts: Facts) -> str | None:
    """Return the path of a file of `unit` that is edited or missing, or was restored manually after it started, if any."""
    return next(
        (
            deployed.path
            for deployed, actual, started_at in _files_read_at_external_start(unit, facts)
            if not actual or actual.sha256 != deployed.sha256 or (actual.modified_at or 0) > started_at
        ),
        None,
    )


def edit_possibly_reloaded(unit: str, facts: Facts) -> str | None:
    """Return the path of an edited file that `unit` reloads, if any. A reload leaves no trace, so it may be active.

    Caddy needs no such check, because the load balancer agent corrects its configuration.
    """
    config_files = (file for file in facts.manifest.files if _is_read_on_reload(unit, file.path))
    return next((f.path for f in config_files if f.path not in facts.files or facts.files[f.path].sha256 != f.sha256), None)


def _is_read_on_reload(unit: str, path: str) -> bool:
    if unit == MESH_UNIT:
        return path in (MESH_KEY_FILE, MESH_PEERS_FILE)
    return unit == "consul.service" and _is_consul_config(path)


def _is_consul_config(path: str) -> bool:
    """Exclude the gossip key: Consul reads that file only at its first start, and uses its keyring afterwards."""
    return path.startswith(f"{CONSUL_CONFIG_DIRECTORY}/") and path != GOSSIP_KEY_FILE


def _files_read_at_external_start(unit: str, facts: Facts) -> Iterator[tuple[File, FileFact | None, float]]:
    """Yield (deployed file, actual file, start time) for each file that `unit` reads, unless a deploy last started it."""
    state = facts.units.get(unit)
    if state is not None and state.running and state.restarted_at is not None:
        yield from (
            (f, facts.files.get(f.path), state.restarted_at) for f in facts.manifest.files if unit_reads_file(unit, f.path)
        )


def firewall_drift(manifest: Manifest, rules: FirewallRulesFact | None) -> str | None:
    """Describe how the active firewall rules differ from the deployed ones, or return None if they match."""
    checksums = {f.path: f.sha256 for f in manifest.files}
    checksum = checksums.get(FIREWALL_RULES_FILE) or checksums.get(FIREWALL_UFW_FILE)
    if rules is None or checksum is None:
        return None
    difference = _compare(rules, checksum)
    return difference.text if difference else None


def _compare(rules: FirewallRulesFact, checksum: str) -> FirewallDrift | None:
    """Return None if the rules that were loaded from the file with this checksum are still active."""
    if not rules.active:
        return FirewallDrift.INACTIVE
    if not rules.loaded:
        return FirewallDrift.UNRECORDED
    if rules.active != rules.loaded:
        return FirewallDrift.MODIFIED
    return None if rules.file == checksum else FirewallDrift.OUTDATED


def coexist_rules_drift(manifest: Manifest, facts: Facts) -> str | None:
    """Describe drift in the coexistence rules, or return None if they match.

    These are the accept rules that Nexus Ops inserts before another firewall's rules. They drift if they are flushed or
    if other rules are inserted before them.
    """
    checksum = next((f.sha256 for f in manifest.files if f.path == FIREWALL_COEXIST_FILE), None)
    if checksum is None:
        leftover = [f.name for f in facts.unmanaged_firewalls or () if f.has_managed_rules]
        return f"leftover coexistence rules in {' and '.join(leftover)}" if leftover else None
    rules = facts.coexist_rules
    if rules is None or rules.loaded is None:
        return "the coexistence rules were never loaded"
    difference = _compare(rules, checksum)
    if difference in (FirewallDrift.INACTIVE, FirewallDrift.MODIFIED):
        return "the coexistence rules are not active"
    return None if difference is None else "the coexistence rules were loaded from a different file"


def units_needing_daemon_reload(manifest: Manifest, facts: Facts) -> tuple[str, ...]:
    """Return the managed units whose unit file or drop-in systemd has not loaded in its current form."""
    paths = {f.path for f in manifest.files} & facts.files.keys()
    managed = {
        path.removeprefix(_UNIT_PATH_PREFIX).partition(".d/")[0] for path in paths if path.startswith(_UNIT_PATH_PREFIX)
    }
    return tuple(sorted(name for name in managed if name in facts.units and facts.units[name].needs_daemon_reload))


def detect_drift(manifest: Manifest, facts: Facts) -> tuple[str, ...]:
    """Return one line for each difference between the running state and the manifest."""
    firewall = firewall_drift(manifest, facts.rules) or coexist_rules_drift(manifest, facts)
    stale_units = units_needing_daemon_reload(manifest, facts)
    return (
        *((f"firewall: {firewall}",) if firewall else ()),
        *((f"systemd has not loaded the current unit file of {', '.join(stale_units)}",) if stale_units else ()),
        *(
            f"{u.name} was started with a modified {path}"
            for u in manifest.units
            if (path := edit_loaded_at_start(u.name, facts))
        ),
    )
