"""Describe the accounts, directories, files and units of one generation of a host.

The desired state and the state stored on a host have the same type. On the host, a manifest is a tab-separated text file
(see remote_agents/scripts/apply/). `parse_manifest` is the inverse of `Manifest.serialize`, so a rollback can use a stored
generation as its desired state.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from .paths import CADDYFILE, STORE_DIRECTORY


@dataclass(frozen=True, slots=True)
class File:
    """A regular file at its final path.

    Neither `content` nor `compressed_path` is set for a file of a stored generation that exists only on the host.

    Attributes:
        sha256: The checksum of the uncompressed content.
        mode: Four octal digits.
        compressed_path: For a binary, the path of a local gzip copy, in place of `content`.
        note: A version or origin, for display.
    """

    path: str
    sha256: str
    mode: str = "0644"
    owner: str = "root"
    group: str = "root"
    content: bytes | None = field(default=None, repr=False)
    compressed_path: Path | None = None
    note: str = ""

    @property
    def is_secret(self) -> bool:
        """Whether the content must never be displayed. By convention, such paths contain `secret`."""
        return "secret" in self.path

    @property
    def validator(self) -> str | None:
        """The check that the file must pass before it is installed: consul, caddy, nft or unit (systemd-analyze)."""
        if self.path == CADDYFILE:
            return "caddy"
        if self.path.startswith("/etc/consul.d/") and self.path.endswith(".hcl"):
            return "consul"
        if self.path == "/etc/nexus/firewall.nft":
            return "nft"
        is_unit = self.path.startswith("/etc/systemd/system/") and self.path.endswith(".service")
        return "unit" if is_unit else None


def text_file(path: str, text: str, mode: str = "0644", owner: str = "root", group: str = "root") -> File:
    """Create a File with `text` as its UTF-8 content."""
    content = text.encode()
    return File(path, hashlib.sha256(content).hexdigest(), mode, owner, group, content)


@dataclass(frozen=True, slots=True)
class Unit:
    """A systemd unit that must be running and enabled.

    A stamp is a hash of the unit's inputs, or `-` if it has none. A changed restart stamp causes a restart, and a changed
    reload stamp causes a reload. The host records the stamps only after that action succeeds, so the next plan detects an
    interrupted deploy.
    """

    name: str
    restart_stamp: str = "-"
    reload_stamp: str = "-"

    @property
    def stamp(self) -> str:
        """Both stamps, as the host records them."""
        return f"{self.restart_stamp} {self.reload_stamp}"


@dataclass(frozen=True, slots=True)
class Account:
    """A system user with a group of the same name, and no shell or password."""

    name: str
    home: str


@dataclass(frozen=True, slots=True)
class Directory:
    """A directory and its permissions. `mode` has four octal digits."""

    path: str
    mode: str
    owner: str
    group: str


@dataclass(frozen=True)  # without slots, so that `id` can be cached: each `HostPlan.empty` reads it
class Manifest:
    """One generation of a host. Units are started in the order listed."""

    accounts: tuple[Account, ...] = ()
    directories: tuple[Directory, ...] = ()
    files: tuple[File, ...] = ()
    units: tuple[Unit, ...] = ()

    def serialize(self) -> str:
        """Return the tab-separated text that the host stores."""
        rows: list[tuple[str, ...]] = [("user", a.name, a.home) for a in self.accounts]
        rows += [("dir", d.path, d.mode, d.owner, d.group) for d in self.directories]
        rows += [("file", f.path, f.mode, f.owner, f.group, f.sha256) for f in self.files]
        rows += [("unit", u.name, "enabled", "active", u.restart_stamp, u.reload_stamp) for u in self.units]
        return "".join("\t".join(row) + "\n" for row in rows)

    @cached_property
    def id(self) -> str:
        """The generation's name on the host: 12 hex digits derived from the content."""
        return hashlib.sha256(self.serialize().encode()).hexdigest()[:12]


def compute_stamp(parts: Iterable[str]) -> str:
    """Hash `parts` into 12 hex digits, regardless of their order."""
    return hashlib.sha256("\n".join(sorted(parts)).encode()).hexdigest()[:12]


def parse_manifest(lines: Iterable[str], contents: Mapping[str, bytes]) -> Manifest:
    """Parse the output of `Manifest.serialize`. Unknown lines are skipped, because a newer version may have written them.

    Args:
        contents: The content of small files, by their path in the host's store.
    """
    accounts, directories, files, units = [], [], [], []
    for line in lines:
        match line.rstrip("\n").split("\t"):
            case ["user", name, home]:
                accounts.append(Account(name, home))
            case ["dir", path, mode, owner, group]:
                directories.append(Directory(path, mode, owner, group))
            case ["file", path, mode, owner, group, sha]:
                files.append(File(path, sha, mode, owner, group, contents.get(STORE_DIRECTORY + sha)))
            case ["unit", name, _, _, restart, reload]:
                units.append(Unit(name, restart, reload))
    return Manifest(tuple(accounts), tuple(directories), tuple(files), tuple(units))
