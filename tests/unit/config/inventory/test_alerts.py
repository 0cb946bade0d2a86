"""Tests for `alerts` in hosts.yml: defaults, validation and secret substitution."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.inventory import parser
from fabfile.config.inventory.alerts import alert_secret_names, check_alert_secrets, substitute_secrets
from fabfile.config.model.cluster import AlertSettings, Cluster
from fabfile.config.model.secrets import ServiceSecret, ServiceSecrets
from tests.support.samples.cluster import SECRETS

HOST = {"m1": {"ssh": "192.0.2.1", "roles": ["manager"]}}
SLACK = {"slack": {"url": "https://hooks.example.org/${secret:HOOK}"}}
MAIL = {"server": "smtp.example.org", "from": "a@example.org", "to": ["b@example.org"]}


def parse(alerts: Any, **top_level: Any) -> Cluster:
    text = json.dumps({"cluster": "c", "hosts": HOST, "alerts": alerts, **top_level})
    return parser.parse_inventory(text, Path("/ops/hosts.yml"), state_root=Path("/s"), home=Path("/h"))[0]


def alerts(value: Any, **top_level: Any) -> AlertSettings:
    settings = parse(value, **top_level).alerts
    assert settings
    return settings


def test_all_rules_are_enabled_by_default() -> None:
    settings = alerts(SLACK, snapshots={"every": "30m"})
    assert len(settings.rules) == 20
    assert (settings.rules["no_primary"], settings.rules["disk"], settings.rules["snapshot"]) == (15, 85, 5400)


def test_rules_can_be_overridden_and_disabled() -> None:
    rules = {"failover": False, "loop": True, "disk": 90, "host_dead": "1m", "certificate": False}
    effective = alerts({**SLACK, "rules": rules}).rules
    assert not {"failover", "certificate"} & effective.keys()
    assert (effective["disk"], effective["host_dead"], effective["loop"]) == (90, 60, 0)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ({}, "has no channel"),
        ({"repeat": "4h"}, "has no channel"),
        ({"slack": "https://x.example"}, "must be a mapping"),
        ({"slack": {"url": "x.example"}}, "is not a URL such as"),
        ({"slack": {"url": "https://x.example/${HOOK}"}}, "not part of a ${secret:NAME}"),
        ({"ntfy": {"url": "https://ntfy.sh/t", "token": "tk_123456"}}, "store it with inv secrets.set"),
        ({"ntfy": {"url": "https://ntfy.sh"}}, "has no topic"),
        ({"ntfy": {"url": "https://ntfy.sh/"}}, "has no topic"),
        ({"ntfy": {"url": "https://ntfy.sh/t?auth=x"}}, "has no topic"),
        ({"email": {**MAIL, "server": "smtp.example.org:99999"}}, "a mail server such as"),
        ({"webhook": {"url": "https://x.example:99999/hook"}}, "is not a URL such as"),
        ({"webhook": {"url": "https://x.example", "body": '{"a": {title}}'}}, "is not valid JSON"),
        ({"email": {**MAIL, "user": "a"}}, "requires password"),
        ({"email": {**MAIL, "user": "a", "password": "${secret:P}", "tls": False}}, "the password unencrypted"),
        ({"email": {**MAIL, "to": "b@example.org"}}, "a list of email addresses"),
        ({"telegram": {"token": "${secret:T}", "chat": "me"}}, "a chat ID"),
        ({**SLACK, "rules": {"dsk": 90}}, "did you mean disk?"),
        ({**SLACK, "rules": {"disk": 120}}, "from 1 to 99"),
    ],
)
def test_invalid_alert_setting_is_reported_without_leaking_token(value: Any, expected: str) -> None:
    with pytest.raises(InputError) as caught:
        parse(value)
    assert any("alerts" in line and expected in line for line in caught.value.problems), caught.value.problems
    assert "tk_123456" not in str(caught.value.problems)


def test_missing_alert_secret_is_reported_with_hint() -> None:
    cluster = parse({**SLACK, "heartbeat": "https://x.example/${secret:PING}"})
    assert alert_secret_names(cluster.alerts) == ("HOOK", "PING")
    stored = replace(SECRETS, services=ServiceSecrets("k", 1, {"HOOK": ServiceSecret("v", 1, 1)}))
    with pytest.raises(InputError, match="PING") as caught:
        check_alert_secrets(cluster, stored)
    assert caught.value.hint == "inv secrets.set PING"


def test_secret_in_json_body_is_escaped() -> None:
    assert json.loads(substitute_secrets('{"key": "${secret:K}", "t": "{title}"}', {"K": 'a"b'}))["key"] == 'a"b'
    assert substitute_secrets({"url": "https://x/${secret:K}"}, {"K": "v"}) == {"url": "https://x/v"}
