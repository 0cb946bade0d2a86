"""Parse the public key of a deploy key."""

from __future__ import annotations

import base64
import re

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_ssh_public_key

from ...common.errors import InputError
from ...session.ssh.host_keys.known_hosts import fingerprint

MAX_FILE_BYTES = 1 << 14
_KEY = re.compile(r"(ssh-ed25519|ssh-rsa|ecdsa-sha2-nistp(?:256|384|521))\s+([A-Za-z0-9+/]+={0,2})(?:\s.*)?")
_MIN_RSA_BITS = 2048
_CREATE_HINT = "create a key with ssh-keygen -t ed25519 -f ci, and pass ci.pub"


def parse_public_key(text: str, source: str) -> str:
    """Return the type and the Base64 text of the only key in an OpenSSH `.pub` file. Raises InputError."""
    if "PRIVATE KEY" in text or text.startswith("PuTTY-User-Key-File"):
        raise InputError([f"{source}: is a private key, which only its holder should have"], "pass the .pub file")
    if "BEGIN SSH2 PUBLIC KEY" in text:
        raise InputError([f"{source}: is not in OpenSSH's format"], f"convert it: ssh-keygen -i -f {source}")
    lines = [line for line in map(str.strip, text.splitlines()) if line and not line.startswith("#")]
    if len(lines) != 1:
        raise InputError([f"{source}: has {len(lines)} lines, but must have one public key"], _CREATE_HINT)
    if not (match := _KEY.fullmatch(lines[0])):
        raise InputError([f"{source}: must be an Ed25519, ECDSA or RSA public key, without options"], _CREATE_HINT)
    try:
        key = load_ssh_public_key(f"{match[1]} {match[2]}".encode())
    except ValueError, UnsupportedAlgorithm:
        raise InputError([f"{source}: the key is corrupt or incomplete"], "copy the .pub file again") from None
    if isinstance(key, RSAPublicKey) and key.key_size < _MIN_RSA_BITS:
        raise InputError([f"{source}: an RSA key needs at least {_MIN_RSA_BITS} bits"], _CREATE_HINT)
    return key.public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()  # one spelling, to detect duplicates


def key_fingerprint(public_key: str) -> str:
    """Return the fingerprint that `ssh-keygen -l` prints for a result of `parse_public_key`."""
    return fingerprint(base64.b64decode(public_key.split()[1]))
