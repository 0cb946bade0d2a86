"""Search static files and maintenance pages for secrets, before the load balancers publish them."""

from __future__ import annotations

import gzip
import hashlib
import mmap
import os
import time
import zlib
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import IO

from nexus_agents.protocol.source_manifest import Entry

from ...common.formatting import sanitize_line
from ...common.secret_detection import SAMPLE_BYTES, is_archive, looks_secret, secret_reason
from ...common.secret_keys import find_secret_key
from .archive_scan import MAX_UNPACKED_BYTES, read_members, scan_archive
from .file_index import FileIndex, Finding
from .source_store import SourceStore

# Compressed images, videos and fonts are most of a large site's bytes, and have no readable text.
_MEDIA_SUFFIXES = (".png", ".jpg", ".jpeg", ".gif", ".webp", ".avif", ".mp3", ".mp4", ".mov", ".webm", ".woff", ".woff2")


def find_public_secrets(store: SourceStore, site: str, entries: Iterable[Entry]) -> dict[str, str]:
    """Return what each stored file with a secret contains, by path, such as `a GitHub token on line 3`.

    Content that the last scan of `site` found clean is not read again.
    """
    index, secrets = FileIndex(store, f"public {site}", time.time()), {}
    for entry in entries:
        if not entry.size or entry.path.lower().endswith(_MEDIA_SUFFIXES):
            continue
        if index.previous.get(entry.path, Finding()).sha256 != entry.sha256:
            with (store.objects / entry.sha256).open("rb") as file:
                if secret := _describe_secret(entry.path, file):
                    secrets[entry.path] = secret
                if secret or not _is_intact(file, entry.sha256):
                    continue
        index.found[entry.path] = Finding(sha256=entry.sha256)
    index.save()
    return secrets


def check_public_page(file: Path, text: str) -> str:
    """Return why a maintenance page must not be published, or an empty string. The message never contains the secret."""
    if key := _describe_key(text.encode()):
        return f"would publish {key}"
    for name in (file.name, os.path.basename(os.path.realpath(file))):
        if looks_secret(name, text.encode()):
            return f"would be published, and looks like a secret {secret_reason(name)}"
    return ""


def _is_intact(file: IO[bytes], sha256: str) -> bool:
    """A damaged copy is never uploaded, but the scan must be repeated once it is repaired."""
    file.seek(0)
    checksum = hashlib.sha256()
    while chunk := file.read(1 << 20):
        checksum.update(chunk)
    return checksum.hexdigest() == sha256


def _describe_secret(path: str, file: IO[bytes]) -> str:
    if not (start := file.read(SAMPLE_BYTES)):
        return ""
    file.seek(0)
    if is_archive(path, start):
        return _describe_archive(path, file)
    if start.startswith(b"\x1f\x8b"):
        with suppress(OSError, EOFError, zlib.error), gzip.open(file) as unpacked:  # a damaged file is searched as it is
            key = find_secret_key(unpacked.read(MAX_UNPACKED_BYTES))
            return key.kind if key else ""
    with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return _describe_key(content)


def _describe_key(content: bytes | mmap.mmap) -> str:
    if key := find_secret_key(content):
        line = content[: key.offset].count(b"\n") + 1
        return f"{key.kind} on line {line}"
    return ""


def _describe_archive(path: str, file: IO[bytes]) -> str:
    for member, content in read_members(file):
        if key := find_secret_key(content):
            return f"{key.kind} in {sanitize_line(member)}"
    file.seek(0)
    return "a file that looks like credentials" if scan_archive(path, file) else ""
