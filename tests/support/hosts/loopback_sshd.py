"""An SSH server on the loopback interface that runs commands locally."""

from __future__ import annotations

import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import paramiko

from fabfile.config.model.cluster import Cluster, Host, SshDefaults
from fabfile.session.ssh.remote import Remote


@dataclass
class Sshd:
    """Settings and records of the server. Settings other than `port` and `host_key` may be changed while it runs.

    Attributes:
        forwarding: AllowTcpForwarding.
        max_tries: MaxAuthTries.
        accepted: The authorized keys, or None to accept any key.
        before_command: Called with the number of each command before it runs.
        commands: The commands that were run.
        shell: The login shell. The command is appended to it.
        banner: The login banner.
        auth_delay: Seconds to wait before each authentication response.
        open_delay: Seconds to wait before opening a channel.
    """

    port: int
    host_key: paramiko.PKey
    forwarding: bool = True
    max_tries: int = 6
    accepted: Iterable[paramiko.PKey] | None = None
    before_command: Callable[[int], object] = lambda _: None
    commands: list[str] = field(default_factory=list)
    shell: Sequence[str] = ("sh", "-c")
    banner: str | None = None
    auth_delay: float = 0
    open_delay: float = 0
    before_session: Callable[[], object] = lambda: None  # called after `open_delay`, before the reply
    logins: int = 0
    offered: list[str] = field(default_factory=list)
    forwards: int = 0
    transports: list[paramiko.Transport] = field(default_factory=list)

    def drop(self) -> None:
        """Close all connections, like an sshd restart or a firewall reset."""
        for transport in self.transports:
            transport.close()
        self.transports.clear()

    @property
    def known_hosts_line(self) -> str:
        return f"[127.0.0.1]:{self.port} {self.host_key.get_name()} {self.host_key.get_base64()}\n"


class _Transport(paramiko.Transport):
    """Confirms a request before its command starts, like OpenSSH. A client treats an earlier close as a refusal."""

    def __init__(self, sock: socket.socket) -> None:
        super().__init__(sock)
        self.after_success: list[threading.Thread] = []

    def _send_user_message(self, data: paramiko.Message) -> None:
        super()._send_user_message(data)  # type: ignore[misc]  paramiko replies to requests through this method
        if data.asbytes()[:1] == paramiko.common.cMSG_CHANNEL_SUCCESS:
            while self.after_success:
                self.after_success.pop().start()


class _Session(paramiko.ServerInterface):
    def __init__(self, sshd: Sshd, transport: _Transport) -> None:
        self._sshd, self._transport, self._tries = sshd, transport, 0
        self._inner: dict[int, socket.socket] = {}

    def get_allowed_auths(self, _username: str) -> str:
        return "publickey"

    def get_banner(self) -> tuple[str | None, str | None]:
        return self._sshd.banner, "en"

    def check_auth_publickey(self, _username: str, key: paramiko.PKey) -> int:
        time.sleep(self._sshd.auth_delay)
        self._sshd.offered.append(key.get_base64())
        if self._sshd.accepted is None or key.get_base64() in {k.get_base64() for k in self._sshd.accepted}:
            self._sshd.logins += 1
            return paramiko.common.AUTH_SUCCESSFUL
        self._tries += 1
        if self._tries >= self._sshd.max_tries:
            self._transport.close()
        return paramiko.common.AUTH_FAILED

    def check_channel_request(self, kind: str, _chanid: int) -> int:
        time.sleep(self._sshd.open_delay)
        self._sshd.before_session()
        ok = paramiko.common.OPEN_SUCCEEDED
        return ok if kind == "session" else paramiko.common.OPEN_FAILED_ADMINISTRATIVELY_PROHIBITED

    def check_channel_direct_tcpip_request(self, chanid: int, _origin: Any, destination: Any) -> int:
        self._sshd.forwards += 1
        if not self._sshd.forwarding:
            return paramiko.common.OPEN_FAILED_ADMINISTRATIVELY_PROHIBITED
        try:
            self._inner[chanid] = socket.create_connection(destination)
        except OSError:
            return paramiko.common.OPEN_FAILED_CONNECT_FAILED
        return paramiko.common.OPEN_SUCCEEDED

    def check_channel_exec_request(self, channel: paramiko.Channel, command: bytes) -> bool:
        self._transport.after_success.append(
            threading.Thread(target=self._run, args=(channel, command.decode()), daemon=True)
        )
        return True

    def _run(self, channel: paramiko.Channel, command: str) -> None:
        with suppress(OSError, EOFError, paramiko.SSHException):
            self._sshd.commands.append(command)
            self._sshd.before_command(len(self._sshd.commands))
            process = subprocess.Popen([*self._sshd.shell, command], stdin=-1, stdout=-1, stderr=-1, bufsize=0)
            threading.Thread(target=_feed, args=(channel, process.stdin), daemon=True).start()
            copiers = [
                threading.Thread(target=_copy, args=pair, daemon=True)
                for pair in ((process.stdout, channel.sendall), (process.stderr, channel.sendall_stderr))
            ]
            for copier in copiers:
                copier.start()
            for copier in copiers:
                copier.join()
            if channel.closed:
                process.kill()
            code = process.wait()
            channel.send_exit_status(code if code >= 0 else 128 - code)
            channel.close()

    def serve_tunnels(self) -> None:
        channels: list[paramiko.Channel | None] = []
        while self._transport.is_active():
            channel = self._transport.accept(0.2)
            channels.append(channel)  # paramiko closes a channel when it is garbage collected
            inner = self._inner.pop(channel.get_id(), None) if channel is not None else None
            if channel is not None and inner is not None:
                threading.Thread(target=_feed, args=(channel, inner.makefile("wb", buffering=0)), daemon=True).start()
                threading.Thread(target=_relay, args=(inner, channel), daemon=True).start()


