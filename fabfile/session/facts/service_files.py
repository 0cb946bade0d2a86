"""Describe service files, and find them in a host's facts."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from nexus_agents.protocol import service_files as names
from nexus_agents.protocol.service_files import CERTIFICATES_DIR, SERVICES_DIR

from .model import Facts


@dataclass(frozen=True, slots=True)
class ServiceFile:
    """A secrets file, project file, registry login or certificate. root owns it.

    Attributes:
        path: Its path on a host, `DIRECTORY/APPLICATION/NAME`.
        digest: The `file_digest` of its content.
        label: What it is, for display: `secrets of web`.
        content: Set only for a login, which comes from hosts.yml.
    """

    path: str
    digest: str
    label: str
    content: bytes | None = field(default=None, repr=False)

    @property
    def mode(self) -> str:
        return f"{names.file_permissions(self.path)[0]:04o}"

    @property
    def group(self) -> str:
        return names.file_permissions(self.path)[1]


def app_of_path(path: str) -> str:
    """Return the application that a service file belongs to."""
    return path.split("/")[-2]


def service_file_paths(facts: Facts) -> Iterator[str]:
    """Yield the paths of all service files on the host."""
    return (path for path in facts.files if path.startswith((f"{SERVICES_DIR}/", f"{CERTIFICATES_DIR}/")))


def is_installed(file: ServiceFile, facts: Facts) -> bool:
    """Return whether the host has the file with the right content and permissions."""
    actual = facts.files.get(file.path)
    found = actual and (actual.sha256[: names.DIGEST_LENGTH], actual.mode, actual.owner, actual.group)
    return found == (file.digest, file.mode, "root", file.group)
