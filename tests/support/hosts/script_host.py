"""Run the host scripts against a temporary directory.

The scripts receive the directory as their ROOT argument. Plans, payloads and facts come from the production code.
"""

from __future__ import annotations

import grp
import gzip
import hashlib
import io
import os
import pwd
import shutil
import stat
import subprocess
import tarfile
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

import pytest

from fabfile.common.resources import RESOURCES_DIR
from fabfile.common.scripts import load_shell_script
from fabfile.deploy.plan.diff import HostPlan
from fabfile.deploy.rollout.apply import stream_payload
from fabfile.session.facts.manifest import File, Manifest
from fabfile.session.facts.model import Facts
from fabfile.session.facts.probe import parse_probe_output
from tests.support.hosts.fake_programs import script_with_fakes
from tests.support.platforms import skip_unless_linux

SCRIPTS = RESOURCES_DIR / "remote_agents" / "scripts"
USER = pwd.getpwuid(os.getuid()).pw_name
GROUP = grp.getgrgid(os.getgid()).gr_name
OS_RELEASE = 'PRETTY_NAME="Debian GNU/Linux 12 (bookworm)"\nNAME="Debian GNU/Linux"\nVERSION_ID="12"\nID=debian\n'
# /bin/sh is dash on all supported hosts, so the second run under bash belongs to the full tier.
SHELLS = [
    pytest.param(name, marks=[pytest.mark.skipif(shutil.which(name) is None, reason=f"{name} is not installed"), *marks])
    for name, marks in (("dash", []), ("bash", [pytest.mark.slow]))
]


def sha256_hex(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def make_root(directory: Path) -> Path:
    """Create the root of a fresh Debian host that has never been deployed to."""
    (directory / "etc").mkdir(parents=True)
    (directory / "var/lib").mkdir(parents=True)
    (directory / "etc/os-release").write_text(OS_RELEASE)
    (directory / "etc/passwd").write_text("root:x:0:0:root:/root:/bin/bash\nconsul:x:998:998::/var/lib/consul:\n")
    return directory


def copy_root(source: Path, target: Path) -> Path:
    """Copy a host with its owners, times and hard links. This is much faster than deploying it again.

    The copy has new inodes, so the checksum ledger no longer matches. Tests of the ledger need a real deploy.
    """
    skip_unless_linux()
    subprocess.run(["cp", "-aT", "--remove-destination", source, target], check=True)
    return target


def state_dir(root: Path) -> Path:
    return root / "var/lib/nexus"


def tree(root: Path, without: Iterable[str] = ()) -> dict[str, tuple[object, ...]]:
    """Describe every path under `root` except `without`: mode, owner, group, and link target or checksum and mtime."""
    entries: dict[str, tuple[object, ...]] = {}
    for directory, dirs, files in os.walk(root):
        dirs[:] = [d for d in dirs if os.path.relpath(os.path.join(directory, d), root) not in without]
        for name in [*dirs, *files]:
            path = Path(directory, name)
            if str(path.relative_to(root)) in without:
                continue
            info = path.lstat()
            content: object = None
            if stat.S_ISLNK(info.st_mode):
                content = os.readlink(path)
            elif stat.S_ISREG(info.st_mode):
                content = (sha256_hex(path.read_bytes()), info.st_mtime_ns)
            entries[str(path.relative_to(root))] = (stat.filemode(info.st_mode), info.st_uid, info.st_gid, content)
    return entries


def file(path: str, content: bytes, mode: str = "0644") -> File:
    return File(path, sha256_hex(content), mode, USER, GROUP, content)


def packed_file(path: str, content: bytes, directory: Path, mode: str = "0755") -> File:
    """Return a file that is uploaded compressed, like the binaries."""
    packed = directory / f"{sha256_hex(content)}.gz"
    packed.write_bytes(gzip.compress(content, 1))
    return File(path, sha256_hex(content), mode, USER, GROUP, compressed_path=packed)


@dataclass(frozen=True)
class ScriptResult:
    """The exit code of a script, its lines on stdout, and its stderr."""

    code: int
    lines: tuple[str, ...]
    err: str

    @property
    def failed(self) -> str:
        return next((line[7:] for line in self.lines if line.startswith("failed ")), "")

    def lines_with_prefix(self, prefix: str) -> list[str]:
        return [line.removeprefix(prefix + " ") for line in self.lines if line.startswith(prefix + " ")]


def call(shell: str, *args: object, env: Mapping[str, str] | None = None) -> ScriptResult:
    skip_unless_linux()
    result = subprocess.run(
        [shell, *map(str, args)],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
        stdin=subprocess.DEVNULL,
        env={**os.environ, **(env or {})},
    )
    return ScriptResult(result.returncode, tuple(result.stdout.splitlines()), result.stderr)


def probe_output(
    shell: str, root: Path, *paths: str, previous: bool = False, units: str = "", programs: Path | None = None
) -> bytes:
    """Return the raw output of the probe. `programs` is a directory of fake programs that take precedence."""
    skip_unless_linux()
    args = [*(["--previous"] if previous else []), *paths]
    text = script_with_fakes("probe", programs) if programs else load_shell_script("probe")
    result = subprocess.run(
        [shell, "-s", "--", str(root), units, *args],
        input=text.encode(),
        capture_output=True,
        timeout=30,
        check=False,
    )
    assert result.returncode == 0, result.stderr.decode()
    return result.stdout


def probe(
    shell: str, root: Path, *paths: str, previous: bool = False, units: str = "", programs: Path | None = None
) -> Facts:
    return parse_probe_output("h1", probe_output(shell, root, *paths, previous=previous, units=units, programs=programs))


def manifest_paths(*manifests: Manifest) -> list[str]:
    return sorted({f.path for m in manifests for f in m.files})


def unpack(plan: HostPlan, directory: Path) -> Path:
    """Unpack the payload of `plan` into `directory`, as a host does."""
    directory.mkdir(mode=0o700, parents=True)
    with tarfile.open(fileobj=io.BytesIO(b"".join(stream_payload(plan, "op@laptop deploy")))) as tar:
        for member in tar:
            target = directory / member.name
            target.parent.mkdir(exist_ok=True)
            reader = tar.extractfile(member)
            assert reader is not None
            target.write_bytes(reader.read())
    return directory


def prefer_programs(directory: Path, programs: Path) -> None:
    """Make apply.sh in an unpacked payload find the fakes in `programs` first."""
    (directory / "apply.sh").write_text(script_with_fakes("apply", programs))


def apply(shell: str, directory: Path, root: Path, env: Mapping[str, str] | None = None) -> ScriptResult:
    """Create the state directory and run the payload's apply.sh, as a host does."""
    state_dir(root).mkdir(mode=0o700, parents=True, exist_ok=True)
    return call(shell, directory / "apply.sh", directory, root, env=env)


def read_content(root: Path, path: str) -> bytes | None:
    """Return the content of a file on the host, or None if it does not exist."""
    target = root / path.lstrip("/")
    return target.read_bytes() if target.is_file() else None


def file_bytes(item: File) -> bytes:
    if item.content is not None:
        return item.content
    assert item.compressed_path is not None
    return gzip.decompress(item.compressed_path.read_bytes())
