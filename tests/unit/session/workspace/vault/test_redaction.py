"""Test redacting secrets from text, including their JSON, URL and base64 encodings."""

from __future__ import annotations

import base64
import json
from dataclasses import replace
from urllib.parse import quote

import pytest

from fabfile.common.redaction import Redactor
from fabfile.config.model.secrets import KeyPair, ServiceSecret, ServiceSecrets
from fabfile.session.workspace.vault.redaction import collect_secret_values
from tests.support.messages import make_spec
from tests.support.samples.cluster import SECRETS

PASSWORD = 'p"ss w/rd+1'
KEY = "-----BEGIN PRIVATE KEY-----\nMIGHAgEAMBMG\nByqGSM49AgEG\n-----END PRIVATE KEY-----\n"
ALL_SECRETS = replace(
    SECRETS,
    management="man-age-ment",
    authority=KeyPair("CERT", KEY),
    services=ServiceSecrets("digest-key", 1, {"DB": ServiceSecret(PASSWORD, 1, 1)}),
)
LOGINS = {"DSN": "postgres://a:s3cr/et@db", "REPO": "https://ghp_1f@x.example"}
SPECS = {"web": make_spec(env={"API_TOKEN": "clear-text", "MODE": "production"}), "db": make_spec("db", env=LOGINS)}
REDACTOR = Redactor(collect_secret_values(ALL_SECRETS, SPECS))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"key {SECRETS.gossip} used", "key <gossip> used"),
        (f"x {PASSWORD} y", "x <services.values.DB.value> y"),
        (json.dumps({"a": PASSWORD}), '{"a": "<services.values.DB.value>"}'),
        (f"GET /?a={quote(PASSWORD, safe='')}", "GET /?a=<services.values.DB.value>"),
        (base64.b64encode(PASSWORD.encode()).decode(), "<services.values.DB.value>="),
        ("token-of-worker/w1 is unknown", "<tokens.worker/w1.secret> is unknown"),
        ("line MIGHAgEAMBMG alone", "line <authority.key> alone"),
        ("got clear-text in production", "got <web's API_TOKEN> in production"),
        ("last output: s3cr/et", "last output: <db's DSN>"),
        ("ghp_1f is not a user", "<db's REPO> is not a user"),
        (f"dsn {LOGINS['DSN']}", "dsn <db's DSN>"),
        ("postgres://app:hunter2@db/x", "postgres://app:<hidden>@db/x"),
        ("--db-password hunter2 --port 5", "--db-password <hidden> --port 5"),
        ('{"password": "hunter2", "port": 5}', '{"password": "<hidden>", "port": 5}'),
        ("Authorization: Bearer abc.def", "Authorization: Bearer <hidden>"),
        ("DB_PASSWORD=hunter2", "DB_PASSWORD=<hidden>"),
        ("-----BEGIN EC PRIVATE KEY-----\nxyz", "<private key>"),
        ("Consul's ACLs: + token worker/w1", "Consul's ACLs: + token worker/w1"),
        ("w1: consul.service is failed", "w1: consul.service is failed"),
    ],
)
def test_secrets_are_redacted_and_other_text_is_preserved(text: str, expected: str) -> None:
    """A known secret is replaced by its name, and anything else that looks like a password by a placeholder."""
    assert REDACTOR.redact_text(text) == expected


def test_json_strings_are_redacted_at_every_level() -> None:
    """This includes mapping keys. Other types are unchanged."""
    value = {"a": [PASSWORD, 5, None, {"man-age-ment": (True, "x")}]}
    assert REDACTOR.redact_json(value) == {"a": ["<services.values.DB.value>", 5, None, {"<management>": [True, "x"]}]}


def test_secret_like_variables_are_collected_without_a_vault() -> None:
    """A cluster that was never deployed has no vault."""
    assert collect_secret_values(None, {"web": SPECS["web"]}) == {"clear-text": "web's API_TOKEN"}
