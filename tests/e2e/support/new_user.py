"""A user who follows a documentation page in a terminal, starting with only an SSH key and the `nexus` command."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from rich.text import Text

from fabfile.lab import compose, engine, nodes
from fabfile.lab.keys import key_file
from fabfile.session.artifacts.binaries import cache_dir
from tests.e2e.support import base_images, database_image
from tests.e2e.support.lab import ROOT, Lab
from tests.support.terminal_recording import run_in_terminal
from tests.support.walkthrough import Command, output_matches

DOMAIN, SHOWN_DOMAIN = "app.lab.test", "app.example.org"
BALANCER, BALANCER_ADDRESS = "lb1", "127.0.7.6"

_SHELL = shutil.which("zsh") or "sh"  # zsh is the default on macOS
_ROOT_CERTIFICATE = "/var/lib/caddy/caddy/pki/authorities/local/root.crt"


@dataclass
class NewUser:
    """The user's terminal. `directory` follows `cd`, and `variables` are set in the shell but not exported."""

    lab: Lab
    docker: engine.Engine
    home: Path
    directory: Path
    env: dict[str, str]
    variables: dict[str, str]
    balancers: Sequence[str]

    def attempt(self, script: str) -> tuple[int, str]:
        """Run a script, accepting its prompts. Return the exit code and the text left on the screen."""
        if "curl" in script and not (self.home / "ca.crt").exists():
            # Caddy obtains the certificate in the background, and a deploy does not wait for it.
            for node in self.balancers:
                self.lab.eventually(node, f"curl -sk --resolve {DOMAIN}:443:127.0.0.1 https://{DOMAIN}/health")
            roots = (self.lab.run(node, f"cat {_ROOT_CERTIFICATE}") for node in self.balancers)
            (self.home / "ca.crt").write_text("\n".join(roots))
        # A failed script must not leave its background job running.
        prologue = """trap 'pwd >"$HOME/cwd"; [ "${!:-0}" = 0 ] || kill $! 2>/dev/null || :' EXIT\n"""
        prologue += "".join(f"{name}={value}\n" for name, value in self.variables.items())
        code, screen = run_in_terminal([_SHELL, "-ec", prologue + script], self.env, self.directory, 600, confirm=True)
        self.directory = Path((self.home / "cwd").read_text().strip())
        output = Text.from_ansi(screen).plain.replace(DOMAIN, SHOWN_DOMAIN)
        print(f"$ {script.strip()}\n{output}", flush=True)
        return code, output

    def run(self, script: str) -> str:
        """Run a script, assert that it succeeds, and return its output."""
        code, output = self.attempt(script)
        assert code == 0, f"{script} exited with {code}:\n{output}"
        return output

    def follow(self, command: Command) -> None:
        """Run a page's command, and assert that the page shows its output."""
        output = self.run(command.script)
        assert output_matches(command.output, output), f"shown:\n{command.output}\nreal:\n{output}"

    def provide_image(self, name: str) -> None:
        """Make one of the base images available on the first host."""
        base_images.provide(self.docker, name, BALANCER)


@contextmanager
def new_user(lab: Lab, home: Path, balancers: Sequence[str] = (BALANCER,), **variables: str) -> Iterator[NewUser]:
    """Set up a home directory. Its .curlrc replaces the DNS record, and trusts Caddy's CA instead of a public one."""
    if not database_image.can_build():
        pytest.skip("building the base images requires root on Debian or Ubuntu")
    docker = engine.find_engine(nodes.STATE_DIRECTORY)
    assert docker is not None
    env = set_up_home(home, key_file(nodes.STATE_DIRECTORY))
    addresses = ",".join(node.ssh for name in balancers for node in compose.NODES if node.name == name)
    (home / ".curlrc").write_text(f'resolve = {DOMAIN}:443:{addresses}\ncacert = "{home}/ca.crt"\nnoproxy = *\n')
    with base_images.local_python(docker):
        yield NewUser(lab, docker, home, home, env, {"DOMAIN": DOMAIN, **variables}, balancers)


def set_up_home(home: Path, key: Path) -> dict[str, str]:
    """Give a home directory this SSH key and the command `nexus`, and return its user's environment."""
    (home / ".ssh").mkdir(mode=0o700)
    shutil.copy(key, home / ".ssh/id_ed25519")
    # OpenSSH expands ~ from the password database, so it would use the real user's files.
    (home / ".ssh/config").write_text(f"IdentityFile {home}/.ssh/id_ed25519\nUserKnownHostsFile {home}/.ssh/known_hosts\n")
    start = f"import sys; sys.path.insert(0, {str(ROOT)!r}); from fabfile.cli.start import main; main()"
    program = home / "bin/nexus"
    program.parent.mkdir()
    program.write_text(f'#!/bin/sh\nexec {shlex.join([sys.executable, "-I", "-c", start])} "$@"\n')
    program.chmod(0o755)
    env = {name: value for name, value in os.environ.items() if not name.startswith(("NEXUS_", "XDG_", "SSH_"))}
    return env | {
        "HOME": str(home),
        "PATH": f"{program.parent}:{env['PATH']}",
        "NEXUS_CACHE": str(cache_dir(os.environ)),
    }
