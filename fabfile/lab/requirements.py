"""Check that this machine can run the lab."""

from __future__ import annotations

import platform

from ..common.errors import RefusedError
from ..common.refusals import Refusal


def require_linux(alternative: str = "use your own servers: inv init USER@HOST") -> None:
    """Raise RefusedError on other systems. The nodes need the local kernel and the whole 127.0.0.0/8 range."""
    if (system := platform.system()) != "Linux":
        raise RefusedError(
            Refusal.OS_MISMATCH,
            f"the lab requires Linux, but this machine runs {'macOS' if system == 'Darwin' else system}",
            f"run this command in a Linux virtual machine, or {alternative}",
        )
