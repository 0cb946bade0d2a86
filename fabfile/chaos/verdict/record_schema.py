"""Validate and parse drill records from JSON."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from voluptuous import REMOVE_EXTRA, Invalid, MultipleInvalid, Optional, Required, Schema

from ...common.errors import InputError
from ...config.model.service import Objective
from ...health.history import LeadershipTerm, PrimaryAction, Trace
from ..limits import DrillGuarantee
from .record import EVENT_KINDS, VERDICTS, DrillRecord, PrimaryChange, RequestStats, Sample, TimelineEvent

_MAX_NUMBER = 1e12  # larger than any time in a record, and small enough that arithmetic cannot overflow
_MAX_ERRORS = 10  # the errors for an unrelated file would otherwise fill the screen


def validate_number(value: object) -> float:
    """Accept a finite number, and return it as a float."""
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise Invalid("must be a number")
    if not math.isfinite(value) or abs(value) > _MAX_NUMBER:
        raise Invalid("must be a finite number below 1e12")
    return float(value)


def validate_count(value: object) -> int:
    """Accept a non-negative integer."""
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= _MAX_NUMBER:
        raise Invalid("must be a non-negative integer")
    return value


def validate_boolean(value: object) -> bool:
    """Accept `true` or `false`."""
    if not isinstance(value, bool):
        raise Invalid("must be true or false")
    return value


def validate_text(value: object) -> str:
    """Accept any string."""
    if not isinstance(value, str):
        raise Invalid("must be a string")
    return value


def one_of(choices: Sequence[str], fallback: str | None = None) -> Callable[[object], str]:
    """Return a validator for one of `choices`. Any other string becomes `fallback`, or is invalid without one."""

    def check(value: object) -> str:
        if validate_text(value) not in choices and fallback is None:
            raise Invalid(f"must be one of {', '.join(choices)}")
        return validate_text(value) if value in choices else str(fallback)

    return check


def nullable(check: Callable[[object], Any]) -> Callable[[object], Any]:
    """Return a validator that accepts None, or a value that passes `check`."""
    return lambda value: None if value is None else check(value)


def list_of(check: Callable[[object], Any]) -> Callable[[object], tuple[Any, ...]]:
    """Return a validator for a list whose items all pass `check`. Error paths include the item's index."""

    def check_items(value: object) -> tuple[Any, ...]:
        if not isinstance(value, (list, tuple)):
            raise Invalid("must be a list")
        items, errors = [], []
        for index, item in enumerate(value):
            try:
                items.append(check(item))
            except MultipleInvalid as error:
                errors += [Invalid(e.msg, [index, *e.path]) for e in error.errors]
            except Invalid as error:
                errors.append(Invalid(error.msg, [index, *error.path]))
        if errors:
            raise MultipleInvalid(errors)
        return tuple(items)

    return check_items


def validate_sample(value: object) -> Sample:
    """Parse one request, stored as `[at_s, ms, 0 or 1]`. A negative latency becomes 0."""
    if not isinstance(value, (list, tuple)) or len(value) != 3 or value[2] not in (0, 1):
        raise Invalid("must be [at_s, ms, 0 or 1]")
    return Sample(validate_number(value[0]), max(0.0, validate_number(value[1])), bool(value[2]))


def _mapping_of(keys: Mapping[Any, Any]) -> Callable[[object], Any]:
    schema = Schema(keys, extra=REMOVE_EXTRA)

    def check(value: object) -> Any:
        if not isinstance(value, dict):
            raise Invalid("must be a mapping")
        return schema(value)

    return check


