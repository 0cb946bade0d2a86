"""Download pinned Debian packages from apt mirrors and extract binaries from them.

Nothing is installed. The caller supplies a package's pool path and SHA-256, and the mirrors come from the local apt
configuration.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import tarfile
import urllib.request
from collections.abc import Callable, Iterable
from http.client import HTTPException, HTTPResponse
from pathlib import Path
from urllib.parse import quote, urlsplit

from debian.arfile import ArError
from debian.debfile import DebError, DebFile

from ...common.atomic_write import atomic_writer
from ...common.errors import ArtifactError, ArtifactUnavailableError
from ...common.paths import file_sha256
from ...common.tls import verifying_context

MirrorListReader = Callable[[Path], list[str]]
_CHUNK_SIZE = 1 << 20


def mirror_sites() -> tuple[str, ...]:
    """Return the base URLs of the local apt mirrors, Debian's archive first. The result is empty without apt."""
    if shutil.which("apt-get") is None:
        return ()
    result = subprocess.run(
        ["apt-get", "indextargets", "--format", "$(ORIGIN)|$(SITE)"],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    return parse_sites(result.stdout.splitlines(), _read_mirror_list)


def parse_sites(lines: Iterable[str], read: MirrorListReader) -> tuple[str, ...]:
    """Return the unique HTTP(S) sites in `ORIGIN|SITE` lines, with Debian's and unlabeled sites first.

    A `mirror+file:` site, as on Debian's cloud images, is a file that lists mirrors; `read` returns its lines. Before the
    first update, apt prints `$(ORIGIN)` unexpanded.
    """
    rows = [(origin, site.rstrip("/")) for origin, _, site in (line.partition("|") for line in lines)]
    rows.sort(key=lambda row: row[0] not in ("", "$(ORIGIN)", "Debian"))
    sites: dict[str, None] = {}
    for _, site in rows:
        listed = read(Path(urlsplit(site).path)) if site.startswith("mirror+file:") else [site]
        for url in listed:
            if urlsplit(url).scheme in ("http", "https"):
                sites[url.split()[0].rstrip("/")] = None
    return tuple(sites)


def fetch_deb(pool_path: str, sha256: str, dest: Path, timeout: float = 30) -> Path:
    """Download a package to `dest`, trying each mirror in turn, unless `dest` already has the right checksum.

    Args:
        pool_path: The package's path on a mirror, `pool/main/…`.
        timeout: The maximum time without data, in seconds. It does not limit the whole download.

    Raises:
        ArtifactUnavailableError: No reachable mirror has the package.
        ArtifactError: The download was interrupted or does not match `sha256`.
    """
    if dest.is_file() and file_sha256(dest) == sha256:
        return dest
    sites = mirror_sites()
    hint = "specify a local file instead, or configure apt with a Debian mirror that has the package"
    if not sites:
        raise ArtifactUnavailableError(f"cannot fetch {pool_path}: no apt mirror is configured", hint)
    failures: list[str] = []
    error_type: type[ArtifactError] = ArtifactUnavailableError
    for site in sites:
        # '+' is valid in a path, but the storage behind some mirrors decodes it as a space
        url = f"{site}/{quote(pool_path)}"
        try:
            return _download(url, sha256, dest, timeout)
        except ArtifactUnavailableError as error:
            failures.append(f"{urlsplit(site).netloc}: {error}")
        except (OSError, HTTPException, ArtifactError) as error:
            failures.append(f"{urlsplit(site).netloc}: {error or type(error).__name__}")
            error_type = ArtifactError  # a mirror has the package, so the caller must not fall back to another one
    raise error_type(f"cannot fetch {pool_path} ({'; '.join(failures)})", hint)


def extract_from_deb(deb: Path, member: str, dest: Path) -> Path:
    """Extract `member`, such as `usr/bin/consul`, from a package to `dest` with mode 0755.

    Raises:
        ArtifactError: The package is corrupt or does not contain the file.
    """
    member_name = member.lstrip("./")
    try:
        with deb.open("rb") as raw, DebFile(fileobj=raw).data.tgz() as tar:
            for entry in tar:  # in order, so that a compressed archive is read once
                if entry.isfile() and entry.name.lstrip("./") == member_name:
                    return _extract(tar, entry, dest)
    except (ArError, DebError, tarfile.TarError, EOFError) as error:
        hint = "remove the file and try again"
        raise ArtifactError(f"{deb} is not a valid Debian package: {error}", hint) from error
    raise ArtifactError(f"{deb} does not contain {member_name}")


def _extract(tar: tarfile.TarFile, entry: tarfile.TarInfo, dest: Path) -> Path:
    source = tar.extractfile(entry)
    if source is None:
        raise ArtifactError(f"{entry.name} is not a regular file")
    dest.parent.mkdir(parents=True, exist_ok=True)
    with source, atomic_writer(dest) as out:
        shutil.copyfileobj(source, out, _CHUNK_SIZE)
        os.fchmod(out.fileno(), 0o755)
    return dest


def _download(url: str, sha256: str, dest: Path, timeout: float) -> Path:
    hasher = hashlib.sha256()
    with _open_url(url, timeout) as response:
        dest.parent.mkdir(parents=True, exist_ok=True)
        with atomic_writer(dest) as out:
            while chunk := response.read(_CHUNK_SIZE):
                hasher.update(chunk)
                out.write(chunk)
            if hasher.hexdigest() != sha256:
                raise ArtifactError(f"checksum mismatch: SHA-256 is {hasher.hexdigest()}, expected {sha256}")
    return dest


def _open_url(url: str, timeout: float) -> HTTPResponse:
    try:
        context = verifying_context()
        response: HTTPResponse = urllib.request.urlopen(url, timeout=timeout, context=context)  # noqa: S310 - see parse_sites
        return response
    except (OSError, HTTPException) as error:
        raise ArtifactUnavailableError(str(error) or type(error).__name__) from error


def _read_mirror_list(path: Path) -> list[str]:
    try:
        return [line for line in path.read_text().splitlines() if line.strip() and not line.startswith("#")]
    except OSError:
        return []
