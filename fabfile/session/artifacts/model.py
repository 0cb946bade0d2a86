"""Describe the builds of the installed programs, and choose the source of each binary.

The sources, in order of preference, are a local file, the vendor's release (HashiCorp's zip, Caddy's tarball), and Debian's
package from the operator's apt mirror. Every download must match its checksum in `pins.json`, which also records where each
checksum comes from, and the one in hosts.yml. A release that has neither is never downloaded.

An explicitly requested version is never substituted. Debian's Consul and Caddy have known vulnerabilities, so they replace
the default release only in the lab. This module does no I/O; `binaries` fetches what it selects.
"""

from __future__ import annotations

import posixpath
import re
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from ...common.errors import ArtifactError
from ...config.model.cluster import Arch
from ...config.model.cluster import BinarySource as ClusterBinarySource

ConfigurableProgram = Literal["consul", "caddy"]  # hosts.yml can choose its version
BackupProgram = Literal["restic", "rest-server"]  # only the cluster's state records its version
Program = Literal[ConfigurableProgram, BackupProgram]
VersionNumbers = tuple[int, int, int]

# e_machine and EI_CLASS (1: 32 bit, 2: 64 bit), from the ELF specification.
_ELF_MACHINES: dict[tuple[int, int], Arch] = {(62, 2): "amd64", (183, 2): "arm64", (40, 1): "armv7"}
_ET_EXEC, _ET_DYN = 2, 3  # position-independent executables are ET_DYN

# The output of `consul version` and `caddy version` starts with `Consul v1.22.7`, `v2.11.2 h1:…` or, on Debian, `2.6.2`.
_VERSION_OUTPUTS = {"consul": r"Consul v?(\d+\.\d+\.\d+\S*)", "caddy": r"v?(\d+\.\d+\.\d+\S*)"}
_GO_MODULES = {"consul": rb"github\.com/hashicorp/consul", "caddy": rb"github\.com/caddyserver/caddy/v2"}
# The publishers' lists of checksums, which are next to the archives.
_CHECKSUM_LISTS = {"consul": "consul_{version}_SHA256SUMS", "caddy": "caddy_{version}_checksums.txt"}


@dataclass(frozen=True, slots=True)
class AgentProgram:
    """The agents' zipapp, which runs on every architecture.

    Attributes:
        sha256: The checksum of the uncompressed file.
        compressed_path: The path of its gzip copy in the local cache.
    """

    sha256: str
    compressed_path: Path
    version: str


@dataclass(frozen=True, slots=True)
class Artifact:
    """A verified binary in the local cache. Sizes are in bytes.

    Attributes:
        version: Major, minor and patch number, used to select version-dependent settings.
        version_text: The version as published, such as `1.22.0-rc1`.
        sha256: The checksum of the uncompressed binary, which is compared with the one on each host.
        size: The size of the uncompressed binary.
        packed: The gzip copy that is uploaded. `packed_sha256` and `packed_size` describe this file.
        origin: The source, for display: `Debian package 1.8.7 (HashiCorp's release 1.22.7 is unreachable)`.
    """

    program: Program
    version: VersionNumbers
    version_text: str
    arch: Arch
    sha256: str
    size: int
    packed: Path
    packed_sha256: str
    packed_size: int
    origin: str


@dataclass(frozen=True, slots=True)
class LocalFile:
    """A binary on the operator's machine. If `version` is None, it is detected from the file."""

    path: Path
    version: str | None

    @property
    def label(self) -> str:
        return f"file {self.path}"


@dataclass(frozen=True, slots=True)
class VendorRelease:
    """A release archive from the vendor.

    Attributes:
        checksums: The pinned checksum, the operator's, or both if their algorithms differ. The archive must match all.
        is_pinned: Whether pins.json has the archive.
    """

    version: str
    publisher: str
    url: str
    checksums: tuple[str, ...]
    is_pinned: bool = True

    @property
    def checksum(self) -> str:
        return " ".join(self.checksums)

    @property
    def label(self) -> str:
        return f"{self.publisher}'s release {self.version}"


@dataclass(frozen=True, slots=True)
class DebianPackage:
    """A Debian package. `path` is relative to a mirror's root, and `pin` is its SHA-256."""

    version: str
    path: str
    checksum: str

    @property
    def member(self) -> str:
        """The program's path in the package. It is named like the package."""
        return "usr/bin/" + Path(self.path).name.partition("_")[0]

    @property
    def label(self) -> str:
        return f"Debian package {self.version}"


