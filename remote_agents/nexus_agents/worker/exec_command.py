"""The `exec` and `run` subcommands: run an operator's command in an instance or in a one-off copy.

Usage, as root: `nexus-agents.pyz exec|run INSTANCE ROWSxCOLUMNS|- TERM PROGRAM [ARGUMENT...]`

`exec` enters an instance on this host. `run` starts a temporary copy of it and removes that afterwards. The name of a
service selects its instance with the lowest slot. If INSTANCE is `-`, the first frame on stdin has the spec to run.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

from ..common.atomic_files import write_atomically
from ..common.runtime import now
from ..protocol.assignments import Assignment
from ..protocol.codec import decode
from ..protocol.naming import SERVICES_SLICE, instance_id, unit_name
from ..protocol.spec import ServiceSpec
from . import network
from .attached import EXIT_CANNOT_RUN, AttachedProcess, hang_up_in_container, read_frame
from .barrier_client import find_unsafe_reason, has_barrier
from .images import pulls
from .namespaces import instance_environment, make_enter_hook
from .systemd import systemctl
from .units.one_off import clean_up_one_off, one_off_spec, parse_exec_start, prepare_one_off, render_one_off_unit
from .units.service import RUNTIME_DIR, UNIT_DIR, secret_owner_argv, stop_wrapper
from .volumes import host_paths
from .volumes.mounts import host_sources
from .volumes.setup_unit import render_volumes_unit

SETTINGS_FILE = "/etc/nexus/worker.json"


def exec_in_instance(argv: Sequence[str]) -> int:
    """Run the subcommand `exec`, and return the program's exit code."""
    return _run_command(CommandRunner.execute, argv)


def run_one_off(argv: Sequence[str]) -> int:
    """Run the subcommand `run`, and return the program's exit code."""
    return _run_command(CommandRunner.run, argv)


def _run_command(start: Callable[[CommandRunner, Sequence[str]], int], argv: Sequence[str]) -> int:
    service, size, term, *command = argv
    settings = json.loads(Path(SETTINGS_FILE).read_text(encoding="utf-8"))
    try:
        specs = decode(Assignment, Path(settings["state"], "assignments.json").read_bytes()).services
    except FileNotFoundError:
        specs = {}
    spec = min((s for s in specs.values() if service in (s.name, s.instance)), key=lambda s: s.slot, default=None)
    if service == "-":
        spec = decode(ServiceSpec, read_frame())
    if spec is None:
        return _fail(f"{service} has no instance on {settings['host']}")
    rows, _, columns = size.partition("x")
    runner = CommandRunner(spec, settings["host"], (int(rows), int(columns)) if columns else None, term)
    started_at, had_barrier = now(), has_barrier(spec.app)
    try:
        code = start(runner, command)
    except OSError as error:  # for example, its secrets are missing or its process has just exited
        return _fail(f"{spec.name}: {error.strerror or error}")
    if (had_barrier or has_barrier(spec.app)) and (reason := find_unsafe_reason(spec.app, started_at)):
        failure = _fail(f"{spec.name}: the command's writes may be lost, because {reason}")
        return code or failure
    return code


