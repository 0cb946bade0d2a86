"""A `Remote` whose hosts are local directories."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NoReturn

from fabfile.common.errors import HostError
from fabfile.config.model.cluster import Cluster, Host
from fabfile.session.ssh.execute import CommandResult
from fabfile.session.ssh.remote import Remote
from tests.support.hosts.script_host import make_root
from tests.support.platforms import skip_unless_linux


def make_host_dir(directory: Path) -> Path:
    """Like `make_root`, plus /run and the mount table that the clean script reads."""
    skip_unless_linux()
    root = make_root(directory)
    (root / "run").mkdir()
    (root / "proc/self").mkdir(parents=True)
    (root / "proc/self/mountinfo").touch()
    return root


class DirectoryRemote(Remote):
    """A `Remote` that runs scripts against a directory.

    Args:
        roots: The directory of each host. A host without one is unreachable.
        commands: Receives all commands other than scripts. They are not run, because they would affect this machine.
        cut: Hosts that lose their connection before the clean script finishes.
    """

    def __init__(self, cluster: Cluster, host: Host, roots: dict[str, Path], commands: list[str], cut: set[str]) -> None:
        super().__init__(cluster, host)
        self.is_format_checked = True
        self.root, self.commands, self.disconnecting_hosts = roots.get(host.name), commands, cut

    def run(
        self,
        argv: Iterable[str],
        stdin: Iterable[bytes] = (),
        timeout: float = 60,  # noqa: ARG002  as in Remote
        on_line: Callable[[str], None] | None = None,
        repeat: bool = False,  # noqa: ARG002
        limit: Any = None,  # noqa: ARG002
        on_chunk: Any = None,  # noqa: ARG002
        check_format: bool = True,  # noqa: ARG002
    ) -> CommandResult:
        if self.root is None:
            raise HostError(self.host.name, "there is no route")
        argv = list(argv)
        if argv[:4] != ["sh", "-s", "--", ""]:
            self.commands.append(f"{self.host.name}: {' '.join(argv)}")
            return CommandResult(0, b"", "")
        command = ["sh", "-s", "--", str(self.root), *argv[4:]]
        result = subprocess.run(command, input=b"".join(stdin), capture_output=True, check=False)
        for line in result.stdout.decode("utf-8", "replace").splitlines():
            if on_line:
                on_line(line)
        if self.host.name in self.disconnecting_hosts and argv[4] == "clean":
            return CommandResult(-1, b"", "", connection_lost=True)
        return CommandResult(result.returncode, result.stdout, result.stderr.decode())

    def _open_relay(self) -> NoReturn:
        raise HostError(self.host.name, "Consul's API socket is unreachable")