_GUARANTEE_SCHEMA = {
    Optional("text"): validate_text,
    Optional("recover_s"): nullable(validate_number),
    Optional("detect_s"): nullable(validate_number),
    Optional("failed_requests"): nullable(validate_count),
}
_REQUESTS_SCHEMA = {
    **{Optional(key): validate_count for key in ("sent", "failed", "slow")},
    **{Optional(key): nullable(validate_number) for key in ("p50_ms", "p95_ms", "p99_ms", "max_ms", "slow_ms")},
}
_ACTION_SCHEMA: Mapping[Any, Any] = {
    **{Required(key): validate_count for key in ("order", "epoch")},
    Required("at"): validate_number,
    **{Required(key): validate_text for key in ("holder", "session", "kind")},
}
_LEADERSHIP_TERM_SCHEMA: Mapping[Any, Any] = {
    **{Required(key): validate_text for key in ("host", "session")},
    Required("epoch"): validate_count,
    **{Required(key): validate_number for key in ("since", "until")},
    Optional("ended"): validate_text,
    Optional("step"): validate_number,
}
_TRACE_SCHEMA: Mapping[Any, Any] = {
    Optional("acts", default=list): list_of(_mapping_of(_ACTION_SCHEMA)),
    Optional("beliefs", default=list): list_of(_mapping_of(_LEADERSHIP_TERM_SCHEMA)),
    Optional("missing"): list_of(validate_text),
    Optional("notes"): list_of(validate_text),
    Optional("clock_error"): validate_number,
}
_RECORD_SCHEMA = _mapping_of(
    {
        Required("drill"): validate_text,
        Required("verdict"): one_of(VERDICTS),
        Required("began"): validate_number,
        **{Optional(key): validate_text for key in ("target", "cluster", "why", "version")},
        **{Optional(key): nullable(validate_number) for key in ("detected_s", "recovered_s", "fault_at_s", "healed_at_s")},
        Optional("hosts"): list_of(validate_text),
        Optional("error_s"): validate_number,
        Optional("ttl_s"): validate_number,
        Optional("promise", default=dict): _mapping_of(_GUARANTEE_SCHEMA),
        Optional("requests", default=dict): _mapping_of(_REQUESTS_SCHEMA),
        Optional("primaries", default=list): list_of(
            _mapping_of(
                {Required("host"): validate_text, Required("epoch"): validate_count, Required("at_s"): validate_number}
            )
        ),
        Optional("two_primaries"): nullable(list_of(validate_text)),
        Optional("timeline", default=list): list_of(
            _mapping_of(
                {
                    Required("at_s"): validate_number,
                    Required("kind"): one_of(EVENT_KINDS, "note"),
                    Required("text"): validate_text,
                }
            )
        ),
        Optional("samples"): list_of(validate_sample),
        Optional("forced"): nullable(validate_text),
        Optional("since_undo"): validate_boolean,
        Optional("trace"): nullable(_mapping_of(_TRACE_SCHEMA)),
        Optional("reopened"): validate_count,
        Optional("promise_key"): validate_text,
        Optional("cut_off"): validate_boolean,
        Optional("objective"): nullable(
            _mapping_of({Optional("p99_ms"): nullable(validate_number), Optional("errors"): nullable(validate_number)})
        ),
    }
)


def parse_record(value: object) -> DrillRecord:
    """Build a record from the parsed JSON of any release. Missing keys get defaults, and unknown keys are ignored.

    Raises:
        InputError: The value is not a valid record. Lists the problems.
    """
    values = _validate_record(value)
    values["promise"], values["requests"] = DrillGuarantee(**values["promise"]), RequestStats(**values["requests"])
    values["primaries"] = tuple(PrimaryChange(**p) for p in values["primaries"])
    values["timeline"] = tuple(TimelineEvent(**m) for m in values["timeline"])
    if trace := values.get("trace"):
        actions = tuple(PrimaryAction(**action) for action in trace.pop("acts"))
        terms = tuple(LeadershipTerm(**term) for term in trace.pop("beliefs"))
        values["trace"] = Trace(actions, terms, **trace)
    if objective := values.get("objective"):
        values["objective"] = Objective(**objective)
    return DrillRecord(**values)


def _validate_record(value: object) -> dict[str, Any]:
    """Return the validated fields, with lists as tuples. An event kind from a newer release becomes `note`."""
    try:
        values: dict[str, Any] = _RECORD_SCHEMA(value)
    except MultipleInvalid as error:
        errors = sorted(f"{_error_path(e)}: {e.msg}" for e in error.errors)
    except Invalid as error:
        errors = [f"{_error_path(error)}: {error.msg}"]
    else:
        return values
    rest = [f"and {len(errors) - _MAX_ERRORS} more"] if len(errors) > _MAX_ERRORS else []
    raise InputError([*errors[:_MAX_ERRORS], *rest], "this is not a drill record, or it is corrupt")


def _error_path(error: Invalid) -> str:
    """Format the location of an error, such as `record.timeline[3].at_s`."""
    return "record" + "".join(f"[{p}]" if isinstance(p, int) else f".{p}" for p in error.path)
