"""Convert Docker health checks.

Docker runs every check inside the container, so each becomes an exec check. An HTTP check would come from the host, and
could not reach a port that listens only on 127.0.0.1.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from voluptuous import Invalid

from ...common.formatting import quote_value
from ...config.yaml.interpolation import VariableLookup
from ...config.yaml.validators import duration_validator
from .model import ServiceDraft, as_mapping
from .units import to_duration, to_number
from .values import escape_interpolation, try_interpolate

DOCKER_CHECK_DEFAULTS: Mapping[str, float] = {"interval": 30, "timeout": 30, "start_period": 0, "retries": 3}
_LIMITS = {"interval": (1, 3600), "timeout": (0.1, 300), "start_period": (0, 3600)}  # of services.yml, in seconds
_DEFAULT_START_PERIOD = 60  # seconds that every service gets
_parse_duration = duration_validator(0, 10**6)
_CANNOT_FAIL = re.compile(r"(?s)(\S*sh -c )?((.*\|\| *)?((/usr)?(/bin/)?true|exit 0|:)|echo[\w '\"]*)?\s*")
_WITH_DEFAULT = re.compile(r"(?<!\$)\$\{\w+:?-([^{}]*)\}")
_LOCAL_PORT = re.compile(
    r"(?:localhost|127\.0\.0\.1|0\.0\.0\.0|\[::1\]):([0-9]{2,5})\b|http://(?:localhost|127\.0\.0\.1)(?![\w.:])"
)


def set_docker_check(draft: ServiceDraft, argv: Sequence[str], settings: Mapping[str, Any], key: str) -> None:
    """Set `check` to a command with Docker's timing.

    Args:
        settings: The values for the names in `DOCKER_CHECK_DEFAULTS`. None and 0 select the default, as in Docker.
        key: The input key that notes refer to.
    """
    values = {
        name: _number(draft, name, settings.get(name), key) or default for name, default in DOCKER_CHECK_DEFAULTS.items()
    }
    # Docker considers a new container unhealthy only once all retries after the start period have failed.
    values["start_period"] = math.ceil(values["start_period"] + values["interval"] * values["retries"])
    check: dict[str, Any] = {"exec": list(argv)}
    for name, (low, high) in _LIMITS.items():
        seconds = min(max(values[name], low), high)
        if seconds != values[name]:
            draft.note_unsupported(key, f"{name}: {values[name]:g} s is out of range; {seconds:g} s is used instead")
        if name != "start_period" or seconds > _DEFAULT_START_PERIOD:
            check[name] = f"{seconds:g}s"
    draft.keys["check"] = check
    draft.checked_port = find_local_port(" ".join(argv)) or draft.checked_port


def find_local_port(command: str) -> int | None:
    """Return the port on the loopback address that a check's command connects to."""
    match = _LOCAL_PORT.search(command)
    return port if match and 0 < (port := int(match[1] or 80)) < 65536 else None


def set_image_check(draft: ServiceDraft, instruction: str, overrides: Mapping[str, Any]) -> bool:
    """Set `check` from the text after a Dockerfile's HEALTHCHECK, and return whether that has a command.

    Args:
        overrides: Settings as for `set_docker_check`, which take precedence over the instruction's options.
    """
    if not (match := re.fullmatch(r"(?i)((?:--\S+\s+)*)CMD\s*(.+)", instruction)):
        return False
    argv = ["sh", "-c", match[2]]
    with suppress(ValueError):
        argv = [str(word) for word in json.loads(match[2])] if match[2].startswith("[") else argv
    settings = {name.replace("-", "_"): value for name, value in re.findall(r"--([\w-]+)=(\S+)", match[1])}
    settings |= {name: value for name, value in overrides.items() if value}
    set_docker_check(draft, [escape_interpolation(word) for word in argv], settings, "HEALTHCHECK")
    return True


def replace_constant_check(draft: ServiceDraft, lookup: VariableLookup) -> None:
    """Replace a check that cannot fail with the defaults of its variables, or else with the built-in check."""
    argv = as_mapping(draft.keys.get("check")).get("exec", ())
    if not argv or not _CANNOT_FAIL.fullmatch(" ".join(try_interpolate(word, lookup) for word in argv)):
        return
    defaults = [_WITH_DEFAULT.sub(r"\1", word) for word in argv]
    if _CANNOT_FAIL.fullmatch(" ".join(try_interpolate(word, lookup) for word in defaults)):
        del draft.keys["check"]
    else:
        draft.keys["check"]["exec"] = defaults
    draft.note_decision("healthcheck", "its command could not fail, so the default is used")


def _number(draft: ServiceDraft, name: str, value: Any, key: str) -> float:
    """Return a duration in seconds, or a count. Return 0 if the value is missing or invalid."""
    try:
        return float(_parse_duration(to_duration(to_number(str(value or 0)))))
    except Invalid:
        draft.note_unsupported(key, f"{name}: cannot parse {quote_value(value)}; Docker's default is used instead")
        return 0
