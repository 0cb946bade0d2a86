"""Name the secrets, project files, registry logins and certificates that services need on a host.

Each application has its own directory. Except for a login, a file's name ends with the digest of its content. The
versions of a service therefore never overwrite each other's files, and a spec or a route identifies the files it needs.
"""

from __future__ import annotations

import hashlib
import hmac
import re

SERVICES_DIR = "/etc/nexus/services"  # on workers; only root can read it
CERTIFICATES_DIR = "/etc/nexus/certificates"  # on load balancers; Caddy can read it
DIGEST_LENGTH = 32  # hexadecimal digits
LOGIN_SUFFIX = ".login"
FILE_SERVICE_PATH = "/v1/files"  # followed by the file's path on a host
_MAX_DOMAIN_LENGTH = 200  # a file name has at most 255 characters


def file_digest(content: bytes) -> str:
    """Return the digest with which the name of a file with this content ends."""
    return hashlib.sha256(content).hexdigest()[:DIGEST_LENGTH]


def secrets_name(service: str, digest: str) -> str:
    """Return the name of the JSON file `{"salt": TEXT, "values": {SECRET: VALUE}}`. `digest` is the spec's."""
    return f"{service}.secrets-{digest}"


def project_file_name(service: str, sha256: str) -> str:
    """Return the name of an entry of the spec's `files`."""
    return f"{service}.file-{sha256[:DIGEST_LENGTH]}"


def certificate_name(domain: str, digest: str) -> str:
    """Return the name of the PEM file with a route's certificate and key. `_` replaces the `*` of a wildcard."""
    return f"{domain.replace('*', '_')[:_MAX_DOMAIN_LENGTH]}.secret-{digest}"


def login_name(auth_key: str) -> str:
    """Return the name of the Docker config.json that has only the login under `auth_key`."""
    return auth_key.replace("/", "+") + LOGIN_SUFFIX


def is_service_file(path: str) -> bool:
    """Return whether the path has the form `DIRECTORY/APPLICATION/NAME`."""
    return bool(re.fullmatch(rf"({SERVICES_DIR}|{CERTIFICATES_DIR})(/[^./\0][^/\0]*){{2}}", path))


def stored_name(path: str) -> str:
    """Return `APPLICATION/NAME`, which identifies a file below `keys.SERVICE_FILES` and `keys.LOGINS`."""
    return "/".join(path.split("/")[-2:])


def file_permissions(path: str) -> tuple[int, str]:
    """Return a file's mode and group. root owns it, so Caddy can read a certificate but not change it."""
    return (0o440, "caddy") if path.startswith(f"{CERTIFICATES_DIR}/") else (0o600, "root")


def file_service_token(consul_token: str) -> str:
    """Return what a host sends to the file service. It is derived from its `delivery` token, and rotates with it."""
    return hmac.new(consul_token.encode(), b"file-service", "sha256").hexdigest()
