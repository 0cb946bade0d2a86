"""Tests that untrusted probe output yields usable facts or an error, and cannot exhaust memory.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from fabfile.session.facts.tar_reader import read_tar_files


@pytest.mark.linux
def test_sparse_file_is_not_expanded(tmp_path: Path) -> None:
    """A few hundred bytes of archive can describe a 2 GB file."""
    with (tmp_path / "holes").open("wb") as file:
        file.truncate(2 << 30)
    (tmp_path / "small").write_bytes(b"x")
    result = subprocess.run(["tar", "-S", "-cf", "-", "holes", "small"], cwd=tmp_path, capture_output=True, check=True)
    assert read_tar_files(result.stdout) == {"/small": b"x"}


@pytest.mark.linux
@pytest.mark.parametrize("options", [[], ["--format=gnu"], ["--format=ustar"]])
def test_gnu_tar_output_is_read(tmp_path: Path, options: list[str]) -> None:
    """Covers names longer than the header field, and sizes around the block size."""
    expected = {}
    for size in (0, 1, 511, 512, 513, 65536):
        for name in (f"f{size}", f"{'d' * 60}/{'e' * 60}/f{size}"):
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_bytes(b"x" * size)
            expected[f"/{name}"] = b"x" * size
    names = [name[1:] for name in expected]
    packed = subprocess.run(["tar", *options, "-cf", "-", *names], cwd=tmp_path, capture_output=True, check=True).stdout
    assert read_tar_files(packed) == expected
