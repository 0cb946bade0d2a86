"""Pull an image that this host needs as a standby, with the worker's command, login and back-off."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from ...protocol.spec import ServiceSpec
from . import pulls

_INSTANCE = "_standby"  # names the unit and its files; no service can have this name


def main(arguments: Sequence[str]) -> int:
    """Make one attempt for `APP IMAGE`, and print its error. During the image's back-off, that is the previous error.

    The pull runs in a transient unit, because the delivery agent's sandbox hides root's Docker configuration and protects
    the worker's files. systemd-run waits for a oneshot unit, and fails with it.
    """
    app, image = arguments
    spec = ServiceSpec(name=_INSTANCE, revision="", app=app, image=image)
    settings = (
        "Wants=docker.service",
        "After=docker.service",
        f"TimeoutStartSec={pulls.PULL_TIMEOUT_MINUTES}min",
        f"RuntimeDirectory={pulls.UNIT_PREFIX}{_INSTANCE}",
        "RuntimeDirectoryMode=0700",
        "UMask=0077",
    )
    argv = ["systemd-run", "--quiet", "--collect", "--service-type=oneshot", f"--unit={pulls.pull_unit(_INSTANCE)}"]
    argv += [*(f"--property={setting}" for setting in settings), "--"]
    argv += [word.replace("$", "$$") for word in pulls.pull_argv(spec)]
    result = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    if result.returncode == 0:
        return 0
    output = b""
    with suppress(FileNotFoundError):
        output = Path(pulls.pull_output_path(_INSTANCE)).read_bytes()
    print((output or result.stderr).decode(errors="replace").strip(), file=sys.stderr)
    return 1
