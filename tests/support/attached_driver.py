"""Run both ends of `service.exec` without SSH.

The operator's end uses the stdin and stdout of this process. The host's end runs in a subprocess.

Usage: python -m tests.support.attached_driver PROGRAM [ARGUMENT...]
"""

from __future__ import annotations

import os
import subprocess
import sys
from threading import Thread

from fabfile.session.console.attach import AttachedTerminal

HOST_PROGRAM = """
import sys
sys.path.insert(0, "remote_agents")
from nexus_agents.worker.attached import AttachedProcess as Attached
rows, _, columns = sys.argv[1].partition("x")
sys.exit(Attached((int(rows), int(columns)) if columns else None).run(sys.argv[3:]))
"""


def main() -> int:
    terminal = AttachedTerminal()
    with terminal.raw_mode():
        argv = [sys.executable, "-c", HOST_PROGRAM, *terminal.arguments, *sys.argv[1:]]
        host = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0, start_new_session=True)
        assert host.stdin
        assert host.stdout

        def feed(descriptor: int = host.stdin.fileno()) -> None:
            for frame in terminal.input_frames():
                os.write(descriptor, frame)

        Thread(target=feed, daemon=True).start()
        try:
            while chunk := host.stdout.read(1 << 16):
                terminal.handle_output(chunk)
        except KeyboardInterrupt:
            return 255 if terminal.detached else 130
        return host.wait()


if __name__ == "__main__":
    sys.exit(main())
