"""Test removing a host from hosts.yml and changing its addresses without changing anything else."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.common.errors import InputError
from fabfile.common.resources import RESOURCES_DIR
from fabfile.session.workspace.editing import undo_edit
from fabfile.session.workspace.hosts_file import add_host, find_host_entry, remove_host, set_host_addresses

M1 = "cluster: c\nhosts:\n  m1: {ssh: a, roles: [manager]}   # first\n"
BLOCKS = (
    "hosts:\n    # the manager\n    m1:\n       ssh: a\n       roles: [manager]\n\n"
    "    # the worker\n    w1:\n       ssh: b\n       roles:\n       - worker   # only\n       # user: x\n\n"
    "    w2:\n       ssh: c\n       roles: [worker]\n\n# end\ncluster: c\n"
)
FLOW = "cluster: c\nhosts: {m1: {ssh: a, roles: [manager]}, w1: {ssh: b, roles: [worker]}, w2: {ssh: c, roles: [worker]}}\n"
JSON = '{"cluster": "c", "hosts": {"m1": {"ssh": "a", "roles": ["manager"]}, "w1": {"ssh": "b", "roles": ["worker"]}}}'
# case -> (text, host, removed text)
REMOVALS = {
    "line with comment": (
        M1 + "  w1: {ssh: b, roles: [worker]}   # old\n  # w2: {}\n",
        "w1",
        "  w1: {ssh: b, roles: [worker]}   # old\n",
    ),
    "first host": (M1 + "  m2: {ssh: b, roles: [manager]}\n", "m1", "  m1: {ssh: a, roles: [manager]}   # first\n"),
    "last line without newline": (M1 + "  w1: {ssh: b, roles: [worker]}", "w1", "  w1: {ssh: b, roles: [worker]}"),
    "block with nested comments": (
        BLOCKS,
        "w1",
        "    w1:\n       ssh: b\n       roles:\n       - worker   # only\n       # user: x\n",
    ),
    "block with preceding blank line": (BLOCKS, "w2", "\n    w2:\n       ssh: c\n       roles: [worker]\n"),
    "flow mapping": (FLOW, "w1", "w1: {ssh: b, roles: [worker]}, "),
    "flow mapping, last host": (FLOW, "w2", ", w2: {ssh: c, roles: [worker]}"),
    "multi-line flow mapping": (
        "cluster: c\nhosts: {\n  m1: {ssh: a, roles: [manager]},  # one\n  w1: {ssh: b, roles: [worker]}  # two\n}\n",
        "w1",
        "  w1: {ssh: b, roles: [worker]}  # two\n",
    ),
    "JSON": (JSON, "w1", ', "w1": {"ssh": "b", "roles": ["worker"]}'),
    "BOM": ("\ufeff" + FLOW, "w1", "w1: {ssh: b, roles: [worker]}, "),
    "CRLF": (
        (M1 + "  w1: {ssh: b, roles: [worker]}\n").replace("\n", "\r\n"),
        "w1",
        "  w1: {ssh: b, roles: [worker]}\r\n",
    ),
}


@pytest.mark.parametrize("name", REMOVALS)
def test_remove_host_deletes_only_its_entry(name: str, tmp_path: Path) -> None:
    text, host, removed = REMOVALS[name]
    assert text.count(removed) == 1
    path = tmp_path / "hosts.yml"
    path.write_bytes(text.encode())
    edit = remove_host(path, host)
    assert path.read_bytes().decode() == text.replace(removed, "")
    assert remove_host(path, host).new == edit.new, "a second removal changes nothing"
    undo_edit(edit)
    assert path.read_bytes().decode() == text


def test_remove_host_refuses_used_anchor_or_only_manager(tmp_path: Path) -> None:
    path = tmp_path / "hosts.yml"
    for text, host in ((M1.replace("[", "&r [") + "  m2: {ssh: b, roles: *r}\n", "m1"), (M1, "m1")):
        path.write_text(text)
        with pytest.raises(InputError) as caught:
            remove_host(path, host)
        assert "manually" in caught.value.hint
        assert path.read_text() == text


def test_find_host_entry_returns_line_number_and_text() -> None:
    assert find_host_entry(FLOW, "w1") == (2, "w1: {ssh: b, roles: [worker]}")
    number, text = find_host_entry(BLOCKS, "w2")
    assert (BLOCKS.splitlines()[number - 1].strip(), text.splitlines()[0]) == ("w2:", "w2:")
    with pytest.raises(KeyError):
        find_host_entry(FLOW, "w9")


@given(
    text=st.sampled_from([(RESOURCES_DIR / "hosts.yml").read_text(), BLOCKS, FLOW, JSON, M1]),
    name=st.from_regex(r"z[a-z0-9]{0,8}", fullmatch=True),
)
def test_remove_host_reverses_add_host_in_any_style(text: str, name: str, tmp_path_factory: pytest.TempPathFactory) -> None:
    path = tmp_path_factory.mktemp("hosts") / "hosts.yml"
    path.write_text(text)
    add_host(path, name, {"ssh": "192.0.2.9", "roles": ["worker"]})
    assert path.read_text() != text
    remove_host(path, name)
    assert path.read_text() == text


ADDRESS_CHANGES = {
    "flow style": (M1, "m1", {"ssh": "192.0.2.9"}, "ssh: a,", "ssh: 192.0.2.9,"),
    "block style": (BLOCKS, "w1", {"ssh": "192.0.2.9"}, "ssh: b", "ssh: 192.0.2.9"),
    "JSON": (JSON, "w1", {"ssh": "new.test"}, '"ssh": "b"', '"ssh": "new.test"'),
    "quoted value": (M1.replace("ssh: a", "ssh: 'a'"), "m1", {"ssh": "c"}, "ssh: 'a'", "ssh: c"),
    "all address fields": (
        M1.replace("ssh: a", "ssh: a, address: 10.0.0.1, advertise: 10.1.0.1"),
        "m1",
        {"ssh": "c", "address": "10.0.0.2", "advertise": "10.1.0.2"},
        "ssh: a, address: 10.0.0.1, advertise: 10.1.0.1",
        "ssh: c, address: 10.0.0.2, advertise: 10.1.0.2",
    ),
}


@pytest.mark.parametrize("name", ADDRESS_CHANGES)
def test_set_host_addresses_changes_only_the_addresses(name: str, tmp_path: Path) -> None:
    """A dry run and a second run change nothing."""
    text, host, values, old, new = ADDRESS_CHANGES[name]
    assert text.count(old) == 1
    path = tmp_path / "hosts.yml"
    path.write_text(text)
    set_host_addresses(path, host, values, write=False)
    assert path.read_text() == text
    for _ in range(2):
        set_host_addresses(path, host, values)
        assert path.read_text() == text.replace(old, new)


def test_set_host_addresses_rejects_another_hosts_address(tmp_path: Path) -> None:
    path = tmp_path / "hosts.yml"
    path.write_text(FLOW)
    with pytest.raises(InputError, match="b port 22 is also the SSH destination of w1"):
        set_host_addresses(path, "w2", {"ssh": "b"}, write=False)
    assert path.read_text() == FLOW
