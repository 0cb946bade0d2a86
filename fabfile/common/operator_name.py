"""Identify the operator in locks, drains, plan files and other records."""

from __future__ import annotations

import getpass
import socket


def operator_name() -> str:
    """Return `user@machine` for this process."""
    return f"{getpass.getuser()}@{socket.gethostname()}"
