"""Authenticate with key files and the SSH agent, in the same order as OpenSSH.

Explicitly configured keys come first, then the agent's other keys, then the default key files. paramiko's own strategy
offers all of the agent's keys first, and keeps trying after sshd has disconnected.
"""

from __future__ import annotations

import binascii
import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

from paramiko import AuthenticationException, BadAuthenticationType, PKey, SSHException, Transport
from paramiko.agent import Agent, AgentKey, AgentSSH
from paramiko.ssh_exception import PasswordRequiredException

from ...common.text import decode_text

_MAX_KEYS = 20  # by default, sshd disconnects after 6 (MaxAuthTries)
_AGENT_TIMEOUT = 10.0  # seconds; a working agent responds immediately
_DEFAULT_KEY_NAMES = ("id_rsa", "id_ecdsa", "id_ed25519")


class TooManyKeysError(SSHException):
    """The server disconnected during authentication, or the client's key limit was reached.

    Attributes:
        offered: The number of keys offered.
        server_message: The server's reply to the last key, if any.
    """

    def __init__(self, offered: int, server_message: str = "") -> None:
        super().__init__(f"{offered} keys")
        self.offered, self.server_message = offered, server_message


class LoginTimeoutError(AuthenticationException):
    """The server neither accepted nor rejected a key within `args[0]` seconds."""

    def __init__(self, seconds: float) -> None:
        super().__init__(seconds)


class NoKeyAcceptedError(AuthenticationException):
    """No key was accepted.

    Attributes:
        offered: The number of keys that the server rejected.
        skipped: One message for each key file that could not be used.
    """

    def __init__(self, offered: int, skipped: Sequence[str]) -> None:
        super().__init__("no key was accepted")
        self.offered, self.skipped = offered, tuple(skipped)


class KeyAuthStrategy:
    """A paramiko auth strategy for one connection.

    Args:
        user: The login user.
        required: The key file from hosts.yml, which must exist.
        named: The key files from ssh_config, which may be missing.
        identities_only: Do not offer the agent's other keys.
        agent: The agent's socket path, "" for no agent, or None to use SSH_AUTH_SOCK.
    """

    def __init__(
        self, user: str, required: Path | None, named: Sequence[Path], identities_only: bool, agent: str | None
    ) -> None:
        self._user, self._required, self._identities_only = user, required, identities_only
        self._named = [*([required] if required else []), *named]
        self._agent = os.environ.get("SSH_AUTH_SOCK", "") if agent is None else agent
        self._skipped: list[str] = []

    def authenticate(self, transport: Transport) -> None:
        """Offer each candidate key until the server accepts one.

        Raises:
            AuthenticationException: No key was accepted.
            TooManyKeysError: The server disconnected, or the key limit was reached.
            FileNotFoundError: The required key file does not exist.
        """
        if self._required and not self._required.exists() and not _read_public_key(self._required):
            raise FileNotFoundError(2, "no such key file", str(self._required))
        self._skipped.clear()  # from an earlier login on this connection
        offered = 0
        agent = _open_agent(self._agent)
        try:
            for key in self._candidate_keys(agent.get_keys() if agent else ()):
                if offered == _MAX_KEYS:
                    raise TooManyKeysError(offered)
                offered += 1
                if self._try_key(transport, key):
                    return
                if not transport.is_active():
                    raise TooManyKeysError(offered, _auth_banner(transport))
        finally:
            if agent:
                agent.close()
        raise NoKeyAcceptedError(offered, self._skipped)

    def _try_key(self, transport: Transport, key: PKey) -> bool:
        try:
            further_methods = transport.auth_publickey(self._user, key)
        except BadAuthenticationType:
            raise
        except AuthenticationException as error:
            if "timeout" in str(error):
                raise LoginTimeoutError(transport.auth_timeout) from error
            return False
        except SSHException:  # no signature algorithm in common
            return False
        if further_methods:
            raise AuthenticationException(f"additional authentication is required: {', '.join(further_methods)}")
        return True

    def _candidate_keys(self, agent_keys: Sequence[AgentKey]) -> Iterator[PKey]:
        """Yield the keys to offer, without duplicates."""
        by_blob = {key.asbytes(): key for key in agent_keys}
        public_keys = {file: _read_public_key(file) for file in self._named}
        seen: set[bytes] = set()

        def if_unseen(key: PKey | None) -> Iterator[PKey]:
            if key is not None and key.asbytes() not in seen:
                seen.add(key.asbytes())
                yield key

        for file in self._named:
            key = by_blob.get(public_keys[file] or b"")
            yield from if_unseen(key if key is not None else self._load_key(file))
        if not self._identities_only:
            for key in agent_keys:
                yield from if_unseen(key)
        if not self._named:
            for file in (Path("~/.ssh").expanduser() / name for name in _DEFAULT_KEY_NAMES):
                blob = _read_public_key(file)
                if blob in by_blob:
                    yield from if_unseen(by_blob[blob])
                elif blob is None or blob not in seen:
                    yield from if_unseen(self._load_key(file))

    def _load_key(self, file: Path) -> PKey | None:
        """Load a private key. Returns None if it is unusable, and records the reason unless the file is just missing."""
        if not file.exists():
            return None
        try:
            stat = file.stat()
            return _read_key(str(file), stat.st_mtime_ns, stat.st_size)
        except PasswordRequiredException, TypeError:  # cryptography raises TypeError for an encrypted key
            self._skipped.append(f"{file} has a passphrase: ssh-add {file}")
        except OSError as error:
            self._skipped.append(f"{file} cannot be read: {(error.strerror or str(error)).lower()}")
        except Exception as error:  # paramiko and its dependencies raise many exception types
            self._skipped.append(f"{file} is not a supported private key ({type(error).__name__})")
        return None


def _auth_banner(transport: Transport) -> str:
    """Return the authentication banner, in which sshd relays PAM's reason for denying an account before it disconnects."""
    banner = getattr(transport.auth_handler, "banner", None) or ""
    return banner.decode("utf-8", "replace") if isinstance(banner, bytes) else str(banner)


@lru_cache(maxsize=32)
def _read_key(file: str, _mtime_ns: int, _size: int) -> PKey:
    """Read a key, cached across hosts until the file changes. Parsing a key takes a tenth of the time of a login."""
    return PKey.from_path(file)


def _read_public_key(file: Path) -> bytes | None:
    """Read the public key from `FILE.pub`, or from the file itself. Returns None if neither contains one."""
    for candidate in (file.with_name(f"{file.name}.pub"), file):
        with suppress(Exception):
            kind, encoded = decode_text(candidate.read_bytes(), str(candidate), foreign=True).split(None, 2)[:2]
            if kind.startswith(("ssh-", "ecdsa-", "sk-")):
                return binascii.a2b_base64(encoded)
    return None


def _open_agent(path: str) -> Agent | None:
    """Connect to the agent and load its keys. Returns None if it is unreachable."""
    if not path:
        return None
    sock = socket.socket(socket.AF_UNIX)
    try:
        sock.settimeout(_AGENT_TIMEOUT)
        sock.connect(os.path.expanduser(path))
        return _SocketAgent(sock)
    except OSError, SSHException:
        sock.close()
        return None


class _SocketAgent(Agent):
    """A paramiko agent client that uses the given socket instead of SSH_AUTH_SOCK."""

    def __init__(self, sock: Any) -> None:
        AgentSSH.__init__(self)
        self._connect(sock)  # type: ignore[attr-defined]  # missing from the type stubs
        sock.settimeout(None)  # signing may wait for the user to touch a hardware key
