"""Run `inv dashboard` against the lab."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from tests.e2e.support.lab import ROOT, Lab


@contextmanager
def dashboard(cluster: Lab) -> Iterator[str]:
    """Start the dashboard and yield its URL. Ctrl-C must stop it cleanly."""
    argv = cluster.argv("dashboard", "--no-open")
    with subprocess.Popen(
        argv,
        cwd=ROOT,
        env=cluster.env(),
        stdout=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    ) as process:
        try:
            assert process.stdout
            yield process.stdout.readline().strip()
            process.send_signal(signal.SIGINT)
            assert process.wait(30) == 0
        finally:
            process.kill()  # otherwise, `with` would wait forever after a failure