BinarySource = LocalFile | VendorRelease | DebianPackage
SourcesByArch = Mapping[Arch, tuple[BinarySource, ...]]


@dataclass(frozen=True, slots=True)
class Pins:
    """The pinned releases and packages of one program.

    Attributes:
        default: The version to use if none is specified.
        digest: The hash algorithm of the checksums in `releases`.
        url: The download URL, with `{version}` and `{arch}` placeholders.
        arch_names: The vendor's name for each architecture, where it differs.
        releases: Checksums by version and architecture.
        debian: Packages by architecture, in order of preference.
    """

    publisher: str
    default: str
    digest: str
    url: str
    arch_names: Mapping[str, str]
    releases: Mapping[str, Mapping[Arch, str]]
    debian: Mapping[Arch, tuple[DebianPackage, ...]]

    @property
    def all_versions(self) -> frozenset[str]:
        return frozenset(self.releases) | {package.version for packages in self.debian.values() for package in packages}

    def release_url(self, version: str, arch: Arch) -> str:
        return self.url.format(version=version, arch=self.arch_names.get(arch, arch))

    def covers(self, version: str, arch: Arch) -> bool:
        """Return whether a release or a package of this version is pinned for the architecture."""
        return arch in self.releases.get(version, {}) or any(p.version == version for p in self.debian.get(arch, ()))


def checksum_list_url(program: Program, version: str, pins: Pins) -> str:
    """Return the address of the publisher's checksums for a release of Consul or Caddy."""
    directory = posixpath.dirname(pins.release_url(version, "amd64"))
    return f"{directory}/{_CHECKSUM_LISTS[program].format(version=version)}"


def check_minor_version(program: Program, version: str, pins: Pins) -> None:
    """Raise ArtifactError for a minor version after the newest pinned one, whose configuration format may differ."""
    newest = max(map(parse_version, pins.all_versions))
    if parse_version(version)[:2] > newest[:2]:
        raise ArtifactError(
            f"{program} {version}: this release of Nexus Ops supports {program} up to {newest[0]}.{newest[1]}.x",
            "check the version, or upgrade Nexus Ops first",
        )


def check_against_pins(program: Program, desired: ClusterBinarySource, pins: Pins) -> None:
    """Raise ArtifactError if one of the operator's checksums contradicts the pinned one."""
    for arch, given in desired.checksums.items():
        pinned = pins.releases.get(desired.version or "", {}).get(arch, given)
        if len(pinned) == len(given) and pinned != given:
            raise ArtifactError(
                f"{program} {desired.version} for {arch}: the given checksum differs from the one that Nexus Ops has\n"
                f"  given:  {given}\n  pinned: {pinned}",
                f"it may belong to another version: omit --checksum, or remove `{program}.checksum` from hosts.yml",
            )


def parse_pins(raw: Mapping[str, Any]) -> Pins:
    """Parse one program's section of pins.json."""
    packages: dict[Arch, tuple[DebianPackage, ...]] = {}
    for entry in raw["debian"]:
        for arch, package in entry["packages"].items():
            pinned = DebianPackage(entry["version"], package["path"], package["sha256"])
            packages[arch] = (*packages.get(arch, ()), pinned)
    fields = {key: raw[key] for key in ("publisher", "default", "digest", "url", "arch_names", "releases")}
    return Pins(**fields, debian=packages)


def candidate_sources(program: Program, desired: ClusterBinarySource, arch: Arch, pins: Pins) -> tuple[BinarySource, ...]:
    """Return the sources of a binary in order of preference. `{arch}` in a local path is replaced by the architecture.

    Raises:
        ArtifactError: The version has no checksum for this architecture, or a contradictory one, or is too new.
    """
    if desired.file is not None:
        return (LocalFile(Path(str(desired.file).replace("{arch}", arch)), desired.version),)
    version = desired.version or pins.default
    check_minor_version(program, version, pins)
    check_against_pins(program, desired, pins)
    pinned, given = pins.releases.get(version, {}).get(arch), desired.checksums.get(arch)
    sources: list[BinarySource] = []
    if checksums := tuple(dict.fromkeys(filter(None, (pinned, given)))):
        sources.append(VendorRelease(version, pins.publisher, pins.release_url(version, arch), checksums, bool(pinned)))
    if not given:  # Debian's build of the version has other bytes
        sources += [p for p in pins.debian.get(arch, ()) if desired.version is None or p.version == version]
    if desired.checksums and not sources:
        raise ArtifactError(
            f"hosts.yml: {program}.checksum has no entry for {arch}",
            f"add `{arch}: CHECKSUM` to it, with the checksum of {posixpath.basename(pins.release_url(version, arch))} in\n"
            f"{checksum_list_url(program, version, pins)}",
        )
    if not sources:
        raise unpinned_version_error(program, version, arch, pins)
    return tuple(sources)


