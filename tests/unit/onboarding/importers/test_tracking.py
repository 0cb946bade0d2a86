"""Every key of a Compose file is translated or reported, at any depth."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from fabfile.onboarding.importers.convert import ImportResult, convert_files
from fabfile.onboarding.importers.model import ProjectFiles

from .test_convert import fake_reader, import_compose

# It has each kind of mapping that the importer looks into. Those that it ignores or reports as a whole are left out.
DOCUMENT: dict[str, Any] = {
    "include": [{"path": "more.yml"}],
    "services": {
        "web": {
            "build": {"context": "app", "args": {"A": "1"}},
            "environment": {"A": "1"},
            "env_file": [{"path": "a.env"}],
            "ports": [{"target": 3000, "published": 3000}],
            "volumes": [
                {"type": "volume", "source": "data", "target": "/data", "volume": {"nocopy": True}},
                {"type": "bind", "source": "/srv", "target": "/srv", "bind": {"selinux": "z"}},
                {"type": "tmpfs", "target": "/cache", "tmpfs": {"size": "1m"}},
            ],
            "healthcheck": {"test": "ok"},
            "deploy": {"resources": {"limits": {"cpus": 1}, "reservations": {"cpus": 1}}},
            "networks": {"default": {"aliases": ["a"]}},
            "secrets": [{"source": "key"}],
            "configs": [{"source": "conf"}],
            "labels": {"description": "a"},
            "extra_hosts": {"a": "192.0.2.1"},
            "x-pre_deploy": {"command": "migrate"},
        }
    },
    "volumes": {"data": {"driver": "local"}},
    "networks": {"default": {"driver": "bridge"}},
    "secrets": {"key": {"file": "key"}},
    "configs": {"conf": {"file": "a.env"}},
}
FILES = ProjectFiles(fake_reader({"more.yml": b"services: {}", "a.env": b"B=1"}))
# A new key in these defines a service, a network or a secret, which has no effect on `web`.
DEFINITIONS = [("services",), ("networks",), ("secrets",), ("services", "web", "networks")]
KeyPath = tuple[str | int, ...]


def mapping_paths(value: Any, path: KeyPath = ()) -> Iterator[KeyPath]:
    if isinstance(value, dict) and path not in DEFINITIONS:
        yield path
    for key, item in value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ():
        yield from mapping_paths(item, (*path, key))


def import_with_key(path: KeyPath, key: str, value: Any) -> ImportResult:
    document = parent = json.loads(json.dumps(DOCUMENT))
    for part in path:
        parent = parent[part]
    parent[key] = value
    return convert_files({"c.yml": json.dumps(document)}, FILES, {})


@given(
    path=st.sampled_from(list(mapping_paths(DOCUMENT))),
    key=st.from_regex(r"(x-)?q[a-z]{5}q", fullmatch=True),
    value=st.recursive(
        st.sampled_from(["a", 1, True, False]),
        lambda inner: st.lists(inner, min_size=1, max_size=2) | st.fixed_dictionaries({"k": inner}),
        max_leaves=3,
    ),
)
@example(path=("services", "web", "build", "args"), key="x-invalid", value="a")
def test_any_added_key_is_translated_or_reported(path: KeyPath, key: str, value: Any) -> None:
    result = import_with_key(path, key, value)
    assert key in "".join([result.text, *result.ignored_keys, *(note.key + note.text for note in result.notes)])


@pytest.mark.parametrize("path", list(mapping_paths(DOCUMENT)), ids=str)
def test_each_mapping_is_covered(path: KeyPath) -> None:
    assert "unheard" in import_with_key(path, "unheard", "a").text


def test_unread_key_is_lost_under_its_full_name() -> None:
    mount = {"type": "volume", "source": "data", "target": "/data", "volume": {"subpath": "a"}}
    volumes = {"data": {"driver_opts": {"o": "bind", "device": "/srv"}}}
    result = import_compose({"volumes": [mount], "secrets": [{"source": "a", "mode": "0400"}]}, volumes=volumes)
    lost = {note.key for note in result.notes if note.kind == "lost"}
    assert lost == {"volumes.volume.subpath", "secrets.mode", "volumes.data.driver_opts"}
