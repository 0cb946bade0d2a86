"""Import the modules of the installed zipapp through a cache of their bytecode.

Python would compile each module of a zip file twice at every start, which takes longer than most calls. The zipapp cannot
contain bytecode, because the hosts' versions of Python differ. This module is loaded without the cache, so it stays small.
"""

from __future__ import annotations

import os
import sys
import zipimport
from contextlib import suppress
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import CodeType
from zlib import crc32

INSTALLED = "/usr/local/lib/nexus/"
CACHE = "/run/nexus-bytecode"  # only root can create it, and a reboot empties it


class _Loader(SourceFileLoader):
    """Reads a source from the archive. The base class validates, loads and stores its bytecode."""

    def __init__(self, name: str, path: str, source: bytes, cache: str) -> None:
        super().__init__(name, path)
        self._source, self._bytecode = source, f"{cache}/{name}.{sys.implementation.cache_tag}.pyc"

    def get_code(self, fullname: str) -> CodeType | None:
        try:
            return super().get_code(fullname)
        except (EOFError, ValueError, TypeError):  # older versions of Python store a truncated file if /run is full
            with suppress(OSError):
                os.unlink(self._bytecode)
            return self.source_to_code(self._source, self.path)

    def path_stats(self, _path: str) -> dict[str, int]:
        return {"mtime": crc32(self._source), "size": len(self._source)}  # so that an upgrade or a rollback replaces it

    def get_data(self, path: str) -> bytes:
        if path.endswith(".pyc"):
            return super().get_data(self._bytecode)
        return self._source if path == self.path else zipimport.zipimporter(sys.path[0]).get_data(path)

    def set_data(self, _path: str, data: bytes, *, _mode: int = 0) -> None:  # type: ignore[override]
        super().set_data(self._bytecode, data, _mode=0o644)
        with suppress(OSError):  # the unit's umask would hide the file from agents that run as other users
            os.chmod(self._bytecode, 0o644)


class _Finder:
    def __init__(self, archive: str, cache: str) -> None:
        self._archive, self._cache = zipimport.zipimporter(archive), cache

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if not name.startswith(("nexus_agents.", "dacite")):
            return None
        base = f"{self._archive.archive}/{name.replace('.', '/')}"
        for path in (f"{base}.py", f"{base}/__init__.py"):
            try:
                loader = _Loader(name, path, self._archive.get_data(path), self._cache)
            except OSError:
                continue
            spec = ModuleSpec(name, loader, origin=path)
            spec.has_location, spec.submodule_search_locations = True, None if path == f"{base}.py" else [base]
            return spec
        return None


def enable(archive: str, cache: str = CACHE) -> None:
    """Use the cache for later imports from the archive. A process that cannot write to it compiles what it lacks."""
    with suppress(OSError):
        os.mkdir(cache, 0o755)
        os.chmod(cache, 0o755)  # noqa: S103
    with suppress(OSError):
        found = os.lstat(cache)
        if found.st_uid in (0, os.geteuid()) and not found.st_mode & 0o022:  # any other writer could run code here
            sys.meta_path.insert(0, _Finder(archive, cache))
