"""The `dump` subcommand: run a service's backup command in its instance, and copy the output to stdout.

Usage, as root: `nexus-agents.pyz dump INSTANCE image|command PROGRAM [ARGUMENT...]`

It exits with 0 only if the dump is complete. Otherwise it prints the cause as one line on stderr.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import IO, Any, cast

from ..common.runtime import Thread
from ..protocol.backups import FailureReason
from ..protocol.naming import instance_id
from ..worker import systemd
from ..worker.files.secret_masking import make_masker
from ..worker.namespaces import instance_environment, make_enter_hook
from .errors import BackupError
from .postgres import with_current_script

_CHUNK_SIZE = 1 << 20


def main(argv: Sequence[str]) -> int:
    """Run the subcommand and return its exit code."""
    instance, kind, *command = argv
    mask = make_masker(instance)  # the error reaches Consul and alerts
    try:
        if not (pid := _running_pid(instance)):
            raise BackupError(FailureReason.DUMP_FAILED, f"{instance} is not running")
        # The command must never inherit this environment, which has the repository's secrets.
        if kind == "image":
            copy_output(["/usr/bin/docker", "exec", instance_id(instance), *with_current_script(command)], mask, env={})
        else:
            copy_output(command, mask, env=instance_environment(instance, pid), preexec_fn=make_enter_hook(pid))
        # A program that handles SIGTERM can exit with 0, and so can `docker exec` when it loses its connection.
        if _running_pid(instance) != pid:
            raise BackupError(FailureReason.DUMP_FAILED, f"{instance} stopped during the dump")
    except (BackupError, OSError, subprocess.SubprocessError, systemd.SystemdError) as error:
        print(" ".join(mask(str(error)).split()), file=sys.stderr)
        return 1
    return 0


def copy_output(argv: Sequence[str], mask: Callable[[str], str] = str, **options: Any) -> None:
    """Copy a command's output to stdout. Raises BackupError if it fails or prints nothing. `options` are for Popen."""
    pipe = subprocess.PIPE
    with subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, text=False, **options) as process:
        stdout, stderr = cast(IO[bytes], process.stdout), cast(IO[bytes], process.stderr)
        errors: deque[bytes] = deque(maxlen=2)
        reader = Thread(target=errors.extend, args=[iter(partial(stderr.readline, 1000), b"")], daemon=True)
        reader.start()
        first = b""
        try:
            while chunk := os.read(stdout.fileno(), _CHUNK_SIZE):
                first = first or chunk
                sys.stdout.buffer.write(chunk)
            sys.stdout.buffer.flush()
            code = process.wait()
        finally:
            process.kill()
            stdout.close()
        reader.join()
    if code or not first:
        problem = f"exited with code {code}" if code else "printed nothing"
        text = first if first.startswith(b"OCI runtime exec failed") else b"".join(errors)  # Docker prints that to stdout
        detail = mask(text.decode(errors="replace")).strip()  # without a prefix, because it may start within a secret
        raise BackupError(FailureReason.DUMP_FAILED, f"the backup command {problem}: {detail}".removesuffix(": "))


def _running_pid(instance: str) -> int:
    unit = systemd.list_units([instance])[0].get(instance)
    return unit.pid if unit and unit.is_running else 0
