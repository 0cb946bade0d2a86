"""Run a drill's operator commands as subprocesses."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from ...common.errors import NexusError, RefusedError
from ...common.formatting import sanitize
from ...common.refusals import Refusal
from ...deploy.data_risks import refuse_pending_risks
from ...health.ownership import owner_duties
from ...session.console.inputs import require_hosts_file
from ...session.consul_client.ownership import read_ownership
from ...session.context import Session
from ...session.ssh import sudo
from ...session.workspace.vault.storage import enable_cache
from .state import DrillRun
from .waits import elapsed_seconds

_PLAIN_OUTPUT_ENV = {"NO_COLOR": "1", "TERM": "dumb", "COLUMNS": "200"}
_MAY_FAIL_PREFIX = "-"  # marks a command that may exit with 1, similar to a systemd unit file


@dataclass(frozen=True, slots=True)
class OperatorCommands:
    """The runner for the `inv` commands of a fault.

    Attributes:
        program: The command line that starts `inv`.
        file: The path substituted for `{file}`. It does not exist yet.
        unlock: Releases the cluster lock, which the repair commands acquire themselves.
    """

    run: DrillRun
    session: Session
    program: Sequence[str]
    file: Path
    unlock: Callable[[], object]

    def run_before_fault(self) -> None:
        """Run the commands that precede the fault. Raises RefusedError if one fails."""
        if self.run.plan.fault.injected_by == "wipe":  # the repair applies hosts.yml, and must not be refused then
            require_hosts_file(str(self.run.cluster.source))
            refuse_pending_risks(self.session)
            enable_cache(self.run.cluster.state)  # the repair needs the secrets after the managers have lost them
        if any(command[0] == "takeover" for command in self.run.plan.fault.commands) and owner_duties(self.session.cluster):
            ownership = read_ownership(self.session.store)
            if not ownership.is_owner:
                raise RefusedError(Refusal.NOT_OWNER, f"the drill ends with a takeover, but {ownership.describe()}")
        for command in self.run.plan.fault.commands_before:
            if failure := self._run(command):
                raise RefusedError(Refusal.PREPARATION_FAILED, f"{failure}; nothing was injected")

    def run_after_fault(self) -> None:
        """Run the fault's commands in order. Stop at the first failure and record it as a problem of the run."""
        fault = self.run.plan.fault
        if fault.commands:
            self.run.repair_started_s = elapsed_seconds(self.run)
            self.unlock()
        for command in fault.commands:
            if failure := self._run(command):
                self.run.problems.append(failure)
                self.run.add_event(elapsed_seconds(self.run), "abort", failure)
                return
        if fault.commands:
            self.file.unlink(missing_ok=True)

    def clean_up(self) -> None:
        """Delete the file if no fault was injected, because it is then not needed for recovery."""
        if self.run.fault_at_s is None:
            self.file.unlink(missing_ok=True)

    def _run(self, command: Sequence[str]) -> str:
        """Run one command and return its error, or an empty string if it succeeded."""
        try:
            return self._run_and_check([self._interpolate(argument) for argument in command])
        except (NexusError, OSError) as error:  # must not propagate: the fault still has to be undone
            return f"inv {command[0].removeprefix(_MAY_FAIL_PREFIX)}: {error}"

    def _run_and_check(self, argv: list[str]) -> str:
        allowed = (0, 1) if argv[0].startswith(_MAY_FAIL_PREFIX) else (0,)
        argv[0] = argv[0].removeprefix(_MAY_FAIL_PREFIX)
        self.run.add_event(elapsed_seconds(self.run), "note", f"inv {' '.join(argv)}")
        code, lines = self._run_subprocess(argv)
        self.session.reload_tokens()
        if code in allowed:
            return ""
        return f"inv {' '.join(argv)} exited with code {code}: {' '.join(lines[-3:]) or 'no output'}"

    def _run_subprocess(self, argv: Sequence[str]) -> tuple[int, list[str]]:
        """Run the command and return its exit code and output lines.

        The command repairs the cluster, so it must finish. It runs in its own session, out of reach of Ctrl-C, and writes
        to a file, so that it continues if this process is killed.
        """
        log = self.file.with_suffix(".log")
        try:
            with sudo.share_password_with_child() as (password, inherited), log.open("w+b") as output:
                process = subprocess.run(
                    [*self.program, *argv, "--inventory", str(self.run.cluster.source)],
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                    env={**os.environ, **_PLAIN_OUTPUT_ENV, **password, "NEXUS_ENV": ""},  # the target is explicit
                    pass_fds=inherited,
                    check=False,
                )
                output.seek(0)
                lines = sanitize(output.read().decode("utf-8", "replace")).splitlines()
        finally:
            log.unlink(missing_ok=True)
        return process.returncode, [line.strip() for line in lines if line.strip()]

    def _interpolate(self, argument: str) -> str:
        return argument.replace("{hosts}", ",".join(self.run.plan.target.hosts)).replace("{file}", str(self.file))
