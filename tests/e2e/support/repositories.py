"""An application's Git repository without a hosts.yml, used by an operator who has only an SSH key and the host keys."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from fabfile.lab import nodes
from fabfile.lab.keys import key_file, known_hosts_file
from fabfile.session.artifacts.binaries import cache_dir
from tests.e2e.support import forked_inv
from tests.e2e.support.lab import run_toolkit

ENTRY_POINTS = ["root@127.0.7.1", "root@127.0.7.2"]


@dataclass(frozen=True)
class Repository:
    """A checkout, and the home directory of its user."""

    directory: Path
    home: Path

    @classmethod
    def create(cls, directory: Path) -> Repository:
        """Create an empty repository in `directory`, with a new home directory next to it."""
        home = directory.with_name(f"{directory.name}-home")
        (home / ".ssh").mkdir(parents=True, mode=0o700)
        shutil.copy(key_file(nodes.STATE_DIRECTORY), home / ".ssh/id_ed25519")
        shutil.copy(known_hosts_file(nodes.STATE_DIRECTORY), home / ".ssh/known_hosts")
        # OpenSSH expands ~ from the password database, so it would use the real user's files.
        (home / ".ssh/config").write_text(
            f"IdentityFile {home}/.ssh/id_ed25519\nUserKnownHostsFile {home}/.ssh/known_hosts\n"
        )
        directory.mkdir()
        repository = cls(directory, home)
        repository.git("init", "-q", "-b", "main")
        return repository

    @property
    def env(self) -> dict[str, str]:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("NEXUS_", "XDG_", "SSH_"))}
        return {**inherited, "HOME": str(self.home), "NEXUS_CACHE": str(cache_dir(os.environ)), "COLUMNS": "200"}

    def git(self, *arguments: str) -> str:
        argv = ["git", "-c", "user.name=Ann", "-c", "user.email=ann@example.org", *arguments]
        return subprocess.run(argv, cwd=self.directory, check=True, capture_output=True, text=True).stdout.strip()

    def commit(self, files: Mapping[str, Any]) -> str:
        """Write and commit files, by path. A value that is not text becomes JSON. Returns the commit's short ID."""
        for name, content in files.items():
            (self.directory / name).parent.mkdir(exist_ok=True)
            (self.directory / name).write_text(content if isinstance(content, str) else json.dumps(content, indent=2))
        self.git("add", "--all")
        self.git("commit", "-q", "--allow-empty", "-m", "change")
        return self.git("rev-parse", "--short=12", "HEAD")

    def clone(self, directory: Path, *options: str) -> Repository:
        """Return another checkout of the same user. It has no state directory."""
        self.git("clone", "-q", *options, self.directory.as_uri(), str(directory))
        return replace(self, directory=directory)

    def inv(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return forked_inv.run(arguments, self.env, self.directory, 300)

    def inv_ok(self, *arguments: str) -> str:
        """Run `inv`, assert that it succeeds, and return stdout and stderr."""
        result = self.inv(*arguments)
        assert result.returncode == 0, f"inv {' '.join(arguments)}: {result.returncode}\n{result.stdout}\n{result.stderr}"
        return result.stdout + result.stderr

    def inv_from(self, checkout: Path, *arguments: str) -> str:
        """Run a command like `inv_ok`, with the toolkit in `checkout`."""
        return run_toolkit(checkout, arguments, self.env, self.directory)

    def delete_application(self, name: str) -> int:
        """Remove an application with its data, accepting every risk, and return the exit code."""
        result = self.inv(*(command := ("app.remove", name, "--volumes", "--yes")))
        if risks := re.search(r"--accept-risk\s+(\S+)", result.stderr):
            result = self.inv(*command, "--accept-risk", risks[1])
        return result.returncode

    def refusal(self, *arguments: str) -> str:
        """Run `inv`, assert that it fails, and return stderr."""
        result = self.inv(*arguments)
        assert result.returncode == 1, f"inv {' '.join(arguments)}: {result.returncode}\n{result.stdout}\n{result.stderr}"
        return result.stderr


@contextmanager
def application(directory: Path, document: Mapping[str, Any], **secrets: str) -> Iterator[Repository]:
    """Deploy a services.yml from a new repository for the duration of the block. `directory` names the application."""
    repository = Repository.create(directory)
    repository.commit({"services.yml": {"app": directory.name, "cluster": ENTRY_POINTS, **document}})
    try:
        for name, value in secrets.items():
            (file := repository.home / name).write_text(value)
            repository.inv_ok("secrets.set", name, "--file", str(file))
        repository.inv_ok("deploy", "--yes")
        yield repository
    finally:
        repository.delete_application(directory.name)
