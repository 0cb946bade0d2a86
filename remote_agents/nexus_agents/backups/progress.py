"""Report the progress of a run as `RunEvent` lines."""

from __future__ import annotations

import sys
from dataclasses import replace
from typing import TextIO

from ..common.runtime import Lock
from ..protocol.backup_runs import RunEvent
from ..protocol.backups import Failure
from ..protocol.codec import encode, to_data


class Progress:
    """The current step of a run. Thread-safe. Writes go to `stream`, or to stderr."""

    def __init__(self, stream: TextIO | None = None) -> None:
        self._stream, self._lock = stream or sys.stderr, Lock()
        self._event = RunEvent(step="")
        self._is_finished = False

    def step(self, text: str) -> None:
        """Report that a step begins."""
        self._event = RunEvent(step=text)
        self.send()

    def update(self, done: int, total: int = 0) -> None:
        """Set the bytes that the next heartbeat reports."""
        self._event = replace(self._event, done=done, total=total)

    def finish(self, result: object = None, error: Failure | None = None) -> None:
        """Send the last event."""
        with self._lock:
            self._is_finished = True
            self._write(RunEvent(step="finished", result=to_data(result), error=error))

    def send(self) -> bool:
        """Send the current event. Return False if the reader has disconnected."""
        with self._lock:
            return self._is_finished or self._write(self._event)

    def _write(self, event: RunEvent) -> bool:
        try:
            self._stream.write(f"{encode(event).decode()}\n")
            self._stream.flush()
        except OSError:
            return False
        return True
