"""Tests for the alert agent's files on each host and the permissions of its tokens."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from fabfile.config.model.cluster import AlertSettings
from fabfile.config.model.secrets import ServiceSecret, ServiceSecrets, Token
from fabfile.session.consul_client.acl_policies import token_rules
from fabfile.session.facts.paths import ALERTS_UNIT, MANAGED_PATHS, MANAGED_UNITS
from fabfile.session.workspace.vault.credentials import token_names
from nexus_agents.protocol import keys
from tests.support.samples.cluster import CLUSTER, CONTEXT, HOSTS, SECRETS, desired_manifest

ALERTS = AlertSettings({"slack": {"url": "https://x.example/${secret:HOOK}"}}, {"disk": 85})
ALERTS_CLUSTER = replace(CLUSTER, alerts=ALERTS)
TOKENS = {name: Token(f"accessor {name}", f"token-of-{name}") for h in HOSTS for name in token_names(h, ALERTS_CLUSTER)}
STORED = ServiceSecrets("key", 1, {"HOOK": ServiceSecret("s3cr3t", 1, 1)})
ALERTS_CONTEXT = replace(CONTEXT, cluster=ALERTS_CLUSTER, secrets=replace(SECRETS, tokens=TOKENS, services=STORED))


@pytest.mark.parametrize("host", [host.name for host in HOSTS])
def test_every_host_gets_private_alert_settings(host: str) -> None:
    """Any host may have to send alerts, so each gets the resolved secrets, readable only by the agent."""
    manifest = desired_manifest(host, context=ALERTS_CONTEXT)
    files = {file.path: file for file in manifest.files}
    settings_file = files["/etc/nexus/secret-alerts.json"]
    assert (settings_file.mode, settings_file.owner, settings_file.is_secret) == ("0600", "nexus-alerts", True)
    settings = json.loads(settings_file.content or b"")
    assert settings["channels"] == {"slack": {"url": "https://x.example/s3cr3t"}}
    assert settings["secrets"] == ["s3cr3t"]  # listed so that the agent can redact them in its log
    assert settings["order"][:3] == ["m1", "mw1", "all1"]
    assert settings["balancers"] == {"lb1": "10.77.3.1", "all1": "10.77.5.1"}
    assert ALERTS_UNIT in {unit.name for unit in manifest.units} <= set(MANAGED_UNITS)
    assert files.keys() <= set(MANAGED_PATHS)
    assert "s3cr3t" not in "".join((f.content or b"").decode() for f in files.values() if not f.is_secret)


@pytest.mark.parametrize(("host", "holds"), [("m1", True), ("w1", False), ("lb1", False)])
def test_only_managers_hold_the_heartbeat_url(host: str, holds: bool) -> None:
    cluster = replace(CLUSTER, alerts=replace(ALERTS, heartbeat="https://ping.example/${secret:PING}"))
    stored = replace(STORED, values={**STORED.values, "PING": ServiceSecret("p1ng-key", 1, 1)})
    context = replace(ALERTS_CONTEXT, cluster=cluster, secrets=replace(ALERTS_CONTEXT.secrets, services=stored))
    content = b"".join(file.content or b"" for file in desired_manifest(host, context=context).files)
    assert (b"ping.example" in content, b"p1ng-key" in content) == (holds, holds)


def test_disk_monitoring_units_can_see_home_mounts() -> None:
    """ProtectHome=yes would hide these mounts from the unit."""
    files = {file.path: (file.content or b"").decode() for file in desired_manifest("m1", context=ALERTS_CONTEXT).files}
    for name in ("alerts", "metrics"):
        assert "\nProtectHome=read-only\n" in files[f"/etc/systemd/system/nexus-{name}.service"]


def test_no_alert_files_without_alert_settings() -> None:
    assert not [file.path for file in desired_manifest("m1").files if "alerts" in file.path]


def test_worker_token_can_send_alerts_but_not_silence_them() -> None:
    """It can read silences, but not services."""
    worker = token_rules("alerts/w1", ["m1"])
    assert [key for key, rule in worker["key_prefix"].items() if rule == {"policy": "write"}] == [keys.ALERT_OUTBOX]
    assert set(worker["key_prefix"]) == {keys.ALERT_OUTBOX, keys.SILENCES, keys.HOST_REQUESTS}
    assert worker["key"] == {keys.HOST_FACTS.of("w1"): {"policy": "write"}, keys.ALERT_HEARTBEAT: {"policy": "read"}}
    manager = token_rules("alerts/m1", ["m1"])["key_prefix"]
    assert manager[keys.SILENCES] == manager[keys.ROOT] == {"policy": "read"}
