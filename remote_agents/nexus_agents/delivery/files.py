"""Fetch secrets, project files, registry logins and certificates. They come only from a manager, never from a peer."""

from __future__ import annotations

import stat
from collections.abc import Sequence
from pathlib import Path

from ..common.manager_client import ManagerError, request_from_managers
from ..common.service_files import install_file
from ..protocol.codec import ProtocolError
from ..protocol.delivery import FILE_PORT
from ..protocol.service_files import (
    FILE_SERVICE_PATH,
    file_digest,
    file_permissions,
    file_service_token,
    is_service_file,
)


def has_file(path: str, digest: str) -> bool:
    """Return whether this host has the file with the right content and permissions."""
    file = Path(path)
    try:
        permissions = (stat.S_IMODE(file.stat().st_mode), file.group())
        is_protected = file.owner() == "root" and permissions == file_permissions(path)
        return is_protected and file_digest(file.read_bytes()) == digest
    except (OSError, KeyError):  # KeyError: its user or group does not exist
        return False


def fetch_file(path: str, digest: str, managers: Sequence[str], consul_token: str) -> None:
    """Download the file and install it atomically. Raises ManagerError, or OSError if it cannot be written."""
    if not is_service_file(path):
        raise ManagerError(f"{path} is not the path of a service's file")
    install_file(Path(path), *file_permissions(path), download_file(path, digest, managers, consul_token))


def download_file(path: str, digest: str, managers: Sequence[str], consul_token: str, port: int = FILE_PORT) -> bytes:
    """Return the content from the first of the `managers` (mesh addresses) that has it intact. Raises ManagerError."""

    def verified(content: bytes) -> bytes:
        if file_digest(content) != digest:
            raise ProtocolError("the content does not match its digest")
        return content

    token = file_service_token(consul_token)
    return request_from_managers(managers, port, FILE_SERVICE_PATH + path, token=token, parse=verified, subject=path)
