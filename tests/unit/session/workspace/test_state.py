"""Test a cluster's state directory: its permissions, its contents, and the handling of corrupt files."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.common.errors import NexusError
from fabfile.session.facts.addresses import HostAddress
from fabfile.session.workspace.state import StateDirectory


@pytest.fixture
def state(tmp_path: Path) -> StateDirectory:
    return StateDirectory(tmp_path / ".nexus/prod")


def file_mode(path: Path) -> int:
    return path.stat().st_mode & 0o777


@pytest.fixture(params=[0o000, 0o022, 0o077])
def _umask(request: pytest.FixtureRequest) -> object:
    before = os.umask(request.param)
    yield
    os.umask(before)


def test_reading_missing_state_creates_nothing(state: StateDirectory) -> None:
    assert (state.cluster_id, state.versions(), state.addresses(), state.verified_at()) == (None, {}, {}, None)
    assert not state.path.parent.exists()


@pytest.mark.usefixtures("_umask")
def test_state_is_private_regardless_of_umask(state: StateDirectory) -> None:
    state.ensure_cluster_id()
    assert (file_mode(state.path), file_mode(state.path.parent)) == (0o700, 0o700)
    assert file_mode(state.path / "cluster.json") == 0o600


def test_gitignore_is_created_but_not_overwritten(state: StateDirectory) -> None:
    state.ensure_cluster_id()
    ignore = state.path.parent / ".gitignore"
    assert ignore.read_text() == "*\n"
    ignore.write_text("*\n!notes\n")
    StateDirectory(state.path.parent / "stage").ensure_cluster_id()
    assert ignore.read_text() == "*\n!notes\n"


def test_saved_values_round_trip(state: StateDirectory) -> None:
    cluster_id = state.ensure_cluster_id()
    state.save_versions({"consul": "1.22.7"})
    state.save_addresses({"m1": HostAddress("10.0.0.1", "203.0.113.1")})
    state.save_verified_at(1.5)
    state.save_verified_at(2.5)
    reopened = StateDirectory(state.path)
    assert (reopened.cluster_id, reopened.versions()) == (cluster_id, {"consul": "1.22.7"})
    assert reopened.addresses() == {"m1": HostAddress("10.0.0.1", "203.0.113.1")}
    assert reopened.verified_at() == 2.5


def test_cluster_id_is_unique_and_stable(state: StateDirectory) -> None:
    first = state.ensure_cluster_id()
    assert StateDirectory(state.path.parent / "stage").ensure_cluster_id() != first == state.ensure_cluster_id()


def test_unchanged_value_is_not_rewritten(state: StateDirectory) -> None:
    state.save_versions({"consul": "1.22.7"})
    before = (state.path / "versions.json").stat()
    state.save_versions({"consul": "1.22.7"})
    after = (state.path / "versions.json").stat()
    assert (before.st_ino, before.st_mtime_ns) == (after.st_ino, after.st_mtime_ns)


READERS: dict[str, Callable[[StateDirectory], object]] = {
    "cluster.json": lambda s: s.cluster_id,
    "versions.json": lambda s: s.versions(),
    "acl.json": lambda s: s.acl_digest(),
    "addresses.json": lambda s: s.addresses(),
    "verified.json": lambda s: s.verified_at(),
    "maintenance.json": lambda s: s.maintenance_history(),
}
WRITERS: dict[str, Callable[[StateDirectory], object]] = {
    "cluster.json": lambda s: s.ensure_cluster_id(),
    "versions.json": lambda s: s.save_versions({"consul": "1.2.3"}),
    "addresses.json": lambda s: s.save_addresses({"m1": HostAddress("10.0.0.1", "10.0.0.1")}),
    "acl.json": lambda s: s.save_acl_digest("d"),
    "verified.json": lambda s: s.save_verified_at(1.0),
    "maintenance.json": lambda s: s.save_maintenance_history({"m1": 1.0}),
}
INVALID_CONTENTS = [
    b"",
    b"\n",
    b"[]",
    b"null",
    b"0",
    b'"x"',
    b"{",
    b"\xff\xfe",
    b"[" * 100_000,
    b'{"id":' * 100_000,
    b'{"id": 1, "id": 1}',
    b'{"id": [], "digest": [], "at": [], "consul": [], "m1": []}',
    b'{"id": "", "digest": "", "at": "", "m1": ["", ""]}',
    b'{"id": null, "digest": null, "at": null}',
    b'{"id": "\\ud800", "digest": "\\ud800", "at": NaN}',
    b'{"id": 1, "digest": 1, "at": 1e999}',
    b'{"id": true, "digest": true, "at": true}',
    b'{"at": ' + b"9" * 5000 + b"}",
    b'{"consul": "../../x", "id": "\\n", "digest": "\\u0000", "at": -1}',
]


@pytest.mark.parametrize("content", INVALID_CONTENTS, ids=lambda c: c[:20])
@pytest.mark.parametrize("name", READERS)
def test_invalid_file_is_reported_and_left_unchanged(state: StateDirectory, name: str, content: bytes) -> None:
    """Treating it as empty would silently change the version or the cluster ID."""
    state.ensure()
    (state.path / name).write_bytes(content)
    for access in (READERS[name], WRITERS[name]):
        with pytest.raises(NexusError) as caught:
            access(state)
        assert f"{name} cannot be read: " in caught.value.message
        assert len(caught.value.message) < 300
        assert caught.value.hint
    assert (state.path / name).read_bytes() == content


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.sampled_from(["1.2.3", "10.0.0.1", "::1"]),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.text(), inner, max_size=3)
        | st.fixed_dictionaries({}, optional=dict.fromkeys(("id", "digest", "at", "consul", "m1"), inner))
    ),
)


@given(st.sampled_from(sorted(READERS)), st.binary() | JSON.map(lambda v: json.dumps(v).encode()))
def test_any_content_yields_a_value_or_a_nexus_error(
    tmp_path_factory: pytest.TempPathFactory, name: str, content: bytes
) -> None:
    """If the file can be read, writing to it preserves its other keys."""
    state = StateDirectory(tmp_path_factory.mktemp("any") / "prod")
    state.ensure()
    (state.path / name).write_bytes(content)
    failure = None
    try:
        READERS[name](state)
    except NexusError as error:
        failure = error
    if failure:
        assert name in failure.message
        assert failure.message.isprintable()
        assert failure.hint
        return
    before = json.loads(content)
    WRITERS[name](state)
    READERS[name](state)
    after = json.loads((state.path / name).read_bytes())
    assert before == {**before, **{k: v for k, v in after.items() if k not in ("id", "consul", "m1", "digest", "at")}}
    assert before.keys() <= after.keys()


def test_directory_in_place_of_a_file_is_reported(state: StateDirectory) -> None:
    for name, access in READERS.items():
        (state.ensure() / name).mkdir()
        with pytest.raises(NexusError, match=name):
            access(state)


def test_addresses_of_temporarily_removed_hosts_are_retained(state: StateDirectory) -> None:
    """A host may only be commented out in hosts.yml."""
    state.save_addresses({"m1": HostAddress("10.0.0.1", "10.0.0.1"), "w1": HostAddress("10.0.0.2", "10.0.0.2")})
    state.save_addresses({"m1": HostAddress("10.0.0.3", "10.0.0.3")})
    assert state.addresses() == {"m1": HostAddress("10.0.0.3", "10.0.0.3"), "w1": HostAddress("10.0.0.2", "10.0.0.2")}


def test_corrupt_cluster_file_is_reported(state: StateDirectory) -> None:
    """It must never be mistaken for a new cluster."""
    state.ensure()
    (state.path / "cluster.json").write_text("{")
    with pytest.raises(NexusError, match=r"cluster\.json cannot be read"):
        _ = state.cluster_id
