"""Read and write the copies of the cluster's state on the managers. This needs only SSH, not Consul."""

from __future__ import annotations

import hashlib
import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from queue import Empty, SimpleQueue
from threading import Thread

from pyrage import encrypt, x25519

from ...common.errors import HostError
from ...common.scripts import RUN_SCRIPT_FROM_STDIN, load_shell_script
from ..ssh.errors import checked
from ..ssh.remote import Remote
from ..workspace.vault.credentials import snapshot_public_key
from .cache import parse_state, serialize_state
from .model import NO_VERSION, ClusterState

_HEADER = re.compile(rb"([0-9a-f]{16}) (.*)")
_EXIT_CHANGED = 4
_POLL_INTERVAL = 0.2  # seconds; a signal does not always interrupt a wait


@dataclass(frozen=True, slots=True)
class Copy:
    """A manager's answer.

    Attributes:
        version: The version in the file's first line, which a write must name. NO_VERSION if there is none.
        state: None if the file is missing or corrupt.
        host: The name that the manager had when the file was written.
    """

    remote: Remote
    version: str = NO_VERSION
    state: ClusterState | None = None
    host: str = ""


class CopyChangedError(Exception):
    """Another command has replaced the copy since it was read."""


def read_copy(remote: Remote, known: ClusterState | None = None) -> Copy:
    """Read one copy in one round trip. The content of `known` is not transferred again.

    Raises:
        HostError: The manager is unreachable.
        RefusedError: A newer version of Nexus Ops wrote the copy.
    """
    arguments = ("", "read", hashlib.sha256(serialize_state(known) if known else b"").hexdigest())
    output = remote.run_script(load_shell_script("state"), *arguments, repeat=True, check_format=False).stdout
    first_line, _, content = output.partition(b"\n")
    if not (header := _HEADER.fullmatch(first_line)):
        return Copy(remote)
    version = header[1].decode()
    state = known if content == b"known\n" else parse_state(content, remote.host.name)
    return Copy(remote, version, state if state and state.version == version else None, header[2].decode(errors="replace"))


class CopyReader:
    """Parallel reads of several copies. A read that the caller does not wait for ends in the background."""

    def __init__(self, remotes: Sequence[Remote], known: ClusterState | None) -> None:
        self.errors: list[HostError] = []
        self._pending = len(remotes)
        self._answers = SimpleQueue[Copy | Exception]()
        for remote in remotes:
            Thread(target=self._read, args=(remote, known), daemon=True).start()

    def _read(self, remote: Remote, known: ClusterState | None) -> None:
        try:
            self._answers.put(read_copy(remote, known))
        except Exception as error:
            self._answers.put(error)

    def answers(self, timeout: float = float("inf")) -> Iterator[Copy]:
        """Yield the remaining copies as they arrive, for up to `timeout` seconds. Host errors are added to `errors`."""
        deadline = time.monotonic() + timeout
        while self._pending and time.monotonic() < deadline:
            try:
                answer = self._answers.get(timeout=_POLL_INTERVAL)
            except Empty:
                continue
            self._pending -= 1
            if isinstance(answer, Copy):
                yield answer
            elif isinstance(answer, HostError):
                self.errors.append(answer)
            else:
                raise answer


def write_copy(old: Copy, state: ClusterState) -> None:
    """Replace a copy with compare-and-set.

    Raises:
        CopyChangedError: The manager no longer has the version in `old`.
        HostError: The manager is unreachable, or its disk is full.
    """
    remote, script = old.remote, load_shell_script("state").encode()
    content = f"{state.version} {remote.host.name}\n".encode() + serialize_state(state) + _seal(state)
    argv = ["sh", "-c", RUN_SCRIPT_FROM_STDIN, "nexus", str(len(script)), "", "write", old.version, str(len(content))]
    result = remote.run(argv, [script, content])
    if result.code == _EXIT_CHANGED:
        raise CopyChangedError
    checked(remote.host, result)


def _seal(state: ClusterState) -> bytes:
    """Return the line `UNIX_SECONDS-VERSION`, followed by the state, encrypted to the recovery key."""
    recipient = x25519.Recipient.from_str(snapshot_public_key(state.secrets))
    return f"{int(time.time())}-{state.version}\n".encode() + bytes(encrypt(serialize_state(state), [recipient]))


def delete_copy(remote: Remote) -> None:
    """Delete the host's copy, if it has one. Raises HostError on failure."""
    remote.run_script(load_shell_script("state"), "", "delete", repeat=True)
