"""Store the secrets, project files, registry logins and certificates of the deployed versions in Consul, encrypted.

A host that is new or missed a deploy gets them from here, so it needs neither a checkout nor another worker. The file
service is the only agent that can read these keys. See `protocol.stored_files` for the format.
"""

from __future__ import annotations

import base64
import hmac
from collections.abc import Collection, Iterable, Mapping
from itertools import batched

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from nexus_agents.protocol import keys
from nexus_agents.protocol.service_files import LOGIN_SUFFIX, file_digest, stored_name
from nexus_agents.protocol.stored_files import NONCE_BYTES, chunk_prefix, decrypt_file

from ...config.model.secrets import Secrets
from ..workspace.vault.credentials import service_files_key
from .kv import Delete, KvStore, Put

# Consul limits a value and a transaction to 512 KiB. A value is in base64, and a transaction encodes it again.
_CHUNK_CHARACTERS = 320 << 10
_MAX_OPERATIONS = 64  # per transaction


def store_files(store: KvStore, contents: Mapping[str, bytes], secrets: Secrets) -> None:
    """Store files, given by their path on a host. Safe to re-run if interrupted. Raises HostError."""
    batch, size = list[Put](), 0
    for path, content in contents.items():
        text = base64.b64encode(_encrypt(content, secrets)).decode()
        starts = range(0, len(text), _CHUNK_CHARACTERS)
        values = {f"{chunk_prefix(path)}{n}": text[start : start + _CHUNK_CHARACTERS] for n, start in enumerate(starts)}
        if path.endswith(LOGIN_SUFFIX):  # no spec has its digest, because a new password is not a new version
            values[keys.LOGINS.of(stored_name(path))] = file_digest(content)
        for key, value in values.items():
            if len(batch) == _MAX_OPERATIONS or size + len(value) > _CHUNK_CHARACTERS:
                store.transact(batch)
                batch, size = [], 0
            batch.append(Put(key, value))
            size += len(value)
    if batch:
        store.transact(batch)


def read_files(store: KvStore, paths: Collection[str], secrets: Secrets) -> dict[str, bytes]:
    """Return the contents by path, without those that are missing or cannot be decrypted. Raises HostError."""
    contents = dict[str, bytes | None]()
    for batch in batched(paths, _MAX_OPERATIONS, strict=False):
        chunks = store.get_prefixes(map(chunk_prefix, batch))
        contents |= {path: decrypt_file(path, chunks, service_files_key(secrets)) for path in batch}
    return {path: content for path, content in contents.items() if content is not None}


def delete_other_files(store: KvStore, app: str | None, needed: Iterable[str]) -> None:
    """Delete the files of an application, or of all, except those at the `needed` paths. Raises HostError."""
    prefixes = set(map(chunk_prefix, needed))
    stored = store.list_keys(keys.SERVICE_FILES + (f"{app}/" if app else ""))
    unneeded = []
    for key in stored:
        file = key.rpartition("/")[0]
        if f"{file}/" not in prefixes:
            if file.endswith(LOGIN_SUFFIX):
                unneeded.append(Delete(keys.LOGINS.of(stored_name(file))))
            unneeded.append(Delete(key))
    for start in range(0, len(unneeded), _MAX_OPERATIONS):
        store.transact(unneeded[start : start + _MAX_OPERATIONS])


def _encrypt(content: bytes, secrets: Secrets) -> bytes:
    """The nonce is derived from the content, so an interrupted second write of a file leaves its chunks consistent."""
    nonce = hmac.digest(service_files_key(secrets, "nonce"), content, "sha256")[:NONCE_BYTES]
    return nonce + AESGCM(service_files_key(secrets)).encrypt(nonce, content, None)