def common_candidate_sources(
    program: Program, desired: ClusterBinarySource, arches: Sequence[Arch], pins: Pins
) -> tuple[SourcesByArch, ...]:
    """Return the sources of each version that is available for all the architectures, in order of preference."""
    by_arch = {arch: candidate_sources(program, desired, arch, pins) for arch in arches}
    versions = dict.fromkeys(source.version for sources in by_arch.values() for source in sources)
    by_version = [
        {arch: tuple(s for s in sources if s.version == version) for arch, sources in by_arch.items()}
        for version in versions
    ]
    return tuple(sources for sources in by_version if all(sources.values()))


def parse_version(text: str) -> VersionNumbers:
    """Parse a version such as `1.22.0-rc1` into (1, 22, 0). Raises ArtifactError unless it starts with three numbers."""
    match = re.match(r"v?(\d+)\.(\d+)\.(\d+)", text)
    if match is None:
        raise ArtifactError(f"{text!r} is not a version like 1.22.7")
    return int(match[1]), int(match[2]), int(match[3])


def parse_version_output(program: Program, output: str) -> str:
    """Extract the version from the output of `PROGRAM version`. Return an empty string for any other output."""
    match = re.match(_VERSION_OUTPUTS[program], output)
    return match[1] if match else ""


def find_embedded_version(program: Program, binary: bytes) -> str:
    """Return the version in the binary's Go module list. It is empty for untagged builds, like HashiCorp's and Debian's."""
    pattern = rb"(?:mod|dep)\t" + _GO_MODULES[program] + rb"\tv(\d+\.\d+\.\d+[!-~]*)[\t\n]"
    match = re.search(pattern, binary)
    return match[1].decode() if match else ""


def check_elf_header(head: bytes, arch: Arch) -> str:
    """Check the first 20 bytes of a file. Return why it is not an executable for `arch`, or an empty string if it is."""
    if head.startswith(b"PK\x03\x04"):
        return "it is a zip archive; extract it and specify the binary inside"
    if len(head) < 20 or not head.startswith(b"\x7fELF") or head[5] != 1:  # all supported architectures are little-endian
        return "it is not a Linux (ELF) executable"
    kind, machine = struct.unpack_from("<HH", head, 16)
    built_for = _ELF_MACHINES.get((machine, head[4]), f"another architecture (ELF machine {machine})")
    if kind not in (_ET_EXEC, _ET_DYN):
        return "it is an ELF file, but not an executable"
    return "" if built_for == arch else f"it is built for {built_for}"


def unpinned_version_error(program: Program, version: str, arch: Arch, pins: Pins) -> ArtifactError:
    """Return the error for a version without a checksum, which lists the nearest versions that have one."""
    pinned = {v for v, checksums in pins.releases.items() if arch in checksums}
    pinned |= {package.version for package in pins.debian.get(arch, ())}
    requested = parse_version(version)

    def distance(other: str) -> VersionNumbers:
        major, minor, patch = (abs(a - b) for a, b in zip(parse_version(other), requested, strict=True))
        return major, minor, patch

    nearest = sorted(sorted(pinned, key=distance)[:3], key=parse_version)
    hint = f"use one of these versions: inv upgrade {program} {nearest[-1]}"
    if program in _CHECKSUM_LISTS:
        hint = (
            f"download {checksum_list_url(program, version, pins)}\n"
            f"and run inv upgrade {program} {version} --checksum FILE\n"
            f"for a local binary, set `{program}: {{binary: FILE}}` in hosts.yml"
        )
    return ArtifactError(
        f"{program} {version} for {arch} has no pinned checksum; nearest pinned versions: {', '.join(nearest)}", hint
    )


def elf_architecture(head: bytes) -> Arch | None:
    """Return the architecture of the program that starts with these bytes, or None for a script or an unknown one."""
    if len(head) < 20 or not head.startswith(b"\x7fELF"):
        return None
    return _ELF_MACHINES.get((int.from_bytes(head[18:20], "little"), head[4]))


Binaries = Mapping[Program, Mapping[Arch, Artifact]]
