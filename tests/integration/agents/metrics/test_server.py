"""Test access control of the metrics server on its TLS port and its Unix socket."""

from __future__ import annotations

import http.client
import os
import socket
import socketserver
import ssl
import stat
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from threading import Thread

import pytest

from fabfile.config.model.secrets import SCRAPE_NAME
from fabfile.session.ssh.host_call import CallFailedError, call
from fabfile.session.workspace.vault import pki
from nexus_agents.metrics.server import MAX_CONNECTIONS, LocalServer, ScrapeServer
from nexus_agents.protocol import calls
from nexus_agents.protocol.call_messages import LocalSocket
from tests.support.hosts.local_calls import local_remote
from tests.support.local_servers import wait

AUTHORITY = pki.create_authority("test")
PAIR = pki.issue_certificate(AUTHORITY, (SCRAPE_NAME,))
TOKEN = "a token"


def start_server(directory: Path, networks: list[str]) -> ScrapeServer:
    (directory / "cert").write_text(PAIR.cert)
    (directory / "key").write_text(PAIR.key)
    settings = {
        "port": 0,
        "from": networks,
        "token_sha256": sha256(TOKEN.encode()).hexdigest(),
        "certificate": str(directory / "cert"),
        "key": str(directory / "key"),
    }
    server = ScrapeServer("127.0.0.1", settings, lambda: "# EOF\n")
    Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
    return server


@pytest.fixture
def server(tmp_path: Path) -> Iterator[ScrapeServer]:
    server = start_server(tmp_path, ["192.0.2.0/24", "127.0.0.1/32"])
    yield server
    server.shutdown()
    server.server_close()


@pytest.fixture
def port(server: ScrapeServer) -> int:
    return int(server.server_address[1])


def scrape(port: int, authorization: str = f"Bearer {TOKEN}", path: str = "/metrics") -> tuple[int, str]:
    """Scrape as Prometheus does, verifying the CA and the server name. Return the status and the body."""
    context = ssl.create_default_context(cadata=AUTHORITY.cert)
    with context.wrap_socket(socket.create_connection(("127.0.0.1", port), 60), server_hostname=SCRAPE_NAME) as channel:
        channel.sendall(f"GET {path} HTTP/1.1\r\nHost: x\r\nAuthorization: {authorization}\r\n\r\n".encode())
        response = http.client.HTTPResponse(channel)
        response.begin()
        return response.status, response.read().decode()


def test_scrape_requires_bearer_token(server: ScrapeServer, port: int) -> None:
    assert scrape(port) == (200, "# EOF\n")
    for authorization in ("", "Bearer", "Bearer another", f"Basic {TOKEN}", "Bearer \xe9"):
        assert scrape(port, authorization)[0] == 401
        wait(lambda: server._readers == 0)  # a thread frees its slot only after it has responded
    assert scrape(port, path="/")[0] == 404


def test_plain_http_and_excess_connections_are_rejected(server: ScrapeServer, port: int) -> None:
    """The server accepts requests again once the excess connections are closed."""
    plain = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    plain.request("GET", "/metrics")
    with pytest.raises((OSError, http.client.HTTPException)):
        plain.getresponse()
    wait(lambda: server._readers == 0)
    idle = [socket.create_connection(("127.0.0.1", port)) for _ in range(MAX_CONNECTIONS)]
    wait(lambda: server._readers == MAX_CONNECTIONS)
    with pytest.raises(OSError, match=r".*"):
        scrape(port)
    for connection in idle:
        connection.close()
    wait(lambda: server._readers == 0)
    assert scrape(port)[0] == 200


def test_failed_thread_start_frees_connection_slot(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: each failed thread start leaked a slot, until no scrape was possible without a restart."""

    def fail_to_start(_: object) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(socketserver.threading.Thread, "start", fail_to_start)  # type: ignore[attr-defined]
        for _ in range(MAX_CONNECTIONS):
            with pytest.raises(OSError, match=r".*"):
                scrape(port)
    assert scrape(port)[0] == 200


def test_server_rejects_addresses_outside_allowed_networks(tmp_path: Path) -> None:
    """`firewall: false` in hosts.yml must not expose the metrics."""
    server = start_server(tmp_path, ["192.0.2.0/24"])
    with pytest.raises(OSError, match=r".*"):
        scrape(server.server_address[1])  # type: ignore[arg-type]
    server.shutdown()
    server.server_close()


def test_scrape_certificate_cannot_authenticate_to_consul() -> None:
    """Consul servers require a client certificate, and the scrape certificate is valid for servers only."""
    from cryptography import x509
    from cryptography.x509.oid import ExtendedKeyUsageOID

    def key_usages(pem: str) -> set[object]:
        extensions = x509.load_pem_x509_certificate(pem.encode()).extensions
        return set(extensions.get_extension_for_class(x509.ExtendedKeyUsage).value)

    assert key_usages(PAIR.cert) == {ExtendedKeyUsageOID.SERVER_AUTH}
    assert key_usages(pki.issue_certificate(AUTHORITY, ("w1.node.dc1.consul",)).cert) == {
        ExtendedKeyUsageOID.SERVER_AUTH,
        ExtendedKeyUsageOID.CLIENT_AUTH,
    }


def test_fetch_metrics_script_reads_unix_socket(tmp_path: Path) -> None:
    """`inv metrics` runs this script on the host. Other users cannot open the socket."""
    path = tmp_path / "socket"
    server = LocalServer(str(path), lambda: "nexus 1\n" * 50_000 + "# EOF\n")
    Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
    assert stat.S_IMODE(os.stat(path).st_mode) == 0o660
    assert call(local_remote(), calls.FETCH_METRICS, LocalSocket(str(path))) == "nexus 1\n" * 50_000 + "# EOF\n"
    with pytest.raises(CallFailedError, match="No such file") as absent:
        call(local_remote(), calls.FETCH_METRICS, LocalSocket(str(tmp_path / "none")))
    assert (absent.value.ended.code, absent.value.ended.stdout) == (1, b"")
    server.shutdown()
    server.server_close()
