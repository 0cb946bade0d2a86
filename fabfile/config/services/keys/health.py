"""The `check` and `slo` keys: health checks and service level objectives.

An exec check, such as `check: {exec: [pg_isready, -U, postgres]}`, runs in the container or as the service's user. Its
program does not appear in a systemd unit, so the path can be absolute or relative to the working directory.

`slo` sets latency and error targets. Drills evaluate them against the requests that they send.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from voluptuous import Invalid, MultipleInvalid, Schema

from nexus_agents.protocol.objective import Objective
from nexus_agents.protocol.spec import CheckKind, HealthCheck

from ....common.errors import KeyPath, ValidationError
from ...model.service import Services
from ...yaml import schema, validators
from ...yaml.document import YamlDocument
from ...yaml.schema import Key, restore_spelling, schema_for_keys, validator
from ...yaml.validators import duration_validator
from .. import suggestions
from . import process
from .routes import validate_url_path

_COMPOSE_TEST_HINTS = {"CMD": "remove it", "CMD-SHELL": "use [sh, -c, '…']", "NONE": "remove the check"}

# A command is more expensive than a request, especially in a container, and is more often slow on a busy host.
_EXEC_CHECK_DEFAULTS = {"interval": 5.0, "timeout": 3.0}

_PERCENT = r"([0-9]{1,2}(?:\.[0-9]{1,4})?) ?%"


@validator(process.validate_command.schema, process.validate_command.range)
def validate_exec_command(value: object) -> list[Any]:
    """Return the argv from a list, or from a string that is split by shell rules."""
    if isinstance(value, str):
        argv: list[Any] = process.split_command(value)
    elif isinstance(value, list):
        argv = process.validate_args(value)
    else:
        raise Invalid("is not a command; use a list such as [pg_isready, -U, postgres], or a string")
    if not argv or not str(argv[0]).strip():
        raise schema.MessageOnlyError("must name a program")
    if hint := _COMPOSE_TEST_HINTS.get(str(argv[0])):
        raise schema.MessageOnlyError(f"starts with {argv[0]}, which is Compose syntax; {hint}")
    return argv


def restore_exec_spelling(check: HealthCheck, path: KeyPath, tree: YamlDocument) -> HealthCheck:
    """Restore the original spelling of the numbers in the command at `path`: `-0`, not 0."""
    return replace(check, command=restore_spelling(list(check.command), path, tree)) if check.command else check


def _validate_check_path(value: object) -> str:
    """Validate a URL path with an optional query. The text is not normalized."""
    text = validators.validate_string(value)
    path, separator, query = text.partition("?")
    validate_url_path(path)
    if separator and not re.fullmatch(r"[A-Za-z0-9._~/=&-]{0,255}", query):
        raise Invalid("is not a path with a simple query, such as /health?deep=1")
    return text


@validator({"anyOf": [{"enum": [False]}, {"type": "string", "pattern": "^/"}]}, "a path in one of its routes, or `false`")
def _validate_route(value: object) -> str:
    if value is not False and not (isinstance(value, str) and value.startswith("/")):
        raise Invalid("is not a path such as /login; to turn the route check off, use false")
    return "" if value is False else _validate_check_path(value)


def _validate_true(value: object) -> bool:
    if value is not True:
        raise Invalid("is not supported; use true, or remove the key")
    return True


CHECK_KEYS = (
    Key("http", _validate_check_path, "a path that must return 2xx", schema=validators.STRING_JSON_SCHEMA),
    Key("tcp", _validate_true, "the port must accept a connection", schema={"const": True}),
    Key("exec", validate_exec_command, "a command that must exit with 0; it runs in the service's environment"),
    Key("ttl", _validate_true, "the worker agent reports whether the process is running", schema={"const": True}),
    # Consul runs a check at most once per second (MinInterval in agent/checks).
    Key("interval", duration_validator(1, 3600), "the time between checks", "2 s; `exec`: 5 s"),
    Key("timeout", duration_validator(0.1, 300), "the time limit for one check", "1 s; `exec`: 3 s"),
    Key(
        "start_period",
        duration_validator(1, 3600),
        "how long a new instance has to pass its first check before it is considered hung",
        "1 min",
        range="up to 1 h; values below 1 min are treated as 1 min",
    ),
    Key(
        "route",
        _validate_route,
        "the path that [an update](rollouts.md#route-check) and the end of a deploy request, as a visitor would",
        "that of the first route; `false` with `tcp` or `ttl`",
    ),
    Key(
        "restart_after",
        duration_validator(1, 86400),
        "how long the check may fail before the instance is restarted",
        "1 min, or the longest `timeout` of its routes if that is longer",
        range="1 s – 24 h; at least the `timeout` of each route",
    ),
)
_CHECK_SCHEMA = Schema(schema.schema_for_keys(CHECK_KEYS, suggestions.suggest_check_key))


@validator({"anyOf": [{"enum": ["tcp", "ttl"]}, {"type": "string", "pattern": "^/"}]})
def validate_health_check(value: object) -> HealthCheck:
    """Validate a mapping with at most one of http, tcp, exec and ttl, or a short form: `/health`, `tcp` or `ttl`."""
    if isinstance(value, str):
        if value.startswith("/"):
            return HealthCheck(kind=CheckKind.HTTP, path=_validate_check_path(value))
        if value in ("tcp", "ttl"):
            return HealthCheck(kind=CheckKind(value))
    if not isinstance(value, dict):
        raise Invalid("is not a check; use a path such as /health, tcp, ttl, or a mapping with http, tcp, exec or ttl")
    kinds = [kind for kind in CheckKind if kind in value]
    errors: list[Invalid] = []
    if len(kinds) > 1:
        errors.append(schema.MessageOnlyError(f"has {' and '.join(kinds)}; use only one"))
    try:
        values = _CHECK_SCHEMA(value)
    except MultipleInvalid as e:
        errors += e.errors
    if errors:
        raise MultipleInvalid(errors)
    durations = {key: values[key] for key in ("interval", "timeout", "start_period") if key in values}
    if "exec" in values:
        return HealthCheck(kind=CheckKind.EXEC, command=tuple(values["exec"]), **{**_EXEC_CHECK_DEFAULTS, **durations})
    return HealthCheck(kind=kinds[0] if kinds else CheckKind.TTL, path=values.get("http", ""), **durations)


def names_kind(check: object) -> bool:
    """Return whether a valid `check`, as written, selects a kind. Otherwise it at most adjusts the default check."""
    return isinstance(check, str) or (isinstance(check, dict) and any(kind in check for kind in CheckKind))


def declared_setting(check: object, key: str) -> Any:
    """Return the value of `restart_after` or `route` in a valid `check` as written, or None.

    They are not fields of `HealthCheck`, because changing them must not replace instances.
    """
    return _CHECK_SCHEMA(check).get(key) if isinstance(check, dict) else None


def find_route_check_errors(services: Services) -> Iterator[ValidationError]:
    """Yield an error for each `check.route` that no visitor could request."""
    for service in (s for s in services if s.route_path and not s.checked_route):
        paths = ", ".join(dict.fromkeys(route.path for route in service.all_routes))
        problem = f"must be in one of the service's routes ({paths}), and not one with h2c" if paths else "requires domain"
        yield service.error_at(("check", "route"), problem)


@validator({"type": "string", "pattern": f"^{_PERCENT}$"}, "0% – 99%")
def validate_percentage(value: object) -> float:
    """Parse a percentage such as `0.1%`. A bare number is rejected, because 0.1 could also mean 10%."""
    match = re.fullmatch(_PERCENT, value) if isinstance(value, str) else None
    if match is None:
        raise Invalid("is not a percentage below 100 such as 0.1%")
    return float(match[1])


SLO_KEYS = (
    Key("p99", duration_validator(0.001, 60), "the maximum 99th percentile response time", "not checked"),
    Key("errors", validate_percentage, "the maximum percentage of failed requests", "not checked"),
)
_SLO_SCHEMA = Schema(schema_for_keys(SLO_KEYS))


def validate_slo(value: object) -> Objective:
    """Parse `{p99: DURATION, errors: PERCENT}`. At least one of the two is required."""
    if not isinstance(value, dict):
        raise Invalid("is not of the form {p99: 500ms, errors: 0.1%}")
    values = _SLO_SCHEMA(value)
    if not values:
        raise schema.MessageOnlyError("is empty; set p99, errors or both, or remove the key")
    return Objective(values["p99"] * 1000 if "p99" in values else None, values.get("errors"))


CHECK_KEY = Key(
    "check",
    validate_health_check,
    "the [health check](../guides/releases.md#add-a-health-check) of each instance",
    "`tcp` with a port, otherwise `ttl`",
    range="at most one of `http`, `tcp`, `exec`, `ttl`",
    keys=CHECK_KEYS,
)


SLO_KEY = Key(
    "slo",
    validate_slo,
    "service level objectives; a [drill](../guides/monitoring.md#test-recovery-with-drills) "
    "fails if its requests do not meet them",
    "not checked",
    keys=SLO_KEYS,
    requires=(("domain", "requires domain: drills send their requests there"),),
)
