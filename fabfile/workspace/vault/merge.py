"""Merge two operators' copies of the secrets.

Each version of the vault has an ID and records the IDs of its ancestors. This detects an outdated copy even if no rotation
has incremented the serial number. A change on only one side is accepted. Changes on both sides are a conflict that the
operator must resolve.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, Literal, TypeVar

from ...config.model.secrets import KeyPair, Secrets, ServiceSecret, ServiceSecrets
from .mesh import without_duplicate_subnets

T = TypeVar("T")
Side = Literal["mine", "file"]
CLUSTER_KEYS_LABEL = "the cluster's own keys"  # stored as a key in synced.json
_CLUSTER_KEY_FIELDS = ("gossip", "gossip_next", "authority", "trusted", "serial", "management", "retired")


def secrets_version_id(secrets: Secrets) -> str:
    """Return 16 hex digits that identify this version of the secrets.

    The ID is safe to display because the hashed keys cannot be guessed. It ignores spare certificates, and also empty
    fields, so that a field added by a newer release does not change it.
    """
    text = json.dumps(_drop_empty(asdict(replace(secrets, spare={}))), sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _drop_empty(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {name: _drop_empty(item) for name, item in value.items() if item not in (None, "", (), {})}
    return value


@dataclass(frozen=True, slots=True)
class VaultCopy:
    """One operator's secrets and the version IDs of their ancestors."""

    secrets: Secrets
    lineage: Collection[str] = ()

    def descends_from(self, other: str) -> bool:
        """Return whether the version ID `other` is this version or one of its ancestors."""
        return other == secrets_version_id(self.secrets) or other in self.lineage


@dataclass(frozen=True, slots=True)
class MergeResult:
    """The merged secrets and the names of unresolved conflicts. Do not use `secrets` if there are conflicts."""

    secrets: Secrets
    conflicts: tuple[str, ...] = ()


def merge_secrets(mine: VaultCopy, theirs: VaultCopy, base: Mapping[str, str], prefer: Side | None = None) -> MergeResult:
    """Merge two copies of the secrets.

    Args:
        base: The `secret_digests` of the last common version. It is empty if that version is unknown.
        prefer: The side that wins a conflict. With None, conflicts are reported in the result.
    """
    if theirs.descends_from(secrets_version_id(mine.secrets)):
        return MergeResult(theirs.secrets)
    if mine.descends_from(secrets_version_id(theirs.secrets)):
        return MergeResult(mine.secrets)
    merger = _ThreeWayMerge(base, prefer)
    local, remote = mine.secrets, theirs.secrets
    keys = merger.merge(
        {CLUSTER_KEYS_LABEL: local}, {CLUSTER_KEYS_LABEL: remote}, lambda secrets: repr(_cluster_keys(secrets))
    )[CLUSTER_KEYS_LABEL]
    trusted = {KeyPair(cert, "").fingerprint for cert in keys.trusted}
    # Host certificates and tokens are generated, so either side will do: the next deploy applies the chosen one.
    certs = merger.merge(
        _prefix_keys("certificate", local.certs), _prefix_keys("certificate", remote.certs), repr, winner="file"
    )
    tokens = merger.merge(_prefix_keys("token", local.tokens), _prefix_keys("token", remote.tokens), repr, winner="file")
    mesh = merger.merge(_prefix_keys("mesh", local.mesh), _prefix_keys("mesh", remote.mesh), repr, winner="file")
    merged = replace(
        keys,
        certs={n: c for n, c in _strip_key_prefixes(certs).items() if c.issuer in trusted},
        tokens=_strip_key_prefixes(tokens),
        mesh=without_duplicate_subnets(_strip_key_prefixes(mesh), remote.mesh),
        spare={},
        services=_merge_service_secrets(merger, local.services, remote.services),
        snapshots=remote.snapshots
        or local.snapshots,  # both sides may have generated one; other operators already use the file's
    )
    return MergeResult(merged, tuple(merger.conflicts))


def secret_digests(secrets: Secrets) -> dict[str, str]:
    """Return a digest of each item that can change independently, by name."""
    values = secrets.services.values if secrets.services else {}
    return {
        CLUSTER_KEYS_LABEL: _sha256(repr(_cluster_keys(secrets))),
        **{name: _sha256(repr(cert)) for name, cert in _prefix_keys("certificate", secrets.certs).items()},
        **{name: _sha256(repr(token)) for name, token in _prefix_keys("token", secrets.tokens).items()},
        **{name: _sha256(repr(node)) for name, node in _prefix_keys("mesh", secrets.mesh).items()},
        **{name: _sha256(_secret_value(value)) for name, value in _prefix_keys("secret", values).items()},
    }


class _ThreeWayMerge:
    """An item-by-item merge that collects the conflicts it cannot resolve."""

    def __init__(self, base: Mapping[str, str], prefer: Side | None) -> None:
        self._base, self._prefer = base, prefer
        self.conflicts = list[str]()

    def merge(
        self, mine: Mapping[str, T], theirs: Mapping[str, T], to_text: Any, winner: Side | None = None
    ) -> dict[str, T]:
        """Merge two mappings, comparing items by `to_text(item)`. In a conflict, `winner` overrides the preferred side."""
        return dict(self._merge_items(mine, theirs, to_text, winner))

    def _merge_items(
        self, mine: Mapping[str, T], theirs: Mapping[str, T], to_text: Any, winner: Side | None
    ) -> Iterator[tuple[str, T]]:
        for name in sorted({*mine, *theirs}):
            my_digest, their_digest = (_sha256(to_text(side[name])) if name in side else "" for side in (mine, theirs))
            side = winner or self._prefer
            if my_digest == their_digest or their_digest == self._base.get(name, ""):
                side = "mine"
            elif my_digest == self._base.get(name, ""):
                side = "file"
            elif side is None:
                self.conflicts.append(name)
            chosen = theirs if side == "file" else mine
            if name in chosen:
                yield name, chosen[name]


def _merge_service_secrets(
    merger: _ThreeWayMerge, mine: ServiceSecrets | None, theirs: ServiceSecrets | None
) -> ServiceSecrets | None:
    """Merge the services' secrets. The change counter exceeds both sides', because workers use it to detect stale data."""
    if mine is None or theirs is None:
        return mine or theirs
    values = merger.merge(_prefix_keys("secret", mine.values), _prefix_keys("secret", theirs.values), _secret_value)
    return ServiceSecrets(theirs.key, max(mine.changes, theirs.changes) + 1, _strip_key_prefixes(values))


def _secret_value(secret: ServiceSecret) -> str:
    return secret.value


def _cluster_keys(secrets: Secrets) -> tuple[object, ...]:
    """Return the values that rotate together. The CA's fields are listed separately because its repr hides them."""
    pair = secrets.authority
    return (*(getattr(secrets, name) for name in _CLUSTER_KEY_FIELDS if name != "authority"), pair.cert, pair.key)


def _prefix_keys(kind: str, values: Mapping[str, T]) -> dict[str, T]:
    return {f"{kind} {name}": value for name, value in values.items()}


def _strip_key_prefixes(values: Mapping[str, T]) -> dict[str, T]:
    return {name.partition(" ")[2]: value for name, value in values.items()}


def _sha256(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
