"""Scan an archive for secrets before it is uploaded.

To bound the cost, `scan_archive` checks members by name, and reads only the few that can be a private key. Nested archives
are not opened.
"""

from __future__ import annotations

import posixpath
import tarfile
import zipfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import IO

from ...common.secret_detection import has_private_key, looks_secret
from ...config.yaml.file_reader import PathRefusedError

# A tar has no index, so listing it means decompressing it. Each limit costs about one second.
_MAX_MEMBERS = 10_000
MAX_UNPACKED_BYTES = 128 << 20
_MEMBER_BYTES = 1 << 20
_STATE_FILE = "secrets.json"  # contains the key of the cluster's CA
_SNAPSHOT_FILE = "state.bin"  # in a Consul snapshot; contains the ACL tokens
_Members = Iterator[tuple[str, Callable[[], IO[bytes] | None]]]


def scan_archive(name: str, file: IO[bytes]) -> bool:
    """Return whether a member of a tar or zip file looks like a secret.

    Args:
        name: The archive's name in error messages.
        file: The archive. It must be seekable.

    Raises:
        PathRefusedError: The archive contains a copy of a state directory.
    """
    has_secret = False
    for member, open_member in _members(file):
        base = posixpath.basename(member)
        has_key = (base == _STATE_FILE or base.endswith(".pem")) and has_private_key([_read(open_member, _MEMBER_BYTES)])
        if has_key and base == _STATE_FILE:
            raise PathRefusedError(name, "is an archive of a state directory, with the cluster's secrets; move it elsewhere")
        has_secret = (
            has_secret or has_key or member == _SNAPSHOT_FILE or ".nexus" in member.split("/") or looks_secret(member, b"")
        )
    return has_secret


def read_members(file: IO[bytes]) -> Iterator[tuple[str, bytes]]:
    """Yield the name and content of each file in a tar or zip file, up to MAX_UNPACKED_BYTES in total."""
    remaining = MAX_UNPACKED_BYTES
    for member, open_member in _members(file):
        content = _read(open_member, remaining)
        yield member, content
        if not (remaining := remaining - len(content)):
            return


def _members(file: IO[bytes]) -> _Members:
    """Yield the name and an opener of each file, up to the limits or to the first damaged one."""
    is_zip = file.read(4) == b"PK\x03\x04"
    file.seek(0)
    with suppress(Exception):  # each format and compression has its own errors
        yield from _zip_members(file) if is_zip else _tar_members(file)


def _zip_members(file: IO[bytes]) -> _Members:
    with zipfile.ZipFile(file) as archive:
        for member in archive.infolist()[:_MAX_MEMBERS]:
            yield member.filename, partial(archive.open, member)


def _tar_members(file: IO[bytes]) -> _Members:
    with tarfile.open(fileobj=file) as archive:
        for member in islice(archive, _MAX_MEMBERS):
            if member.isfile():
                yield member.name.removeprefix("./"), partial(archive.extractfile, member)
            if member.offset_data + member.size > MAX_UNPACKED_BYTES:
                return


def _read(open_member: Callable[[], IO[bytes] | None], limit: int) -> bytes:
    with suppress(Exception):  # damaged or encrypted
        if member := open_member():
            with member:
                return member.read(limit)
    return b""
