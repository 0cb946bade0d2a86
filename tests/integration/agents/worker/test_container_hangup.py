"""A closed session ends its own command in a container. A mount namespace stands in for the container."""

from __future__ import annotations

import os
import signal
import subprocess

import pytest

from nexus_agents.worker.attached import hang_up_in_container


@pytest.mark.linux
@pytest.mark.parametrize(("suffix", "code"), [("", -signal.SIGHUP), ("0", 0)])
def test_only_the_marked_command_is_hung_up(suffix: str, code: int) -> None:
    marker, pipe = f"NEXUS_EXEC={os.getpid()}", subprocess.PIPE
    argv = ["env", "--default-signal=HUP", marker + suffix, "unshare", "--mount", "sh", "-c", "echo; read -r _; :"]
    with subprocess.Popen(argv, stdin=pipe, stdout=pipe, start_new_session=True) as process:
        if not (process.stdout and process.stdout.readline()):
            pytest.skip("needs root to create a mount namespace")
        hang_up_in_container(marker)
    assert process.returncode == code
