"""Detect private keys and likely secrets in local files."""

from __future__ import annotations

import re
import zlib
from collections.abc import Callable, Iterable

from .secret_keys import find_secret_key

# A header alone is not a key: TLS libraries and their documentation contain it. The body can follow after escaped line
# breaks (JSON, .env files) or after the header fields of an encrypted key.
_PEM = re.compile(
    rb"-----BEGIN [A-Z0-9 ]{0,20}PRIVATE KEY(?: BLOCK)?-----"
    rb"(?:\s|\\[rn]|(?:Proc-Type|DEK-Info|Version|Comment): [^\n\\]{0,100}(?=[\n\\])){0,200}[A-Za-z0-9+/]{40}"
)
_PRIVATE_KEYS = (_PEM, re.compile(rb"AGE-SECRET-KEY-1[0-9A-Z]{58}"), re.compile(rb"PuTTY-User-Key-File-\d: (?:ssh|ecdsa)-"))
# The start of an unencrypted DER key: SEQUENCE, version, then the algorithm (PKCS #8), modulus (PKCS #1) or scalar (SEC 1).
_DER = re.compile(
    rb"\x30(?:[\x20-\x7f]|\x81.|\x82..)\x02\x01(?:\x00\x30.\x06|\x00\x02[\x81\x82]|\x01\x04[\x20\x30\x42])", re.DOTALL
)
_EXECUTABLE = b"\x7fELF"  # cryptographic libraries embed keys for their self-tests
_OVERLAP = 2048  # bytes; enough to match a key that spans two chunks

_SECRET_NAME = re.compile(
    r"(?:^|/)(?:\.env(?:[.-][^/]*)?|\.envrc|hosts\.yml|\.(?:netrc|npmrc|pypirc|pgpass|htpasswd|git-credentials|my\.cnf)"
    r"|\.?(?:secrets?|credentials)(?:\.(?:json|ya?ml|toml|ini|txt))?|kubeconfig|id_(?:rsa|dsa|ecdsa|ed25519)"
    r"|[^/]+\.(?:env|key|p12|pfx|jks|keystore|kdbx|tfstate|tfvars)|\.(?:git|kube)/config|\.docker/config\.json"
    r"|\.(?:ssh|aws|gnupg)/.+)$",
    re.IGNORECASE,
)
_TEMPLATE_SUFFIXES = (".example", ".sample", ".template", ".dist")
_EXAMPLE_NAME = re.compile(r"(?:^|[/._-])(?:(?:example|sample|template)\.env|env[_-](?:example|sample|template))$")
_DOCUMENT_SUFFIXES = (".md", ".mdx", ".rst", ".adoc")
# Publishable keys start with `pk_` at Stripe, and with `pk.` at Mapbox. Code may look up a variable by its name.
_ASSIGNMENT = re.compile(
    rb"(?m)^(?:export )?[A-Z0-9_]{0,60}(?:PASSWORD|SECRET|TOKEN|_KEY)="
    rb"(?![\w.]{1,40}[(\[][\"'][A-Z0-9_]{1,80}[\"'][)\]]|process\.env\.)[\"']?(?!pk[_.])[^\s$\"']{6}"
)
_ARCHIVE_SIGNATURES = (b"PK\x03\x04", b"BZh", b"\xfd7zXZ\x00")
_PACKAGE_SUFFIXES = (".jar", ".whl")  # dependencies in the zip format; a project can have hundreds
_COMPRESSED_SUFFIX = re.compile(r"\.(?:gz|bz2|xz|zst|br)$")
_PRIVATE_NAME = re.compile(
    r"(?:\.(?:(?:p|pg|my)?sql|(?:pg_?)?dump|dmp|bson|rdb|aof|mdb|accdb|ibd|(?:db|sqlite)3?(?:-wal|-shm|-journal)?|duckdb"
    r"|bak|bkp|backup|old|orig|rej|save|sw[op]|tmp|log|ppk|ovpn)(?:[.-][\d_-]+)?|~|(?:^|/)#[^/]*#|(?:^|/)wp-config\.php"
    r"|(?:^|[/._-])(?:backups?|dumps?|db|database)(?:[\d._-][^/]*|/[^/]*)?\.(?:tar|tgz|zip|7z|rar))"
    r"(?:\.(?:gz|bz2|xz|zst|br|zip|7z|tar|tgz|gpg|age|enc))*$",
    re.IGNORECASE,
)
_DATABASE_START = re.compile(
    rb"SQLite format 3\0|PGDMP|REDIS\d{4}|\x6d\xe2\x99\x81|PRAGMA foreign_keys=OFF;|/\*M?!999999\\-"
    rb"|(?:--\s+)+(?:PostgreSQL database (?:cluster )?|MySQL |MariaDB |phpMyAdmin SQL )[Dd]ump"
)
_WEB_SUFFIXES = (".html", ".css", ".js", ".png", ".jpg", ".svg", ".webp")  # most files of a site, so they are not read
SAMPLE_BYTES = 16 << 10  # how much of a file `looks_secret` examines


def has_private_key(chunks: Iterable[bytes]) -> bool:
    """Return whether a file, given as consecutive chunks, contains a private key (PEM, DER, OpenSSH, PuTTY or age)."""
    previous = b""
    for chunk in chunks:
        if not previous and chunk.startswith(_EXECUTABLE):
            return False
        if not previous and _DER.match(chunk):
            return True
        window = previous[-_OVERLAP:] + chunk
        if any(pattern.search(window) for pattern in _PRIVATE_KEYS):
            return True
        previous = window
    return False


def looks_secret(path: str, content: bytes) -> bool:
    """Return whether the name or the start of a file suggests credentials. It is a heuristic."""
    path = _COMPRESSED_SUFFIX.sub("", path)
    if path.endswith(_TEMPLATE_SUFFIXES):
        return False
    if _has_secret_name(path) or (content and find_secret_key(content[:SAMPLE_BYTES])):
        return True
    is_example = _EXAMPLE_NAME.search(path) or path.endswith(_DOCUMENT_SUFFIXES)  # these assign placeholders
    return not is_example and bool(_ASSIGNMENT.search(content, 0, SAMPLE_BYTES))


def _has_secret_name(path: str) -> bool:
    return bool(_SECRET_NAME.search(path)) and not _EXAMPLE_NAME.search(path)


def secret_reason(path: str) -> str:
    """Return why `looks_secret` is true for a file, as a clause."""
    return "because of its name" if looks_secret(path, b"") else "because it contains a password or token"


def has_private_name(path: str) -> bool:
    """Return whether a file is named like credentials, a database, a dump, a backup, a log or an editor's copy."""
    return bool(_PRIVATE_NAME.search(path)) or looks_secret(path, b"")


def is_private_file(path: str, read_start: Callable[[], bytes]) -> bool:
    """Return whether a file has a private name, or begins like a database or a dump."""
    return not path.endswith(_WEB_SUFFIXES) and (has_private_name(path) or bool(_DATABASE_START.match(read_start())))


def is_archive(path: str, start: bytes) -> bool:
    """Return whether a file that begins with `start` can be a tar or zip file, other than a package of a dependency."""
    if start.startswith(b"\x1f\x8b"):
        # Sites have many precompressed assets. One block shows whether the content is a tar.
        try:
            start = zlib.decompressobj(wbits=31).decompress(start[:SAMPLE_BYTES], 512)
        except zlib.error:
            return False
    elif start.startswith(_ARCHIVE_SIGNATURES):
        return not path.endswith(_PACKAGE_SUFFIXES)
    return start.startswith(b"ustar", 257)
