"""The format of a saved plan, and its comparison with the current plan.

A plan file records the plan's inputs and steps, so that a later deploy either does exactly that or fails. It contains only
names and keyed digests, so no secret can be read or guessed from it.
"""

from __future__ import annotations

import hashlib
import hmac
import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

from nexus_agents.protocol.applications import DEFAULT_APP

from ...common.strict_json import JsonError, parse_json_object
from ...config.model.secrets import Secrets, scoped_secret_name
from ...session.facts.manifest import Manifest
from ...session.facts.paths import MESH_PEERS_FILE
from .diff import HostPlan, UnitAction

PLAN_FORMAT = 1
CLUSTER_SECRETS_INPUT = "the cluster secrets"
_HOST_CERTIFICATE = "/etc/consul.d/tls/cert.pem"


@dataclass(frozen=True, slots=True)
class PlanOutline:
    """The inputs and steps of a plan, before hashing.

    Attributes:
        inputs: The values that must not change, by name.
        steps: The description of each step, and the state that it starts from.
        goals: Steps that only appear once the plan is applied. Accepting them lets an interrupted deploy resume.
    """

    inputs: Mapping[str, str]
    steps: tuple[tuple[str, str], ...]
    goals: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class SavedPlan:
    """The content of a plan file.

    Attributes:
        product: The version of Nexus Ops that wrote it.
        hosts: The value of `--hosts`.
        operator: The author, as `user@machine`.
        at: The creation time, in Unix seconds.
        inputs: The digest of each input, by name.
        steps: The digests of the steps and goals.
        pulled_at: The time of `--pull` in Unix seconds, or 0.
    """

    product: str
    cluster: str
    hosts: str
    operator: str
    at: int
    inputs: Mapping[str, str]
    steps: tuple[str, ...]
    pulled_at: int = 0


def with_digests(header: SavedPlan, outline: PlanOutline, secrets: Secrets) -> SavedPlan:
    """Return `header` with the digests of the outline filled in."""
    steps = {_digest(secrets, *step) for step in (*outline.steps, *outline.goals)}
    return replace(header, inputs=_input_digests(outline, secrets), steps=tuple(sorted(steps)))


def changes_since(saved: SavedPlan, current: PlanOutline, secrets: Secrets) -> tuple[str, ...]:
    """Describe each change since the plan was saved. Without changes, a deploy applies the plan or the rest of it."""
    inputs = _input_digests(current, secrets)
    if saved.inputs.get(CLUSTER_SECRETS_INPUT) != inputs[CLUSTER_SECRETS_INPUT]:  # all digests depend on them
        return (f"{CLUSTER_SECRETS_INPUT} differ: they were rotated, or come from another state directory",)
    names = (*inputs, *(name for name in saved.inputs if name not in inputs))
    changed = [f"{name} has changed" for name in names if saved.inputs.get(name) != inputs.get(name)]
    return (*changed, *(label for label, value in current.steps if _digest(secrets, label, value) not in saved.steps))


def _input_digests(outline: PlanOutline, secrets: Secrets) -> dict[str, str]:
    return {name: _digest(secrets, name, value) for name, value in outline.inputs.items()}


def _digest(secrets: Secrets, label: str, value: str) -> str:
    """Return 32 hex digits. The key stays the same until the cluster's CA is rotated."""
    key = hashlib.sha256(f"kept plan {secrets.authority.key}".encode()).digest()
    return hmac.new(key, json.dumps([label, value]).encode(), hashlib.sha256).hexdigest()[:32]


def secret_inputs(secrets: Secrets, app: str) -> dict[str, str]:
    """Return the plan inputs that come from the vault: the secrets of the cluster and of the application `app`.

    Per-host certificates and tokens are excluded, because every run that lacks them for a new host generates its own.
    """
    values = {
        scoped_secret_name(owner, name): value
        for owner in (DEFAULT_APP, app)
        for name, value in secrets.app_values(owner).items()
    }
    cluster_secrets = f"{secrets.serial} {secrets.gossip} {secrets.authority.cert}"
    return {
        CLUSTER_SECRETS_INPUT: cluster_secrets,
        **{f"the secret {name}": value for name, value in values.items()},
    }


def manifest_input(desired: Manifest) -> str:
    """Return a host's manifest as a plan input, without the files that contain the generated keys of new hosts."""
    files = (
        f"{f.path} {f.mode} {f.owner} {f.group} {f.sha256}"
        for f in desired.files
        if not (f.is_secret or f.path in (_HOST_CERTIFICATE, MESH_PEERS_FILE))
    )
    return "\n".join((*files, *(unit.name for unit in desired.units)))


def host_steps(plan: HostPlan) -> tuple[tuple[str, str], ...]:
    """Return the steps of one host. They include current checksums, to detect manual edits of files that the plan writes."""
    files = (
        (f"{plan.host}: {change.kind.value} {change.path}", change.actual.sha256 if change.actual else "")
        for change in plan.files
    )
    units = ((f"{plan.host}: {_normalize_action(unit.action)} {unit.name}", "") for unit in plan.units)
    return (
        generation_step(plan.host, plan.base),
        *((f"{plan.host}: + user {a.name}", "") for a in plan.accounts),
        *files,
        *units,
    )


def generation_step(host: str, generation: str) -> tuple[str, str]:
    """Return a step that detects another deploy of the host. It doubles as a goal, so that this deploy can resume."""
    return f"{host}: another deploy has changed it", generation


def _normalize_action(action: UnitAction) -> str:
    """Treat a start as a restart, because an interrupted deploy may have started the unit before it stopped again."""
    return str((UnitAction.RESTART if action is UnitAction.START else action).value)


def serialize_plan(saved: SavedPlan) -> bytes:
    """Return the content of a plan file: JSON with a format number."""
    return (json.dumps({"nexus_plan": PLAN_FORMAT, **asdict(saved)}, indent=1) + "\n").encode()


def parse_plan(content: bytes) -> SavedPlan:
    """Parse a plan file. Raises JsonError if it is invalid."""
    data = parse_json_object(content)
    if data.get("nexus_plan") != PLAN_FORMAT:
        raise JsonError("is not a plan file" if "nexus_plan" not in data else "is a plan from another version of Nexus Ops")
    try:
        texts = {name: _require_str(data[name]) for name in ("product", "cluster", "hosts", "operator")}
        inputs = {name: _require_str(value) for name, value in dict(data["inputs"]).items()}
        steps, pulled_at = tuple(map(_require_str, data["steps"])), int(data.get("pulled_at", 0))
        return SavedPlan(**texts, at=int(data["at"]), inputs=inputs, steps=steps, pulled_at=pulled_at)
    except KeyError, TypeError, ValueError:
        raise JsonError("is a corrupt plan file") from None


def _require_str(value: Any) -> str:
    if not isinstance(value, str):
        raise TypeError
    return value
