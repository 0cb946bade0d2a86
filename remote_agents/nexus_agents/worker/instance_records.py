"""Store a record per instance in a file, so that a restarted agent can continue with it."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Generic, TypeVar

from ..common.atomic_files import write_atomically
from ..common.notify import log
from ..protocol.codec import ProtocolError, decode, to_data

T = TypeVar("T")


class InstanceRecords(Generic[T]):
    """Records by instance name. A missing or corrupt file counts as empty, and errors are logged instead of raised.

    Args:
        file_type: The type of the file's content, such as `dict[str, DrainSettings]`.
        description: What the log calls the records.
    """

    def __init__(self, file: Path, file_type: type[dict[str, T]], description: str) -> None:
        self._file, self._description = file, description
        self._records: Mapping[str, T] = {}
        try:
            self._records = decode(file_type, file.read_bytes())
        except FileNotFoundError:
            pass
        except (OSError, ProtocolError) as error:
            log(f"ignoring the {description} in {file}: {error!r}")

    def get(self, name: str) -> T | None:
        """Return an instance's record, or None if it has none."""
        return self._records.get(name)

    def save(self, records: Mapping[str, T]) -> None:
        """Replace all records, and write them if they have changed. After a failure, the next change writes them again."""
        if records != self._records:
            self._records = records
            try:
                write_atomically(self._file, json.dumps(to_data(records)), 0o600)
            except OSError as error:
                log(f"cannot save the {self._description}: {error}")
