"""Run an operator's command on many hosts and stream its output.

The command runs under a wrapper that is sent over stdin, so a host needs only Python. The wrapper sends SIGHUP to the
command when its own stdin closes. That happens when the connection is lost or `terminate` is called, so Ctrl-C also stops
the command on the hosts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from threading import Event

from nexus_agents.protocol import calls
from nexus_agents.protocol.call_messages import HostCommand
from nexus_agents.protocol.frames import END, STDERR, STDIN, FrameDecoder, encode_frame

from ...common.errors import HostError
from ...common.polling import Attempts
from .execute import CommandResult
from .fleet import for_each_host
from .host_call import call_limits, encode_call
from .remote import Remote

_KEEPALIVE_INTERVAL = 1.0  # seconds between the empty frames that detect whether the wrapper is still running


class ParallelCommand:
    """A command that runs on many hosts at once.

    Args:
        on_output: Called from multiple threads as output arrives, with the host name, whether it is stderr, and the bytes.
    """

    def __init__(self, command: Sequence[str], user: str, on_output: Callable[[str, bool, bytes], None]) -> None:
        self._call, self._on_output = encode_call(calls.RUN_ON_HOST, HostCommand("-", "", user, command)), on_output
        self._running: dict[str, Event] = {}  # by host name; setting the event closes the wrapper's stdin
        self._ended = False

    def run(
        self, remotes: Iterable[Remote], limit: int, on_done: Callable[[Remote, int | HostError], None]
    ) -> tuple[dict[str, int], list[HostError]]:
        """Run the command on up to `limit` hosts at once, calling `on_done` as each finishes.

        Returns:
            The exit codes by host name, and the errors of the hosts where it did not start or the connection was lost.
        """
        return for_each_host(remotes, self._run_on_host, on_done, limit)

    def terminate(self, timeout: float) -> list[str]:
        """Stop the command on all hosts. Returns the hosts where it may still be running after `timeout` seconds."""
        self._ended = True
        for stop in [*self._running.values()]:
            stop.set()
        for _ in Attempts(timeout, 0.05):
            if not self._running:
                break
        return sorted(self._running)

    def _run_on_host(self, remote: Remote) -> int:
        name = remote.host.name
        stop = self._running[name] = Event()
        if self._ended:
            stop.set()
        try:
            result = self._run(remote, stop)
        finally:
            del self._running[name]
        if result.connection_lost:
            raise HostError(name, "the connection was lost, so the command was signaled to stop", "inv status")
        if result.stderr:
            self._on_output(name, True, result.stderr.encode())
        return result.code

    def _run(self, remote: Remote, stop: Event) -> CommandResult:
        frames = FrameDecoder()

        def on_chunk(chunk: bytes) -> None:
            for kind, content in frames.feed(chunk):
                if kind == END:
                    stop.set()
                else:
                    self._on_output(remote.host.name, kind == STDERR, content)

        # `stream_call` would send the wrapper, and so start the command, even after a Ctrl-C during the login.
        stdin = _input_frames(b"".join(self._call.stdin), stop)
        return remote.run(self._call.argv, stdin, limit=call_limits(calls.RUN_ON_HOST), on_chunk=on_chunk)


def _input_frames(wrapper: bytes, stop: Event) -> Iterator[bytes]:
    """Yield the wrapper and an EOF for the command's stdin, then keepalive frames until `stop` is set."""
    if not stop.is_set():
        yield wrapper + encode_frame(END)
    while not stop.wait(_KEEPALIVE_INTERVAL):
        yield encode_frame(STDIN)
