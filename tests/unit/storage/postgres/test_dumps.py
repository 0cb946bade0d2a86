"""The files that `postgres.import` accepts."""

from __future__ import annotations

import gzip
from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.storage.postgres.dumps import inspect_dump

PLAIN = b"SELECT 1;\n--\n-- PostgreSQL database dump complete\n--\n\n"


@pytest.mark.parametrize("content", [PLAIN, PLAIN + b"\\unrestrict a1\n\n", PLAIN.replace(b"\n", b"\r\n"), b"PGDMP\1"])
def test_format_is_recognized(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "dump").write_bytes(content)
    dump = inspect_dump(str(tmp_path / "dump"))
    assert (dump.size, dump.is_custom) == (len(content), content.startswith(b"PGDMP"))


@pytest.mark.parametrize(
    "content", [b"", PLAIN[:20], gzip.compress(PLAIN, mtime=0), PLAIN + PLAIN.replace(b"database", b"database cluster")]
)
def test_other_files_are_refused(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "dump").write_bytes(content)
    with pytest.raises(InputError) as refusal:
        inspect_dump(str(tmp_path / "dump"))
    assert "--no-owner --no-acl" in refusal.value.hint
