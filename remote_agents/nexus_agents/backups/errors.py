"""The error of backups, restores and drills."""

from __future__ import annotations

from ..protocol.backups import Failure, FailureReason
from ..protocol.codec import short_text


class BackupError(Exception):
    """An expected failure. Its message is shown to the operator and stored in Consul, so it contains no secret."""

    def __init__(self, reason: FailureReason, detail: str, *, restorable_at: float = 0) -> None:
        super().__init__(detail)
        self.reason, self._restorable_at = reason, restorable_at

    @property
    def failure(self) -> Failure:
        return Failure(reason=self.reason, detail=short_text(str(self)), restorable_at=self._restorable_at)
