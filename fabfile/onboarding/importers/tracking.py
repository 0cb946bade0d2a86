"""Record which keys of an input file were read, so that all others can be reported.

A converter receives its input as a `TrackedMapping`. Only looking up a key marks it as read: iterating, copying or testing
for it does not. A key that a converter overlooks is therefore reported as lost, at any depth and without a list of keys.
Code that only inspects the input, without converting it, must use the original value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from .model import NoteKind

_Path = tuple[str, ...]


class TrackedMapping(dict[str, Any]):
    """A mapping that records the keys that were looked up with `[]` or `get`."""

    def __init__(self, items: dict[str, Any], read_keys: set[str]) -> None:
        super().__init__(items)
        self.read_keys = read_keys

    def __getitem__(self, key: str) -> Any:
        self.read_keys.add(key)
        return super().__getitem__(key)

    def get(self, key: str, default: Any = None, /) -> Any:
        self.read_keys.add(key)
        return super().get(key, default)


def track(value: Any) -> Any:
    """Return a copy of a nested value in which every mapping is a `TrackedMapping`."""
    if isinstance(value, dict):
        return TrackedMapping({key: track(item) for key, item in value.items()}, set())
    return [track(item) for item in value] if isinstance(value, list) else value


def map_values(mapping: dict[str, Any], convert: Callable[[Any], Any]) -> dict[str, Any]:
    """Convert each value of a mapping. Reading a key of the result counts as reading it in the original."""
    items = {key: convert(item) for key, item in mapping.items()}
    return TrackedMapping(items, mapping.read_keys) if isinstance(mapping, TrackedMapping) else items


def consume(value: Any) -> Any:
    """Mark all keys of a nested value as read, and return a plain copy. The caller passes on or reports the whole value."""
    if isinstance(value, dict):
        return {key: consume(value[key]) for key in value}
    return [consume(item) for item in value] if isinstance(value, list) else value


def ignore_keys(settings: Mapping[str, Any], prefix: str, *keys: str) -> list[str]:
    """Mark those of `keys` that are present as read, and return their names for the list of ignored keys."""
    present = [key for key in keys if key in settings]
    consume([settings[key] for key in present])
    return [f"{prefix}.{key}" for key in present]


def report_unread_keys(value: Any, add_note: Callable[[NoteKind, str, str], None], path: _Path = ()) -> None:
    """Add a note for each key that was not read. An extension (`x-…`) or a key without a value has no effect to lose."""
    for key_path, item in _unread_keys(value, path):
        if key_path[-1].startswith("x-") or item in (None, [], {}):
            add_note("needless", ".".join(key_path), "")
        else:
            add_note("lost", ".".join(key_path), "not supported in services.yml")


def _unread_keys(value: Any, path: _Path) -> Iterator[tuple[_Path, Any]]:
    if isinstance(value, TrackedMapping):
        for key, item in value.items():
            if key in value.read_keys:
                yield from _unread_keys(item, (*path, key))
            else:
                yield (*path, key), item
    for item in value if isinstance(value, list) else ():
        yield from _unread_keys(item, path)
