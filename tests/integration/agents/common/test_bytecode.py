"""Import from a zipapp through the cache of bytecode."""

from __future__ import annotations

import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from nexus_agents.common import bytecode

MAIN = """
import sys
compiled = []
sys.addaudithook(lambda event, arguments: event == "compile" and compiled.append(arguments[1]))
import bytecode
bytecode.enable(sys.path[0], sys.argv[1])
from nexus_agents.package.module import VALUE
print(VALUE, any(name.endswith("module.py") for name in compiled))
"""


def run(directory: Path, value: int) -> str:
    """Return the value that the zipapp imports, and whether it has compiled that module."""
    with zipfile.ZipFile(directory / "agents.pyz", "w") as archive:
        archive.write(bytecode.__file__, "bytecode.py")
        archive.writestr("__main__.py", MAIN)
        archive.writestr("nexus_agents/__init__.py", "")
        archive.writestr("nexus_agents/package/__init__.py", "")
        archive.writestr("nexus_agents/package/module.py", f"VALUE = {value}")
    argv = [sys.executable, "-I", directory / "agents.pyz", directory / "cache"]
    return subprocess.check_output(argv, text=True, umask=0o077).strip()  # as in the agents' units


def test_module_is_compiled_once_for_each_upgrade_or_rollback(tmp_path: Path) -> None:
    assert [run(tmp_path, value) for value in (1, 1, 2, 2, 1)] == ["1 True", "1 False", "2 True", "2 False", "1 True"]


def test_agents_of_other_users_can_read_the_cache(tmp_path: Path) -> None:
    run(tmp_path, 1)
    assert (tmp_path / "cache").stat().st_mode & 0o777 == 0o755
    assert {file.stat().st_mode & 0o777 for file in (tmp_path / "cache").iterdir()} == {0o644}


@pytest.mark.parametrize("obstacle", ["writable", "link", "file"])
def test_cache_that_others_could_change_is_not_used(tmp_path: Path, obstacle: str) -> None:
    run(tmp_path, 1)
    cache = tmp_path / "cache"
    if obstacle == "writable":
        cache.chmod(0o777)
    else:
        moved = cache.rename(tmp_path / "moved")
        cache.symlink_to(moved) if obstacle == "link" else cache.touch()
    assert run(tmp_path, 1) == "1 True"


def test_truncated_bytecode_is_replaced(tmp_path):
    run(tmp_path, 1)
    [file] = (tmp_path / "cache").glob("*.module.*")
    file.write_bytes(file.read_bytes()[:30])
    assert [run(tmp_path, 1) for _ in range(3)] == ["1 True", "1 True", "1 False"]
