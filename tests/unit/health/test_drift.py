"""Drift between a host's files and its active firewall rules and systemd units."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.health.drift import coexist_rules_drift, detect_drift, firewall_drift, units_needing_daemon_reload
from fabfile.session.facts.manifest import Manifest, text_file
from fabfile.session.facts.model import FirewallRulesFact, UnmanagedFirewall
from fabfile.session.facts.paths import FIREWALL_COEXIST_FILE, FIREWALL_RULES_FILE, FIREWALL_UFW_FILE
from tests.support.samples.cluster import active, desired_manifest, facts_for

NFT = Manifest(files=(text_file(FIREWALL_RULES_FILE, "rules"),))
UFW = Manifest(files=(text_file(FIREWALL_UFW_FILE, "rules"),))
RULES_CHECKSUM = text_file(FIREWALL_RULES_FILE, "rules").sha256


@pytest.mark.parametrize("manifest", [NFT, UFW])
@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        (None, None),
        (FirewallRulesFact(RULES_CHECKSUM, "a", "a"), None),
        (FirewallRulesFact(RULES_CHECKSUM, "a", None), "its rules are not active"),
        (FirewallRulesFact(None, None, None), "its rules are not active"),
        (FirewallRulesFact(RULES_CHECKSUM, "a", "b"), "the active rules were modified"),
        (FirewallRulesFact("f", "a", "a"), "the active rules are outdated"),
        (FirewallRulesFact(None, None, "a"), "the active rules are unknown"),
    ],
)
def test_firewall_drift_compares_active_rules_with_file(
    manifest: Manifest, rules: FirewallRulesFact | None, expected: str | None
) -> None:
    assert firewall_drift(manifest, rules) == expected


def test_manifest_without_rules_has_no_firewall_drift() -> None:
    assert firewall_drift(Manifest(), FirewallRulesFact(None, None, None)) is None


@pytest.mark.parametrize("changes", [{"outdated": True}, {"load": "error"}, {"load": "bad-setting"}, {"load": "not-found"}])
def test_stale_managed_units_need_daemon_reload(changes: dict[str, object]) -> None:
    """A unit counts as managed if the manifest has its unit file or one of its drop-ins."""
    manifest = desired_manifest("w1")
    stale = replace(active(), **changes)  # type: ignore[arg-type]
    units = {**facts_for(manifest).units, "consul.service": stale, "nftables.service": stale, "caddy.service": stale}
    facts = facts_for(manifest, units=units)
    assert units_needing_daemon_reload(manifest, facts) == ("consul.service", "nftables.service")
    assert detect_drift(manifest, facts) == (
        "systemd has not loaded the current unit file of consul.service, nftables.service",
    )


def test_undeployed_unit_file_needs_no_daemon_reload() -> None:
    manifest = desired_manifest("w1")
    facts = facts_for(manifest, files={}, units={"nftables.service": replace(active(), outdated=True)})
    assert units_needing_daemon_reload(manifest, facts) == ()


COEXISTING = Manifest(files=(*NFT.files, text_file(FIREWALL_COEXIST_FILE, "accepts")))
COEXIST_CHECKSUM = text_file(FIREWALL_COEXIST_FILE, "accepts").sha256


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        (None, "were never loaded"),
        (FirewallRulesFact(None, None, "a"), "were never loaded"),
        (FirewallRulesFact(COEXIST_CHECKSUM, "a", "b"), "are not active"),
        (FirewallRulesFact("f", "a", "a"), "were loaded from a different file"),
        (FirewallRulesFact(COEXIST_CHECKSUM, "a", "a"), None),
    ],
)
def test_coexistence_rules_drift_is_reported_separately(rules: FirewallRulesFact | None, expected: str | None) -> None:
    facts = facts_for(COEXISTING, rules=FirewallRulesFact(RULES_CHECKSUM, "a", "a"), coexist_rules=rules)
    line = f"the coexistence rules {expected}" if expected else None
    assert coexist_rules_drift(COEXISTING, facts) == line
    assert detect_drift(COEXISTING, facts) == ((f"firewall: {line}",) if line else ())


@pytest.mark.parametrize("opened", [True, False])
def test_leftover_coexistence_rules_are_reported(opened: bool) -> None:
    """The other firewall can restore them at boot."""
    manifest = desired_manifest("w1")
    facts = facts_for(manifest, unmanaged_firewalls=(UnmanagedFirewall("iptables", True, opened),))
    assert coexist_rules_drift(manifest, facts) == ("leftover coexistence rules in iptables" if opened else None)
