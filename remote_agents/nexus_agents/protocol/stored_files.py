"""Define how a service's file is stored in Consul, for the operator and the managers' file service.

The nonce and the AES-GCM ciphertext are encoded in base64, and split into the keys `APPLICATION/NAME/0`,
`APPLICATION/NAME/1` and so on. No other agent may import this module: only managers have `python3-cryptography`.
"""

from __future__ import annotations

import base64

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from . import keys
from .service_files import stored_name
from .view import KvView

NONCE_BYTES = 12


def chunk_prefix(path: str) -> str:
    """Return the prefix of the keys that store the file with this path on a host."""
    return f"{keys.SERVICE_FILES}{stored_name(path)}/"


def decrypt_file(path: str, values: KvView, key: bytes) -> bytes | None:
    """Return a file's content from a view of its chunks, or None if it is missing or cannot be decrypted."""
    parts: list[str] = []
    while (chunk := values.get(keys.SERVICE_FILES.of(f"{stored_name(path)}/{len(parts)}"))) is not None:
        parts.append(chunk)
    try:
        data = base64.b64decode("".join(parts))
        return AESGCM(key).decrypt(data[:NONCE_BYTES], data[NONCE_BYTES:], None)
    except (InvalidTag, ValueError):
        return None
