"""Store the secrets, project files and certificates of the deployed versions in Consul, encrypted.

A new host gets them from here, so it needs neither a checkout nor another worker. No agent's token can read these keys.
The encryption key is derived from the snapshot identity, which no rotation changes, so the files in an old snapshot stay
readable. A file is split into the keys `APPLICATION/NAME/0`, `APPLICATION/NAME/1` and so on.
"""

from __future__ import annotations

import base64
import hmac
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from nexus_agents.protocol import keys

from ..common.errors import NexusError
from ..config.model.secrets import Secrets
from ..ssh.remote import Remote
from .kv import Delete, KvStore, Put

# Consul limits a value and a transaction to 512 KiB. A value is in base64, and a transaction encodes it again.
_CHUNK_CHARACTERS = 320 << 10
_MAX_OPERATIONS = 64  # per transaction
_NONCE_BYTES = 12


def store_files(servers: Iterable[Remote], contents: Mapping[str, bytes], secrets: Secrets) -> None:
    """Store files, given by their path on a host. Safe to re-run if interrupted. Raises HostError."""
    store, batch, size = KvStore(servers), list[Put](), 0
    for path, content in contents.items():
        text = base64.b64encode(_encrypt(content, secrets)).decode()
        for number, start in enumerate(range(0, len(text), _CHUNK_CHARACTERS)):
            chunk = text[start : start + _CHUNK_CHARACTERS]
            if len(batch) == _MAX_OPERATIONS or size + len(chunk) > _CHUNK_CHARACTERS:
                store.transact(batch)
                batch, size = [], 0
            batch.append(Put(f"{_prefix(path)}{number}", chunk))
            size += len(chunk)
    if batch:
        store.transact(batch)


def read_files(servers: Iterable[Remote], paths: Collection[str], secrets: Secrets) -> dict[str, bytes]:
    """Return the contents by path, without those that are missing or cannot be decrypted. Raises HostError."""
    store, prefixes, contents = KvStore(servers), [_prefix(path) for path in paths], {}
    chunks = {
        entry.key: entry.json()
        for start in range(0, len(prefixes), _MAX_OPERATIONS)
        for entry in store.get_prefixes(prefixes[start : start + _MAX_OPERATIONS])
    }
    for path, prefix in zip(paths, prefixes, strict=True):
        parts: list[str] = []
        while isinstance(chunk := chunks.get(f"{prefix}{len(parts)}"), str):
            parts.append(chunk)
        with suppress(InvalidTag, ValueError):
            data = base64.b64decode("".join(parts))
            contents[path] = AESGCM(_key(secrets, "encryption")).decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], None)
    return contents


def delete_other_files(servers: Iterable[Remote], app: str | None, needed: Iterable[str]) -> None:
    """Delete the files of an application, or of all, except those at the `needed` paths. Raises HostError."""
    store, prefixes = KvStore(servers), set(map(_prefix, needed))
    stored = store.list_keys(keys.SERVICE_FILES + (f"{app}/" if app else ""))
    unneeded = [Delete(key) for key in stored if key.rpartition("/")[0] + "/" not in prefixes]
    for start in range(0, len(unneeded), _MAX_OPERATIONS):
        store.transact(unneeded[start : start + _MAX_OPERATIONS])


def _prefix(path: str) -> str:
    *_, app, name = path.split("/")
    return f"{keys.SERVICE_FILES}{app}/{name}/"


def _encrypt(content: bytes, secrets: Secrets) -> bytes:
    """The nonce is derived from the content, so an interrupted second write of a file leaves its chunks consistent."""
    nonce = hmac.digest(_key(secrets, "nonce"), content, "sha256")[:_NONCE_BYTES]
    return nonce + AESGCM(_key(secrets, "encryption")).encrypt(nonce, content, None)


def _key(secrets: Secrets, purpose: str) -> bytes:
    if not secrets.snapshots:
        raise NexusError("the cluster's secrets have no snapshot key", "run inv deploy --hosts all to create it")
    return hmac.digest(secrets.snapshots.encode(), f"service files: {purpose}".encode(), "sha256")
