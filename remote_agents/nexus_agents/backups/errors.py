"""The error of backups, restores and drills."""

from __future__ import annotations

from ..protocol.backups import Failure, FailureReason
from ..protocol.codec import short_text


class BackupError(Exception):
    """An expected failure. Its message is shown to the operator and stored in Consul, so it contains no secret."""

    def __init__(self, reason: FailureReason, detail: str) -> None:
        super().__init__(detail)
        self.reason = reason

    @property
    def failure(self) -> Failure:
        return Failure(reason=self.reason, detail=short_text(str(self)))
