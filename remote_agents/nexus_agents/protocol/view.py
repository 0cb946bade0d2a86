"""Decode the values of Consul's KV store, with the types from the table in `keys`. No other module does.

Hosts can write keys too, so the names and the values that are read are untrusted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeVar, get_args, get_origin

from . import keys
from .codec import ProtocolError, decode, parse_json, try_from_data
from .ownership import ORIGINAL, Ownership
from .rows import Family, Key

if TYPE_CHECKING:
    from .leadership import PrimaryLock

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class KvEntry:
    """A key and its stored value.

    Attributes:
        index: The ModifyIndex, for compare-and-set. 0 if the key does not exist.
        create_index: The Raft index of the write that created the key.
        session: The ID of the session that holds the key as a lock, if any.
    """

    key: str
    value: bytes = b""
    index: int = 0
    create_index: int = 0
    session: str = ""

    @property
    def exists(self) -> bool:
        return self.index != 0


class KvView:
    """The entries of one read. Each value is decoded on first use, and only once, so callers must not modify it.

    A key that was not read appears to be missing. Iteration yields the keys in sorted order.
    """

    def __init__(self, entries: Iterable[KvEntry] = (), previous: KvView | None = None) -> None:
        """`previous` is an earlier view. Values that have not changed since then are not decoded again."""
        self._entries = {entry.key: entry for entry in sorted(entries, key=lambda entry: entry.key)}
        self._decoded: dict[str, dict[object, Any]] = {
            key: previous._decoded[key] if previous and key in previous and previous.entry(key).value == entry.value else {}
            for key, entry in self._entries.items()
        }

    @classmethod
    def from_raw(cls, values: Mapping[str, bytes], previous: KvView | None = None) -> KvView:
        """Return a view of undecoded values by key, such as those of a snapshot. It has no indexes or sessions."""
        return cls((KvEntry(key, value) for key, value in values.items()), previous)

    def __contains__(self, key: str) -> bool:
        return key in self._entries

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)

    def __eq__(self, other: object) -> bool:
        return self is other or (isinstance(other, KvView) and self._entries == other._entries)

    def get(self, key: Key[T]) -> T | None:
        """Return a key's value, or None if it is missing. A corrupt value is None too, unless it is `empty_if_corrupt`."""
        value = self.get_valid(key)
        return key.value_type()() if value is None and key.empty_if_corrupt and key in self else value

    def get_valid(self, key: Key[T], trim: Callable[[Any], Any] | None = None) -> T | None:
        """Return a key's value, or None if it is missing or corrupt, even if it is `empty_if_corrupt`.

        Args:
            trim: Shortens the parsed JSON before it is decoded, to limit the time that an untrusted value can take.
        """
        if key not in self:
            return None
        decoded, variant = self._decoded[key], (key.value_type, trim)
        if variant not in decoded:
            decoded[variant] = _build(key.value_type(), trim(self.data(key)) if trim else self.data(key))
        value: T | None = decoded[variant]
        return value

    def get_strict(self, key: Key[T]) -> T | None:
        """Return a key's value, or None if it is missing. Raises ProtocolError if it is corrupt."""
        value = self.get_valid(key)
        # Decoding again yields the error, which is not cached because its traceback would retain the parsed JSON.
        return decode(key.value_type(), self.entry(key).value) if value is None and key in self else value

    def mapping(self, key: Key[dict[str, T]]) -> Mapping[str, T]:
        """Return the valid entries of a key whose value is a JSON object. A missing or corrupt one has none."""
        return self.get(key) or {}

    def all(self, family: Family[T]) -> dict[str, T]:
        """Return the results of `get` that are not None, by the names of `keys_of`."""
        return {name: value for name, key in self.keys_of(family).items() if (value := self.get(key)) is not None}

    def all_valid(self, family: Family[T]) -> dict[str, T]:
        """Return the results of `get_valid` that are not None, by the names of `keys_of`."""
        return {name: value for name, key in self.keys_of(family).items() if (value := self.get_valid(key)) is not None}

    def keys_of(self, family: Family[T]) -> dict[str, Key[T]]:
        """Return a family's keys by name, including those with a corrupt value. Several names are joined by slashes."""
        return {"/".join(names): family.of(*names) for names in family.names_in(self)}

    def entry(self, key: str) -> KvEntry:
        """Return a key's entry, which is empty if the key is missing."""
        return self._entries.get(key) or KvEntry(key)

    def index(self, key: str) -> int:
        """Return a key's ModifyIndex, or 0 if it is missing."""
        return self.entry(key).index

    def data(self, key: str) -> Any:
        """Return a new copy of a key's unvalidated JSON, to compare it or pass it on. None if it is missing or invalid."""
        try:
            return parse_json(self.entry(key).value)
        except ProtocolError:
            return None

    @cached_property
    def raw(self) -> Mapping[str, bytes]:
        """The undecoded values by key."""
        return {key: entry.value for key, entry in self._entries.items()}

    def primary(self) -> PrimaryLock | None:
        """Return the primary's lock. Its value names the last holder, so it counts only while a session holds it."""
        return self.get(keys.PRIMARY_LOCK) if self.entry(keys.PRIMARY_LOCK).session else None

    def ownership(self) -> Ownership:
        """Return the cluster's ownership. The read must have included `keys.OWNERSHIP`."""
        return self.get(keys.OWNERSHIP) or ORIGINAL

    def application_lock_sessions(self) -> set[str]:
        """Return the sessions that hold the lock of an application."""
        return {session for key in self.keys_of(keys.APPLICATION_LOCKS).values() if (session := self.entry(key).session)}


def _build(value_type: Any, data: object) -> Any:
    """Build a value from parsed JSON, or return None if it is invalid. A `dict` loses only its invalid entries."""
    if get_origin(value_type) is not dict:
        return try_from_data(value_type, data)
    if not isinstance(data, dict):
        return None
    entry_type = get_args(value_type)[1]
    return {name: entry for name, item in data.items() if (entry := _build(entry_type, item)) is not None}
