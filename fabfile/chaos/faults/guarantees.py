"""Select the guarantee for a fault and target, and apply stricter limits from hosts.yml."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields, replace

from ...common.errors import InputError
from ...common.formatting import quote_value
from ...config.model.cluster import Cluster
from ...config.yaml.schema import did_you_mean
from ..limits import DrillGuarantee
from .catalog import ALL_FAULTS
from .model import Condition, Detection, Fault, Recovery
from .targets import Target

# `recover_s` and `detect_s` are seconds since the fault; with `steady_after`, `recover_s` counts from the undo.
# `failed_requests` counts requests through the load balancer. None means no limit.
GUARANTEES: Mapping[str, DrillGuarantee] = {
    key: guarantee
    for fault in ALL_FAULTS.values()
    for key, guarantee in (
        (fault.guarantee_key(), fault.guarantee),
        *((fault.guarantee_key(case), case.guarantee) for case in fault.special_cases),
    )
}
_LIMIT_FIELDS = tuple(f.name for f in fields(DrillGuarantee) if f.name != "text")


@dataclass(frozen=True, slots=True)
class Expectation:
    """What a drill waits for and which guarantee applies, for one fault and target. `key` identifies the guarantee."""

    detection: Detection
    recovery: Recovery
    key: str
    guarantee: DrillGuarantee


def select_expectation(
    fault: Fault,
    target: Target,
    cluster: Cluster,
    primary: str | None,
    table: Mapping[str, DrillGuarantee] = GUARANTEES,
    values: Mapping[str, str] | None = None,
) -> Expectation:
    """Return the expectation of the last special case that applies, or the fault's default expectation."""
    key = fault.guarantee_key()
    expectation = Expectation(fault.detection, fault.recovery, key, table[key])
    for case in fault.special_cases:
        if _condition_applies(case.condition, target, cluster, primary, values or {}):
            key = fault.guarantee_key(case)
            expectation = Expectation(case.detection, case.recovery, key, table[key])
    return expectation


def _condition_applies(
    condition: Condition, target: Target, cluster: Cluster, primary: str | None, values: Mapping[str, str]
) -> bool:
    if condition == "on_primary":
        return primary in target.hosts
    if condition == "breaks_quorum":
        managers = {h.name for h in cluster.hosts_with_role("manager")}
        return len(managers - set(target.hosts)) <= len(managers) // 2
    argument, value = condition
    return values.get(argument) == value


def tighten_guarantees(
    table: Mapping[str, DrillGuarantee], overrides: Mapping[str, Mapping[str, float | None]]
) -> dict[str, DrillGuarantee]:
    """Return a copy of the guarantee table with the operator's stricter limits applied.

    Args:
        overrides: `{key: {"recover_s" | "detect_s" | "failed_requests": limit}}`.

    Raises:
        InputError: A key is unknown, or a limit is invalid or looser than the built-in one. Lists every problem.
    """
    errors: list[str] = []
    result = dict(table)
    for key, limits in overrides.items():
        if key not in table:
            suggestion = did_you_mean(key, table) or "inv chaos.list"
            errors.append(f"guarantees.{quote_value(key)}: unknown guarantee; {suggestion}")
            continue
        errors += [error for name, value in limits.items() if (error := _validate_override(table[key], key, name, value))]
        if not errors:
            result[key] = _annotate_overrides(replace(table[key], **limits), tuple(limits))  # type: ignore[arg-type]
    if errors:
        raise InputError(errors, "a guarantee can only be made stricter")
    return result


def _validate_override(guarantee: DrillGuarantee, key: str, name: str, value: float | None) -> str | None:
    path = f"guarantees.{key}.{quote_value(name)}"
    if name not in _LIMIT_FIELDS:
        return f"{path}: unknown key; {did_you_mean(name, _LIMIT_FIELDS) or 'valid keys: ' + ', '.join(_LIMIT_FIELDS)}"
    built_in: float | None = getattr(guarantee, name)
    is_count = name == "failed_requests"
    if isinstance(value, bool) or not isinstance(value, int if is_count else (int, float)) or not 0 <= value < 1e6:
        return f"{path}: {quote_value(value)} is not a non-negative {'integer' if is_count else 'number'} below 1,000,000"
    if not is_count and value == 0:
        return f"{path}: must be greater than 0 s"
    if built_in is not None and value > built_in:
        return f"{path}: {value:g} is looser than the built-in limit of {built_in:g}"
    return None


def _annotate_overrides(guarantee: DrillGuarantee, names: tuple[str, ...]) -> DrillGuarantee:
    """Append the limits that the operator overrode to the guarantee's text."""
    limits = ", ".join(f"{name} {getattr(guarantee, name):g}" for name in names)
    return replace(guarantee, text=f"{guarantee.text} (tightened: {limits})") if limits else guarantee
