"""Build the agents as a reproducible zipapp."""

from __future__ import annotations

import gzip
import hashlib
import io
import zipfile
from collections.abc import Iterator
from importlib.metadata import distribution
from pathlib import Path

from nexus_agents.protocol.access import GATE_PROGRAMS, GATE_SCRIPTS
from nexus_agents.protocol.postgres import BACKUP_SCRIPT

from ...common.atomic_write import write_atomically
from ...common.resources import AGENT_SOURCES_DIR, REMOTE_DIR
from ...common.scripts import PROGRAMS, load_shell_script
from ...common.version import VERSION
from .model import AgentProgram

SOURCES = AGENT_SOURCES_DIR
_MAIN_SOURCE = """import sys

from nexus_agents.common import bytecode

if sys.path[0].startswith(bytecode.INSTALLED):
    bytecode.enable(sys.path[0])

from nexus_agents.__main__ import main

sys.exit(main(sys.argv[1:]))
"""
_ZIP_EPOCH = (1980, 1, 1, 0, 0, 0)  # the earliest timestamp that the zip format supports


def build_agents(cache: Path) -> AgentProgram:
    """Build the zipapp and store a compressed copy in `cache`.

    The zipapp is rebuilt in memory on every call, so a stale copy is never deployed.
    """
    entries = {"__main__.py": _MAIN_SOURCE.encode(), **dict(_read_sources()), **dict(_library_entries())}
    version = f"{VERSION}+{_digest(entries)}"
    content = _write_zip({**entries, "nexus_agents/VERSION": f"{version}\n".encode()})
    sha256 = hashlib.sha256(content).hexdigest()
    compressed = cache / "agents" / f"{sha256}.gz"
    if not compressed.exists():
        compressed.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(compressed, gzip.compress(content, 9, mtime=0))
    return AgentProgram(sha256, compressed, version)


def _read_sources() -> Iterator[tuple[str, bytes]]:
    """Yield the agents' source files. Bytecode is omitted because the host may run another Python version."""
    for path in SOURCES.rglob("*.py"):
        yield f"nexus_agents/{path.relative_to(SOURCES).as_posix()}", path.read_bytes()
    yield BACKUP_SCRIPT, (REMOTE_DIR / BACKUP_SCRIPT).read_bytes()
    yield from ((f"{name}.py", (PROGRAMS / f"{name}.py").read_bytes()) for name in GATE_PROGRAMS)
    yield from ((f"{name}.sh", load_shell_script(name).encode()) for name in GATE_SCRIPTS)


def _library_entries() -> Iterator[tuple[str, bytes]]:
    """Yield the sources and the license of dacite, which is pure Python and has no dependencies."""
    for file in distribution("dacite").files or ():
        if file.parts[0] == "dacite" and file.suffix == ".py":
            yield file.as_posix(), file.read_binary()
        elif file.name == "LICENSE":
            yield "dacite/LICENSE", file.read_binary()


def _digest(entries: dict[str, bytes]) -> str:
    checksums = sorted(f"{hashlib.sha256(data).hexdigest()} {name}" for name, data in entries.items())
    return hashlib.sha256("\n".join(checksums).encode()).hexdigest()[:12]


def _write_zip(entries: dict[str, bytes]) -> bytes:
    """Return an uncompressed zip file. Output differs between zlib versions, and the upload is gzipped anyway."""
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w", zipfile.ZIP_STORED) as archive:
        for name, data in sorted(entries.items()):
            info = zipfile.ZipInfo(name, _ZIP_EPOCH)
            info.create_system, info.external_attr = 3, 0o100644 << 16
            archive.writestr(info, data)
    return out.getvalue()
