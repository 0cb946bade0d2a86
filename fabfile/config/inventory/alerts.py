"""Declare and validate the `alerts` key of hosts.yml: notification channels and alert rules.

hosts.yml is kept in Git, so URLs and passwords can refer to the vault with `${secret:NAME}`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

from voluptuous import Invalid

from nexus_agents.protocol.host_health import default_host_rules

from ...common.errors import InputError, ValidationError
from ...common.formatting import quote_value
from ..model.cluster import AlertSettings, Cluster
from ..model.secrets import Secrets
from ..yaml import validators
from ..yaml.schema import Key, MessageOnlyError, Validator, entry_name_validator, schema_for_keys, validator
from ..yaml.validators import duration_validator, number_validator, single_line_error, validate_line

BODY_PLACEHOLDERS = ("{title}", "{text}", "{state}", "{cluster}", "{id}")
SECRET_REFERENCE = re.compile(r"\$\{secret:([A-Za-z_][A-Za-z0-9_]*)\}")
_URL = re.compile(r"https?://([^\s/?#]+)([/?]\S*)?")
_TOPIC = re.compile(r"https?://[^/?#]+/[^?#]*[^/?#]/*")
_RULE_DEFAULTS: Mapping[str, float] = {
    "no_primary": 15,
    "failover": 0,
    "host_dead": 10,
    "quorum": 10,
    "service_short": 60,
    "loop": 0,
    "release": 0,
    "rollout": 0,
    "agent": 60,
    "delivery": 300,
    "server_errors": 30,
    "dns": 60,
    "firewall": 120,
    "job": 0,
    "standby": 300,
    "backup": 10,
    "restore_drill": 0,
}

_validate_server_syntax = validators.pattern_validator(
    r"[A-Za-z0-9]([A-Za-z0-9.-]*[A-Za-z0-9])?(:[0-9]{1,5})?", "a mail server such as smtp.example.org:587", 255
)
validate_header_name = validators.pattern_validator(
    r"[A-Za-z][A-Za-z0-9-]*", "a valid header name (letters, digits and -)", 64
)
validate_mail_address = validators.pattern_validator(
    r"[^\s@,;<>\"]+@[^\s@,;<>\"]+", "an email address such as ops@example.org", 254
)


def _has_valid_port(address: str) -> bool:
    """Return whether `host[:port]` has a valid port or none: `smtp.example.org:587`, `[2001:db8::1]`."""
    _, colon, port = address.rpartition("]")[2].rpartition(":")
    return not colon or (re.fullmatch("[0-9]{1,5}", port) is not None and 0 < int(port) < 65536)


@validator(_validate_server_syntax.schema)
def validate_mail_server(value: object) -> str:
    """Accept a mail server, such as `smtp.example.org:587`."""
    if not _has_valid_port(_validate_server_syntax(value)):
        raise Invalid("is not a mail server such as smtp.example.org:587")
    return validators.validate_string(value)


def _validate_secret_references(value: object) -> str:
    text = validate_line(value)
    if "${" in SECRET_REFERENCE.sub("", text):
        raise Invalid("contains a ${ that is not part of a ${secret:NAME}")
    return text


validate_text_with_secrets = validator(validators.STRING_JSON_SCHEMA, "one line; may contain `${secret:NAME}`")(
    _validate_secret_references
)


@validator(validators.STRING_JSON_SCHEMA, "`https://…`; may contain `${secret:NAME}`")
def validate_url(value: object) -> str:
    """Accept a URL, which may contain `${secret:NAME}`."""
    text = str(validate_text_with_secrets(value))
    match = _URL.fullmatch(SECRET_REFERENCE.sub("1", text))
    if not match or not _has_valid_port(match[1].rpartition("@")[2]):
        raise Invalid("is not a URL such as https://example.org/hook")
    return text


@validator(validators.STRING_JSON_SCHEMA, "`https://…/TOPIC`; may contain `${secret:NAME}`")
def validate_ntfy_topic(value: object) -> str:
    """Accept a URL that ends with a topic. Messages are posted to the server, with the topic as a field."""
    if not _TOPIC.fullmatch(SECRET_REFERENCE.sub("1", str(validate_url(value)))):
        raise Invalid("has no topic; expected a URL such as https://ntfy.sh/my-topic")
    return validators.validate_string(value)


@validator(validators.STRING_JSON_SCHEMA, "`${secret:NAME}`, set with `inv secrets.set NAME`")
def validate_secret_reference(value: object) -> str:
    """Accept only `${secret:NAME}`, because a literal password would end up in Git."""
    if not SECRET_REFERENCE.fullmatch(validators.validate_string(value)):
        # The value may be the password, so it is not printed.
        raise MessageOnlyError("must not be a literal value; store it with inv secrets.set NAME and write ${secret:NAME}")
    return validators.validate_string(value)


@validator(
    validators.STRING_JSON_SCHEMA,
    f"{' '.join(f'`{name}`' for name in BODY_PLACEHOLDERS)} are substituted; must be JSON if it starts with a brace",
)
def validate_webhook_body(value: object) -> str:
    """Accept a body template. One that starts with `{` must be valid JSON after substitution."""
    text = validators.validate_string(value)
    if problem := single_line_error(text.replace("\n", " ")):
        raise Invalid(problem)
    if _replace_placeholders(text, "").lstrip().startswith("{") and not is_json_template(text):
        raise Invalid("is not valid JSON after substitution")
    return text


def is_json_template(template: str) -> bool:
    """Return whether the template is a JSON object or array after substitution. The agents apply the same test."""
    try:
        return isinstance(json.loads(_replace_placeholders(template, "x")), dict | list)
    except ValueError:
        return False


def _replace_placeholders(template: str, replacement: str) -> str:
    for placeholder in BODY_PLACEHOLDERS:
        template = template.replace(placeholder, replacement)
    return SECRET_REFERENCE.sub(replacement, template)


@validator({"type": "array", "items": {"type": "string"}, "minItems": 1}, "email addresses")
def validate_recipients(value: object) -> list[str]:
    """Accept a non-empty list of email addresses."""
    if not isinstance(value, list) or not value:
        raise Invalid("is not a list of email addresses, such as [ops@example.org]")
    return [str(validate_mail_address(address)) for address in value]


@validator({"type": ["string", "integer"]}, "a chat ID, or `@channel`")
def validate_telegram_chat(value: object) -> str:
    """Accept a numeric chat ID or `@channel`, and return it as a string."""
    text = str(value)
    if isinstance(value, bool) or not re.fullmatch(r"-?[0-9]{1,20}|@[A-Za-z0-9_]{1,64}", text):
        raise Invalid("is not a chat ID such as -1001234567890, or @channel")
    return text


_HEADERS = {entry_name_validator(validate_header_name): validate_text_with_secrets}
_WEBHOOK_KEYS = (
    Key("url", validate_url, "the URL that alerts are posted to", "required", "is required: the URL to post alerts to"),
    Key("body", validate_webhook_body, "the request body", "JSON with title, text, state, cluster, apps, id, urgent, at"),
    Key(
        "headers",
        _HEADERS,
        "additional request headers, by name",
        "none",
        range=validate_text_with_secrets.range,
        schema={"type": "object", "additionalProperties": validate_text_with_secrets.schema},
    ),
)
_NTFY_KEYS = (
    Key(
        "url",
        validate_ntfy_topic,
        "the URL of the server and topic",
        "required",
        "is required: the server and topic, such as https://ntfy.sh/my-topic",
    ),
    Key("token", validate_secret_reference, "an access token", "none"),
)
_SLACK_KEYS = (
    Key(
        "url",
        validate_url,
        "the incoming webhook URL; also works with Mattermost and other compatible services",
        "required",
        "is required: the incoming webhook URL",
    ),
)
_TELEGRAM_KEYS = (
    Key("token", validate_secret_reference, "the bot token", "required", "is required: a ${secret:NAME} with the bot token"),
    Key("chat", validate_telegram_chat, "the chat that receives the alerts", "required", "is required: the chat ID"),
    Key("url", validate_url, "the URL of a self-hosted Bot API server", "`https://api.telegram.org`"),
)
_EMAIL_KEYS = (
    Key(
        "server",
        validate_mail_server,
        "the SMTP server; port 465 uses implicit TLS, and other ports use STARTTLS",
        "required",
        "is required: the mail server, such as smtp.example.org:587",
    ),
    Key("from", validate_mail_address, "the sender address", "required", "is required: the sender address"),
    Key("to", validate_recipients, "the recipients", "required", "is required: a list of email addresses"),
    Key("user", validate_text_with_secrets, "the SMTP user name", "no authentication"),
    Key("password", validate_secret_reference, "the SMTP password", "no authentication"),
    Key("tls", validators.validate_boolean, "`false` sends mail unencrypted, for a server on the hosts' network", "`true`"),
)
_CHANNEL_KEYS = (
    Key("webhook", schema_for_keys(_WEBHOOK_KEYS), "send alerts to any URL with a POST request", "none", keys=_WEBHOOK_KEYS),
    Key("ntfy", schema_for_keys(_NTFY_KEYS), "send alerts to an ntfy topic", "none", keys=_NTFY_KEYS),
    Key("slack", schema_for_keys(_SLACK_KEYS), "send alerts to Slack or a compatible service", "none", keys=_SLACK_KEYS),
    Key("telegram", schema_for_keys(_TELEGRAM_KEYS), "send alerts to a Telegram chat", "none", keys=_TELEGRAM_KEYS),
    Key("email", schema_for_keys(_EMAIL_KEYS), "send alerts by email", "none", keys=_EMAIL_KEYS),
)
CHANNEL_NAMES = tuple(key.name for key in _CHANNEL_KEYS)


def _allow_false(inner: Validator) -> Validator:
    """Extend a validator to accept `false`, which it returns as None."""

    @validator({"anyOf": [inner.schema, {"const": False}]}, f"{inner.range}, or `false`")
    def validate(value: object) -> Any:
        return None if value is False else inner(value)

    return validate


def _duration_rule(name: str, doc: str, default: str) -> Key:
    return Key(name, _allow_false(duration_validator(0, 7 * 86400)), f"{doc} for this long", default)


def _boolean_rule(name: str, doc: str) -> Key:
    return Key(name, validators.validate_boolean, doc, "`true`")


_RULE_KEYS = (
    _duration_rule("no_primary", "the cluster has had no leader or no primary", "15 s"),
    _boolean_rule("failover", "a manager has taken over from a failed primary"),
    _duration_rule("host_dead", "a host has been down", "10 s"),
    _duration_rule("quorum", "the cluster has been one manager failure away from losing quorum", "10 s"),
    _duration_rule(
        "service_short", "a service has had too few instances, or a database a missing member or failing clients,", "60 s"
    ),
    _boolean_rule("loop", "an instance crashes or is in a restart loop"),
    _boolean_rule("release", "the release command of a new version has failed"),
    _boolean_rule("rollout", "a new version has failed, whether or not it was reverted"),
    _boolean_rule("job", "a job run failed, timed out or was missed"),
    Key(
        "disk",
        _allow_false(number_validator(1, 99, "a percentage from 1 to 99")),
        "disk usage is above this percentage",
        "85",
    ),
    Key(
        "certificate",
        _allow_false(duration_validator(3600, 365 * 86400)),
        "a certificate expires within this time, or was not renewed",
        "336 h (14 days)",
    ),
    Key(
        "snapshot",
        _allow_false(duration_validator(60, 31 * 86400)),
        "a manager's latest snapshot is older than this",
        "3 times `snapshots.every`",
    ),
    _duration_rule("agent", "a Nexus Ops unit has been down, or its agent has been unable to reach Consul,", "60 s"),
    _duration_rule("delivery", "a host has lacked a version that it may have to run or serve", "300 s"),
    _duration_rule("server_errors", "most of a service's requests in 5 minutes, and of at least 20, have had 5xx", "30 s"),
    _duration_rule("dns", "the records that `dns` maintains could not be checked or updated", "60 s"),
    _duration_rule("firewall", "a host's firewall rules have been inactive or modified", "120 s"),
    _duration_rule("standby", "a volume's standby has taken over, or has been missing, behind or too slow", "300 s"),
    _duration_rule(
        "backup",
        "a backup or its repository has been failing, or a backup has been overdue (a continuous one after 15 minutes),",
        "10 s",
    ),
    _boolean_rule("restore_drill", "a volume's restore drill has failed or is overdue"),
)
RULE_NAMES = tuple(key.name for key in _RULE_KEYS)
_ALERT_KEYS = (
    *_CHANNEL_KEYS,
    Key(
        "heartbeat",
        validate_url,
        "a URL for a dead man's switch: a manager requests it every minute as long as there is a primary and alerts can be "
        "delivered, even while alerts are firing",
        "none",
    ),
    Key("repeat", duration_validator(600, 7 * 86400), "the interval between reminders for an unresolved alert", "4 h"),
    Key("rules", schema_for_keys(_RULE_KEYS), "the conditions that raise an alert", "all enabled", keys=_RULE_KEYS),
)
ALERTS_KEY = Key(
    "alerts",
    schema_for_keys(_ALERT_KEYS),
    "alert notifications; requires at least one of the five channels",
    "no alerts",
    keys=_ALERT_KEYS,
)


def find_alert_errors(config: Any) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (path below `alerts`, message) for each error that involves several keys of the unvalidated value."""
    if not isinstance(config, dict):
        return
    if not config.keys() & set(CHANNEL_NAMES):
        yield (), f"has no channel; set one or more of {', '.join(CHANNEL_NAMES)}"
    mail = config["email"] if isinstance(config.get("email"), dict) else {}
    for key, other in (("user", "password"), ("password", "user")):
        if key in mail and other not in mail:
            yield ("email", key), f"requires {other}"
    if mail.get("tls") is False and "password" in mail:
        yield ("email", "tls"), "would send the password unencrypted"