class CommandRunner:
    """A runner of operator commands for one service.

    Args:
        size: The rows and columns of the operator's terminal, or None if there is no terminal.
        term: The operator's `TERM`, or an empty string.
    """

    def __init__(self, spec: ServiceSpec, host: str, size: tuple[int, int] | None, term: str) -> None:
        self._spec, self._host, self._term, self._attached = spec, host, term, AttachedProcess(size)
        self._docker_flags = ["--interactive", *(["--tty", "--env", f"TERM={term}"] if size else [])]

    def execute(self, command: Sequence[str]) -> int:
        """Run `command` in the running instance and return its exit code."""
        name = self._spec.instance
        if self._spec.image is not None:
            marker = f"NEXUS_EXEC={name}.{os.getpid()}"
            flags = [*self._docker_flags, "--env", marker]
            code = self._attached.run(["/usr/bin/docker", "exec", *flags, instance_id(name), *command])
            if self._attached.is_disconnected:
                hang_up_in_container(marker)
            return code
        return self._enter(unit_name(name), name, command)

    def run(self, command: Sequence[str]) -> int:
        """Run `command` in a temporary instance and return its exit code."""
        name = f"{self._spec.name}.run-{os.getpid()}"
        unit = f"nexus-run-{name}.service"
        # The unit's main process exits when this process does, even if it is killed.
        placeholder = ["/usr/bin/tail", f"--pid={os.getpid()}", "-f", "/dev/null"]
        is_container = self._spec.image is not None
        one_off = one_off_spec(self._spec, name, command)
        if is_container:
            _check_volumes(self._spec)
        try:
            prepare_one_off(self._spec, name, self._host)
            program = command if is_container else placeholder
            unit_text = render_one_off_unit(self._spec, name, program, self._host, ["Type=exec"])
            if is_container:
                systemctl("start", "docker.service", SERVICES_SLICE)  # they may not have been started since boot
                _pull_image(one_off)
                for argv in _unit_commands(render_volumes_unit(self._spec) or "")[1:]:  # these need the image
                    _run_checked(argv)
                if owner_argv := secret_owner_argv(one_off):
                    subprocess.run(owner_argv, stdin=subprocess.DEVNULL, check=False)
                docker_run = network.docker_run(one_off)
                options = parse_exec_start(unit_text)[len(stop_wrapper(one_off)) + len(docker_run) :]
                return self._attached.run([*docker_run, *self._docker_flags, *options])
            write_atomically(f"{UNIT_DIR}/{unit}", unit_text, 0o644)
            systemctl("daemon-reload")
            systemctl("start", unit)
            return self._enter(unit, name, command)
        finally:
            if is_container:
                remove = ["/usr/bin/docker", "rm", "--force", instance_id(name)]
                subprocess.run(remove, capture_output=True, check=False)
                if release := network.release_argv(one_off):
                    subprocess.run(release, capture_output=True, check=False)
            else:
                systemctl("stop", unit)
            clean_up_one_off(name, f"{UNIT_DIR}/{unit}")
            systemctl("daemon-reload")
            systemctl("reset-failed", unit)

    def _enter(self, unit: str, name: str, command: Sequence[str]) -> int:
        pid = int(systemctl("show", "--property", "MainPID", "--value", unit).strip() or 0)
        if not pid:
            return _fail(f"{self._spec.name} is not running on {self._host}: journalctl --unit {unit}")
        env = instance_environment(name, pid) | ({"TERM": self._term} if self._term else {})
        return self._attached.run(command, env, make_enter_hook(pid))


def _check_volumes(spec: ServiceSpec) -> None:
    """Run the checks of the volumes unit, which a container that is started directly bypasses. Raises OSError."""
    host_paths.check_paths(host_sources(spec))
    if text := render_volumes_unit(spec):
        _run_checked(parse_exec_start(text))


def _pull_image(one_off: ServiceSpec) -> None:
    """Pull the image if it is missing, as on a worker that has never run this version. Raises OSError."""
    try:
        with tempfile.TemporaryDirectory(dir=RUNTIME_DIR) as directory:  # for the registry's login
            for argv in _unit_commands(pulls.render_pull_unit(one_off, backs_off=False)):
                _run_checked(argv, RUNTIME_DIRECTORY=directory)
    finally:
        for path in (pulls.pull_output_path(one_off.instance), pulls.pull_layers_path(one_off.instance)):
            Path(path).unlink(missing_ok=True)


def _unit_commands(text: str) -> list[list[str]]:
    return [parse_exec_start(line) for line in text.splitlines() if line.startswith("ExecStart=:")]


def _run_checked(argv: Sequence[str], **env: str) -> None:
    result = subprocess.run(argv, input="", capture_output=True, text=True, check=False, env=os.environ | env)
    if result.returncode:
        raise OSError((result.stdout or result.stderr).strip())


def _fail(message: str) -> int:
    print(message, file=sys.stderr)
    return EXIT_CANNOT_RUN
