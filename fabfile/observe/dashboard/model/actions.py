"""Validate the commands that the page may start."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from ....common.errors import InputError


@dataclass(frozen=True, slots=True)
class AllowedNames:
    """The names that are valid as arguments of an action. `services` maps each to its spelling on a command line."""

    services: Mapping[str, str]
    hosts: Collection[str]
    drills: Collection[str]


_Validator = Callable[[AllowedNames, str], bool]
_is_service: _Validator = lambda allowed, text: text in allowed.services  # noqa: E731
_is_host: _Validator = lambda allowed, text: text in allowed.hosts  # noqa: E731
_is_drill: _Validator = lambda allowed, text: text in allowed.drills  # noqa: E731
_is_count: _Validator = lambda _, text: re.fullmatch(r"[0-9]{1,4}", text) is not None  # noqa: E731

# Action -> (argv template, one validator per placeholder). No action passes --yes, so commands prompt as usual.
ACTIONS: Mapping[str, tuple[tuple[str, ...], tuple[_Validator, ...]]] = {
    "restart": (("service.restart", "{0}"), (_is_service,)),
    "scale": (("service.scale", "{0}", "{1}"), (_is_service, _is_count)),
    "drain": (("host.drain", "{0}"), (_is_host,)),
    "undrain": (("host.undrain", "{0}"), (_is_host,)),
    "drill-plan": (("chaos.{0}", "--dry-run"), (_is_drill,)),
    "drill": (("chaos.{0}",), (_is_drill,)),
}


def build_action_argv(allowed: AllowedNames, action: object, values: object) -> tuple[str, ...]:
    """Return the `inv` arguments for an action. Raises InputError if the action is unknown or a value is invalid."""
    if not isinstance(action, str) or action not in ACTIONS:
        raise InputError(["unknown action"], "reload the page")
    template, validators = ACTIONS[action]
    given = [value for value in values if isinstance(value, str)] if isinstance(values, list) else []
    if len(given) != len(validators) or not all(
        validate(allowed, value) for validate, value in zip(validators, given, strict=True)
    ):
        raise InputError([f"{action}: invalid arguments: {', '.join(given) or 'none'}"], "reload the page")
    if validators[0] is _is_service:
        given[0] = allowed.services[given[0]]
    return tuple(argument.format(*given) for argument in template)
