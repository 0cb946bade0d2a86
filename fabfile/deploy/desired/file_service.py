"""The managers' file service, from which a host that missed a deploy gets its secrets and files."""

from __future__ import annotations

import json
from dataclasses import dataclass

from nexus_agents.protocol.delivery import FILE_PORT
from nexus_agents.protocol.service_files import file_service_token

from ...common.templates import render_template
from ...config.model.cluster import Cluster, Host
from ...config.model.secrets import Secrets
from ...session.artifacts.model import AgentProgram
from ...session.facts.manifest import Account, Manifest, Unit, compute_stamp, text_file
from ...session.facts.paths import FILES_SETTINGS_FILE, FILES_SOCKET, FILES_TOKEN_FILE, FILES_UNITS, SYSTEMD_DIRECTORY
from ...session.workspace.vault.credentials import service_files_key, token_names

FILES_ACCOUNT = Account("nexus-files", "/nonexistent")


@dataclass(frozen=True, slots=True)
class FileServiceView:
    """Template context of the units: the cluster's name, and where the socket listens."""

    name: str
    address: str
    port: int = FILE_PORT


def file_service_manifest(cluster: Cluster, host: Host, address: str, secrets: Secrets, program: AgentProgram) -> Manifest:
    """Return the manifest for a manager with this mesh address. It does not depend on services.yml."""
    clients = [other.name for other in cluster.hosts if f"delivery/{other.name}" in token_names(other, cluster)]
    settings = {
        "token": FILES_TOKEN_FILE,
        "key": service_files_key(secrets).hex(),
        "hosts": {name: file_service_token(secrets.tokens[f"delivery/{name}"].secret) for name in clients},
    }
    user, view = FILES_ACCOUNT.name, FileServiceView(cluster.name, address)
    files = (
        text_file(FILES_SETTINGS_FILE, json.dumps(settings, indent=1, sort_keys=True) + "\n", "0600", user, user),
        text_file(FILES_TOKEN_FILE, secrets.tokens[f"files/{host.name}"].secret + "\n", "0600", user, user),
        *(text_file(SYSTEMD_DIRECTORY + unit, render_template(f"systemd/{unit}.j2", view)) for unit in FILES_UNITS),
    )
    socket = Unit(FILES_SOCKET, compute_stamp((program.sha256, *(file.sha256 for file in files))))
    return Manifest((FILES_ACCOUNT,), (), files, (socket,))
