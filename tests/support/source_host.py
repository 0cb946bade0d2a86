"""A host for source uploads whose file system is a local directory."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from threading import Thread
from types import SimpleNamespace
from typing import Any, cast

from fabfile.deploy.delivery.model import SourceUpload
from fabfile.deploy.delivery.sources import upload_source
from fabfile.session.artifacts.source_store import SourceStore
from fabfile.session.ssh.execute import CommandResult
from fabfile.session.ssh.remote import Remote
from tests.support.samples.cluster import CLUSTER


class SourceHost:
    """Runs the real receiver below `root`.

    Attributes:
        breaks: For each of the next commands, the number of bytes after which its connection is lost.
        wrapper: A command that runs the receiver.
    """

    cluster = CLUSTER

    def __init__(self, root: Path) -> None:
        (root / "var/lib").mkdir(parents=True, exist_ok=True)
        self.root, self.host = root, SimpleNamespace(name="w1")
        self.breaks: list[int] = []
        self.wrapper: list[str] = []

    def upload(self, store: SourceStore, source: SourceUpload) -> int:
        """Upload a version, and return the number of bytes sent."""
        return upload_source(cast(Remote, self), store, source, lambda _: None)

    def run(
        self, argv: list[str], stdin: Iterable[bytes], on_line: Callable[[str], None] | None = None, **_: Any
    ) -> CommandResult:
        on_line = on_line or print
        argv = [*self.wrapper, sys.executable, *(f"{self.root}{a}" if a.startswith("/var/") else a for a in argv[1:])]
        remaining, output = self.breaks.pop(0) if self.breaks else sys.maxsize, []
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            assert process.stdin
            assert process.stderr

            def read_output() -> None:
                for line in process.stdout or ():
                    output.append(line)
                    on_line(line.decode().rstrip("\n"))
                on_line("")

            reader = Thread(target=read_output)
            reader.start()
            with suppress(BrokenPipeError), process.stdin:
                for chunk in stdin:
                    process.stdin.write(chunk[:remaining])
                    process.stdin.flush()
                    if (remaining := remaining - len(chunk)) <= 0:
                        break
            reader.join()
            errors = process.stderr.read().decode()
        return CommandResult(process.returncode, b"".join(output), errors, connection_lost=remaining <= 0)
