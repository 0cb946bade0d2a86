"""Write numbered rows to a replicated database during a drill, and check that every acknowledged one is still there."""

from __future__ import annotations

import secrets
import threading
from collections.abc import Callable, Iterator

from nexus_agents.protocol.codec import try_decode

from ...common.errors import NexusError, RefusedError
from ...common.polling import Attempts
from ...common.refusals import Refusal
from ...common.scripts import PYTHON_BOOTSTRAP, bundle_python_script
from ...health.postgres.members import run_in_member
from ...health.postgres.model import Member
from ...session.context import Session
from ..verdict.record import RowStats

WARMUP_ROWS = 40  # before the fault, so that a lagging standby has rows to miss
START_TIMEOUT = 60.0  # seconds
FINISH_TIMEOUT = 120.0  # seconds; dropping a database waits for a checkpoint


class RowWriter:
    """A context manager that runs write_rows.py in `client`, a member that the fault must not affect.

    Entering waits for the first rows, or raises RefusedError. Leaving counts the missing ones, and drops the database.

    Args:
        seconds: After this long, the program finishes even without the operator.
        on_rows: Called from another thread with each new value of `stats`.

    Attributes:
        error: Why the program failed, or empty. The database `scratch` may then still exist.
    """

    def __init__(
        self, session: Session, client: Member, seconds: float, on_rows: Callable[[RowStats], None] = lambda _: None
    ) -> None:
        self._session, self._client, self._seconds, self._on_rows = session, client, seconds, on_rows
        self._finishing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="rows", daemon=True)
        self.scratch = f"nexus_drill_{secrets.token_hex(4)}"
        self.stats, self.error = RowStats(), ""

    def __enter__(self) -> RowWriter:
        self._thread.start()
        for _ in Attempts(START_TIMEOUT, 0.1):
            if self.error:
                break
            if self.stats.acknowledged >= WARMUP_ROWS:
                return self
        self.__exit__()
        cause = self.error or f"only {self.stats.acknowledged} were committed in {START_TIMEOUT:.0f} s"
        raise RefusedError(Refusal.REQUESTS_FAILING, f"writing rows failed before the fault: {cause}", "inv status")

    def __exit__(self, *_: object) -> None:
        self._finishing.set()
        self._thread.join(FINISH_TIMEOUT)
        if self._thread.is_alive():
            self.error = f"the database did not respond within {FINISH_TIMEOUT:.0f} s"

    def _run(self) -> None:
        argv = ("python3", "-I", "-c", PYTHON_BOOTSTRAP, self.scratch, str(self._seconds))
        timeout = START_TIMEOUT + self._seconds + FINISH_TIMEOUT
        try:
            run_in_member(self._session, self._client, argv, stdin=self._stdin(), timeout=timeout, on_line=self._on_line)
        except NexusError as error:
            self.error = error.message

    def _stdin(self) -> Iterator[bytes]:
        yield bundle_python_script("write_rows")
        self._finishing.wait()

    def _on_line(self, line: str) -> None:
        self.stats = try_decode(RowStats, line) or self.stats
        self._on_rows(self.stats)
