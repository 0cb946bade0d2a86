"""Tests for `files` in services.yml, which may only read files below that file's directory."""

from __future__ import annotations

import errno
import hashlib
import json
import os
from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.service import Services
from fabfile.config.services import parser
from fabfile.config.services.keys.files import MAX_FILE_BYTES, MAX_FILES
from fabfile.session.workspace.services_file import parse_services_text
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.spec import FileMount


def with_files(*entries: object, **local_files: bytes) -> Services:
    """Parse a service with these `files` entries. `local_files` maps names to contents, with `__` for a dot."""
    contents = {name.replace("__", "."): content for name, content in local_files.items()}

    def read(name: str) -> bytes:
        if name not in contents:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
        return contents[name]

    text = json.dumps({"services": {"web": {"command": ["run"], "files": entries}}})
    return parser.parse_services(text, Path("/ops/services.yml"), read)


def error_text(*entries: object, **local_files: bytes) -> str:
    with pytest.raises(InputError) as caught:
        with_files(*entries, **local_files)
    return "\n".join(caught.value.problems)


def test_changed_file_changes_revision() -> None:
    """The spec holds only the checksum. The content is uploaded separately."""
    old, new = (with_files("a.conf:/etc/a.conf", a__conf=content) for content in (b"one \xff\n", b"two\n"))
    digest = hashlib.sha256(b"one \xff\n").hexdigest()
    assert old.service("web").files == (FileMount(source="a.conf", target="/etc/a.conf", sha256=digest),)
    assert to_data(old.service("web").spec())["files"] == [{"source": "a.conf", "target": "/etc/a.conf", "sha256": digest}]
    assert old.contents == {digest: b"one \xff\n"}
    assert old.service("web").revision != new.service("web").revision


@pytest.mark.parametrize(
    "entry",
    [
        "../a:/x",
        "/etc/shadow:/x",
        "a/../../b:/x",
        "a",
        "a:",
        "a:x",
        "a:/x/",
        "a:/",
        "a:/../x",
        "a:/x/./y",
        "a:/x:ro",
        "a b:/x",
        "a:/x y",
        "a:/x,readonly=false",
        "a:/%n",
        "a:/run/secrets/KEY",
        "a:/proc/1/mem",
        "a:/dev/sda",
        "a:/etc/nologin",
        "*:/x",
        "",
    ],
)
def test_malformed_or_unsafe_entry_is_refused(entry: str) -> None:
    """Covers sources outside the directory, and targets that inject mount options or could harm the host."""
    assert "services.web.files[0]: " in error_text(entry, a=b"", **{"*": b""})


def test_missing_oversized_or_conflicting_files_are_reported() -> None:
    assert "services.web.files[1]: gone.conf cannot be read: no such file" in error_text("a:/a", "gone.conf:/b", a=b"")
    assert f"a exceeds the size limit of {MAX_FILE_BYTES >> 10} KiB" in error_text("a:/a", a=b"x" * (MAX_FILE_BYTES + 1))
    assert "[1]: a:/x has the same target as another file" in error_text("b:/x", "a:/x", a=b"", b=b"")
    assert f"the limit is {MAX_FILES}" in error_text(*(f"a:/{n}" for n in range(MAX_FILES + 1)), a=b"")
    assert "not a list of files" in "\n".join(errors_for_value({"a": "/x"}))


def errors_for_value(value: object) -> tuple[str, ...]:
    with pytest.raises(InputError) as caught:
        parser.parse_services(json.dumps({"services": {"web": {"command": ["run"], "files": value}}}), Path("services.yml"))
    return tuple(caught.value.problems)


def test_source_is_regular_file_relative_to_services_yml(tmp_path: Path) -> None:
    (tmp_path / "conf").mkdir()
    (tmp_path / "conf" / "a.conf").write_text("x")
    text = "services: {web: {command: run, files: [FILE:/etc/a.conf]}}"
    services = parse_services_text(text.replace("FILE", "conf/a.conf"), tmp_path / "services.yml")
    assert list(services.contents.values()) == [b"x"]
    with pytest.raises(InputError, match="conf cannot be read: is not a regular file"):
        parse_services_text(text.replace("FILE", "conf"), tmp_path / "services.yml")