def _feed(channel: paramiko.Channel, sink: Any) -> None:
    with suppress(OSError, ValueError):
        while data := channel.recv(1 << 16):
            sink.write(data)
    with suppress(OSError):
        sink.close()


def _copy(source: Any, send: Callable[[bytes], None]) -> None:
    with suppress(OSError, EOFError, paramiko.SSHException):
        while data := source.read(1 << 16):
            send(data)
    source.close()  # the command gets SIGPIPE


def _relay(inner: socket.socket, channel: paramiko.Channel) -> None:
    with suppress(OSError, EOFError, paramiko.SSHException):
        while data := inner.recv(1 << 16):
            channel.sendall(data)
    with suppress(OSError, EOFError):  # the client may have disconnected
        channel.close()
    inner.close()


@contextmanager
def sshd() -> Iterator[Sshd]:
    """Run a server with a new host key."""
    listener = socket.create_server(("127.0.0.1", 0))
    server = Sshd(listener.getsockname()[1], paramiko.ECDSAKey.generate())

    def accept() -> None:
        while True:
            try:
                sock, _ = listener.accept()
            except OSError:
                return
            transport = _Transport(sock)
            transport.add_server_key(server.host_key)
            session = _Session(server, transport)
            server.transports.append(transport)
            with suppress(EOFError, paramiko.SSHException, OSError):
                transport.start_server(event=threading.Event(), server=session)
                threading.Thread(target=session.serve_tunnels, daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    try:
        yield server
    finally:
        with suppress(OSError):  # macOS refuses it, and wakes accept() on close
            listener.shutdown(socket.SHUT_RDWR)  # wakes accept()
        listener.close()
        server.drop()


def client_key(directory: Path) -> Path:
    """Return the path of a private key in `directory`, creating it if necessary."""
    file = directory / "id"
    if not file.exists():
        paramiko.ECDSAKey.generate().write_private_key_file(str(file))
    return file


def make_remote(server: Sshd, directory: Path) -> Remote:
    """Return a `Remote` for `server` as host m1, with a pinned host key and without ssh_config."""
    (directory / "known_hosts").write_text(server.known_hosts_line)
    ssh = SshDefaults(directory / "known_hosts", None, use_config=False)
    host = Host("m1", "127.0.0.1", ("manager",), port=server.port, user="root", key=client_key(directory))
    cluster = Cluster("c", (host,), directory / "hosts.yml", directory, "c", ssh=ssh)
    remote = Remote(cluster, host)
    remote.is_format_checked = True  # so that the server sees only the commands of the test
    return remote


def write_project(manager: Sshd, directory: Path) -> None:
    """Write a hosts.yml whose only host, m1, is `manager`, and a known_hosts with its key."""
    (directory / "known_hosts").write_text(manager.known_hosts_line)
    (directory / "hosts.yml").write_text(
        "cluster: c\n"
        f"defaults: {{user: root, key: {client_key(directory).name}, known_hosts: known_hosts, ssh_config: none}}\n"
        f"hosts:\n  m1: {{ssh: 127.0.0.1, port: {manager.port}, roles: [manager, worker]}}\n"
    )
