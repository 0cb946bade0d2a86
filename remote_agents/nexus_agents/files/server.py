"""Give a host the secrets, project files, registry logins and certificates that `list_needs` lists for it.

The files come from Consul, so a manager that missed a deploy can serve them too. This process has their encryption key,
but not the recovery key from which it is derived. systemd starts it for a connection, and it exits when it is idle.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from typing import Any

from ..common.consul import Consul
from ..common.manager_client import ManagerError, RequestRefused
from ..common.manager_server import ManagerServer
from ..protocol import keys
from ..protocol.delivery import CATALOG_INPUTS, Artifact, ArtifactKind, list_needs, parse_catalog
from ..protocol.service_files import FILE_SERVICE_PATH, file_digest
from ..protocol.stored_files import chunk_prefix, decrypt_file
from ..protocol.view import KvView

_LISTENER_DESCRIPTOR = 3  # SD_LISTEN_FDS_START
_CONSUL_TIMEOUT = 10.0  # seconds; includes a Raft election


def granted_file(values: KvView, host: str, path: str) -> Artifact:
    """Return the file at `path` if the host needs it, given the values of DESIRED_HOSTS and CATALOG_INPUTS.

    Raises:
        RequestRefused: It does not. The message does not reveal whether the file exists.
        ManagerError: The values are unreadable.
    """
    catalog, desired = parse_catalog(values), values.get(keys.DESIRED_HOSTS)
    if catalog is None or desired is None:
        raise ManagerError("the published services are unreadable; run inv deploy --hosts all")
    for need in list_needs(catalog, {name: entry for name, entry in desired.hosts.items() if name == host}):
        if need.artifact.kind is ArtifactKind.FILE and need.artifact.name == path:
            return need.artifact
    raise RequestRefused(f"nothing that {host} may run needs this file")


class FileServer(ManagerServer):
    """The file service on a socket that is already listening. `key` decrypts the stored files."""

    path_prefix = FILE_SERVICE_PATH
    timeout = 20.0  # seconds without a connection, after which the server is idle

    def __init__(self, listener: socket.socket, consul: Consul, tokens: Mapping[str, str], key: bytes) -> None:
        self._listener, self._key, self._is_idle = listener, key, False
        super().__init__(listener.getsockname(), consul, tokens)

    def server_bind(self) -> None:
        self.socket.close()
        self.socket = self._listener

    def server_activate(self) -> None:
        """Leave the listener's backlog as it is."""

    def handle_timeout(self) -> None:
        self._is_idle = not self._clients

    def serve_until_idle(self) -> None:
        while not self._is_idle:
            self.handle_request()

    def provide(self, host: str, name: str) -> bytes:
        """Return the content of the file with the path `name`."""
        file = granted_file(self.read(keys.DESIRED_HOSTS, *CATALOG_INPUTS), host, name)
        content = decrypt_file(name, self.read(chunk_prefix(name)), self._key)
        # All files have the same key, so a value that was copied from another file would decrypt too.
        if content is None or file_digest(content) != file.build:
            raise ManagerError(f"not stored in the cluster; deploy the application {file.app} again")
        return content


def main(settings: Mapping[str, Any], token: str) -> int:
    """Serve systemd's socket. `settings` has the hexadecimal `key`, and each host's `file_service_token` in `hosts`."""
    listener, consul = socket.socket(fileno=_LISTENER_DESCRIPTOR), Consul(token, timeout=_CONSUL_TIMEOUT)
    with FileServer(listener, consul, settings["hosts"], bytes.fromhex(settings["key"])) as server:
        server.serve_until_idle()
    return 0
