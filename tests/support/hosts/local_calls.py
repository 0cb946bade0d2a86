"""Run the host calls whose handlers are sent, on this machine and without SSH."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

from fabfile.session.ssh.execute import CommandResult


def local_remote() -> Any:
    """Return a stand-in for a `Remote` that runs a call with this interpreter."""

    def run(argv: list[str], stdin: Iterable[bytes], **_: object) -> CommandResult:
        argv = [sys.executable, *argv[1:]]
        ended = subprocess.run(argv, input=b"".join(stdin), capture_output=True, timeout=60, check=False)
        return CommandResult(ended.returncode, ended.stdout, ended.stderr.decode())

    return SimpleNamespace(cluster=SimpleNamespace(deploy_key=None), host=SimpleNamespace(name="w1"), run=run)
