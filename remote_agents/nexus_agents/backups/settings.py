"""A worker's backup settings, and the resource limits of its runs."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from typing import NoReturn

from ..common.notify import read_token
from ..protocol.backups import FailureReason, WorkerSettings
from ..protocol.codec import from_data
from ..protocol.naming import BACKUPS_SLICE
from .errors import BackupError

SETTINGS_FILE = "/etc/nexus/backup.json"
RUN_LIMITS = (f"Slice={BACKUPS_SLICE}", "MemoryMax=50%")  # for systemd


def load_settings() -> tuple[WorkerSettings, str]:
    """Return the settings and the Consul token. Raises BackupError if `backups` has not been deployed to this host."""
    try:
        with open(SETTINGS_FILE, encoding="utf-8") as file:
            data = json.load(file)
    except FileNotFoundError:
        raise BackupError(FailureReason.OTHER, "backups are not set up on this host; run nexus deploy") from None
    return from_data(WorkerSettings, data), read_token(data["token"])


def restart_with_limits(arguments: Sequence[str]) -> NoReturn:
    """Replace this process with the same run in a systemd scope, which retains its stdin, stdout and stderr."""
    verb, volume = arguments
    argv = ["systemd-run", "--quiet", "--collect", "--scope", f"--unit=nexus-backup-{verb}-{volume}-{os.getpid()}.scope"]
    argv += [f"--property={setting}" for setting in RUN_LIMITS]
    os.execvp(argv[0], [*argv, *sys.orig_argv, "--limited"])  # noqa: S606
