"""The `replicas` and `labels` keys: instance count, autoscaling and placement."""

from __future__ import annotations

from voluptuous import Schema

from nexus_agents.protocol.spec import Replicas

from ...yaml import schema, validators
from ...yaml.schema import Key, entry_name_validator, validator
from ...yaml.validators import number_validator

MAX_REPLICAS = 1000


def _replica_limit_validator(bound: str) -> schema.Validator:
    return number_validator(1, MAX_REPLICAS, f"{bound} number of instances (1-{MAX_REPLICAS})")


AUTOSCALE_KEYS = (
    Key(
        "min",
        _replica_limit_validator("a valid minimum"),
        "the minimum number of instances",
        "required",
        "is required: the minimum number of instances",
    ),
    Key(
        "max",
        _replica_limit_validator("a valid maximum"),
        "the maximum number of instances",
        "required",
        "is required: the maximum number of instances",
    ),
    Key(
        "cpu",
        number_validator(1, 10_000, "a percentage of one core (1-10000)"),
        "the target CPU usage per instance, in percent of one core",
        "required",
        "is required: the target CPU usage per instance in percent of one core, such as 60",
    ),
)
_AUTOSCALE_SCHEMA = Schema(schema.schema_for_keys(AUTOSCALE_KEYS))


@validator({"anyOf": [{"const": "all"}, {"type": "integer", "minimum": 0, "maximum": MAX_REPLICAS}]})
def validate_replicas(value: object) -> Replicas:
    """Validate a count, `all`, or autoscaling bounds. `min` is at least 1, because CPU usage needs an instance."""
    if value == "all":
        return Replicas(all=True, min=0, max=0)
    if isinstance(value, dict):
        values = _AUTOSCALE_SCHEMA(value)
        if values["min"] > values["max"]:
            raise schema.MessageOnlyError(f"min {values['min']} is greater than max {values['max']}")
        return Replicas(**values)
    expected = f"a number of instances (0-{MAX_REPLICAS}), all, or {{min, max, cpu}}"
    count = int(number_validator(0, MAX_REPLICAS, expected)(value))
    return Replicas(min=count, max=count)


PLACEMENT_KEYS = (
    Key(
        "replicas",
        validate_replicas,
        "the number of instances, spread over the workers; `all` is one per worker",
        "1",
        range=f"0–{MAX_REPLICAS}, `all`, or `{{min, max, cpu}}`",
        keys=AUTOSCALE_KEYS,
    ),
    Key(
        "labels",
        {entry_name_validator(validators.validate_label): validators.validate_label},
        "run only on workers that have all of these labels in `hosts.yml`; every worker has the label `host`, its name",
        "any worker",
        range=validators.validate_label.range,
        schema={"type": "object", "additionalProperties": validators.validate_label.schema},
    ),
)
