"""Read small files from an untrusted tar archive sent by a host.

The tarfile module is unsafe here: it expands compressed and sparse archives to any size, follows links within the archive,
and in some Python versions loops forever on a negative size. For a regular file, GNU tar writes only a 512-byte header
followed by the content, which is simple to parse.
"""

from __future__ import annotations

import re

_BLOCK_SIZE = 512
_REGULAR_FILE_TYPES, _LONG_NAME_TYPE = (b"0", b"\0"), b"L"  # values of the header's typeflag


def read_tar_files(archive: bytes) -> dict[str, bytes]:
    """Return the regular files by absolute path, skipping other entries. The result is never larger than the archive.

    Raises:
        ValueError: The archive is truncated or invalid.
    """
    files: dict[str, bytes] = {}
    offset, long_name = 0, ""
    while header := archive[offset : offset + _BLOCK_SIZE].rstrip(b"\0"):
        header = header.ljust(_BLOCK_SIZE, b"\0")
        _verify_checksum(header)
        size = _parse_octal(header[124:136])
        content = archive[offset + _BLOCK_SIZE : offset + _BLOCK_SIZE + size]
        if len(content) < size:
            raise ValueError("the archive is truncated")
        kind = header[156:157]
        if kind == _LONG_NAME_TYPE:
            long_name = _decode_field(content)
        else:
            if kind in _REGULAR_FILE_TYPES:
                files["/" + (long_name or _entry_name(header)).lstrip("/")] = content
            long_name = ""
        offset += _BLOCK_SIZE + -(-size // _BLOCK_SIZE) * _BLOCK_SIZE
    return files


def _verify_checksum(header: bytes) -> None:
    """Verify the header checksum, which is computed with its own eight bytes set to spaces."""
    if _parse_octal(header[148:156]) != sum(header[:148]) + 8 * ord(" ") + sum(header[156:]):
        raise ValueError("the archive has an invalid header")


def _parse_octal(field: bytes) -> int:
    digits = field.strip(b" \0")
    if not re.fullmatch(rb"[0-7]{0,11}", digits):
        raise ValueError("the archive has an invalid numeric field")
    return int(digits or b"0", 8)


def _entry_name(header: bytes) -> str:
    """Return the entry's path. POSIX tar splits a long path into prefix and name; GNU tar reuses the prefix field."""
    prefix = _decode_field(header[345:500]) if header[257:263] == b"ustar\0" else ""
    return f"{prefix}/{_decode_field(header[:100])}" if prefix else _decode_field(header[:100])


def _decode_field(field: bytes) -> str:
    return field.partition(b"\0")[0].decode("utf-8", "replace")
