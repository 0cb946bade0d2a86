"""Test quoting a command as a single line that every login shell accepts."""

from __future__ import annotations

import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from fabfile.session.ssh.execute import quote_for_login_shell
from tests.support.hosts.loopback_sshd import make_remote, sshd

SPECIAL_ARGS = ["a\nb\n", "it's", 'q"q', "!x", "back\\slash \\n \\0101", "ü $HOME `id`", "%s %b", "", "-n"]
SHELLS = ("sh", "dash", "bash", "tcsh", "csh", "fish")


@pytest.mark.parametrize("shell", SHELLS)
def test_arguments_and_stdin_survive_the_login_shell(shell: str) -> None:
    if not shutil.which(shell):
        pytest.skip(f"{shell} is not installed")
    script = 'cat\nfor word in "$@"; do printf "%s|" "$word"; done'
    line = quote_for_login_shell("exec " + shlex.join(["sh", "-c", script, "nexus", *SPECIAL_ARGS]))
    assert not set("\n!") & set(line)
    result = subprocess.run([shell, "-c", line], input="in|", capture_output=True, text=True, check=True)
    assert result.stdout.split("|") == ["in", *SPECIAL_ARGS, ""]


def test_only_commands_with_special_characters_are_encoded(tmp_path: Path) -> None:
    """Plain commands stay readable in the host's logs."""
    with sshd() as server:
        remote = make_remote(server, tmp_path)
        assert remote.run(["echo", "a b"]).stdout == b"a b\n"
        assert remote.run(["sh", "-c", "cat\necho $1", "x", "!"], [b"in\n"]).stdout == b"in\n!\n"
        assert server.commands[0] == "echo nexus-begin; exec echo 'a b'"
        assert "\n" not in server.commands[1]
        remote.close()