def build_alert_settings(config: Mapping[str, Any], snapshot_interval: float) -> AlertSettings:
    """Build the settings from the validated `alerts` value. `snapshot_interval` is in seconds."""
    rules = {**_RULE_DEFAULTS, **default_host_rules(snapshot_interval)}
    for name, value in config.get("rules", {}).items():
        if value is None or value is False:
            del rules[name]
        elif value is not True:
            rules[name] = value
    channels = {name: config[name] for name in CHANNEL_NAMES if name in config}
    return AlertSettings(channels, rules, config.get("heartbeat"), config.get("repeat", 4 * 3600.0))


def _iter_strings(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping):
        for item in value.values():
            yield from _iter_strings(item)


def alert_secret_names(alerts: AlertSettings | None) -> tuple[str, ...]:
    """Return the sorted names of the secrets that the alert settings refer to."""
    texts = [*_iter_strings(alerts.channels), alerts.heartbeat or ""] if alerts else []
    return tuple(sorted({name for text in texts for name in SECRET_REFERENCE.findall(text)}))


def substitute_secrets(value: Any, values: Mapping[str, str]) -> Any:
    """Replace each `${secret:NAME}` in a string or nested mapping. Raises KeyError if a secret is not set."""
    if isinstance(value, str):
        is_json = is_json_template(value)  # secrets in a JSON webhook body must be escaped
        return SECRET_REFERENCE.sub(lambda match: json.dumps(values[match[1]])[1:-1] if is_json else values[match[1]], value)
    return {key: substitute_secrets(item, values) for key, item in value.items()} if isinstance(value, Mapping) else value


def check_alert_secrets(cluster: Cluster, secrets: Secrets | None) -> None:
    """Raise InputError if `alerts` refers to a secret that is not set."""
    stored = secrets.services.values if secrets and secrets.services else {}
    if unset := [name for name in alert_secret_names(cluster.alerts) if name not in stored]:
        problems = [
            ValidationError(("alerts",), f"the secret {quote_value(name)} is not set").render(cluster.source.name)
            for name in unset
        ]
        raise InputError(problems, "; ".join(f"inv secrets.set {name}" for name in unset))
