"""Define the `command` decorator, which turns errors into messages and exit codes.

The decorator also adds help for shared options and validates option values. Data goes to stdout and messages to stderr.
Exit codes: 0 for success, 1 for an error or a detected problem, 2 for pending changes (`plan`).
"""

from __future__ import annotations

import functools
import gc
import inspect
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from invoke.exceptions import Exit
from invoke.tasks import task

from ...common.errors import NexusError
from ...common.paths import display_path
from . import output
from .audit_hooks import audited_command, has_started_change, record_failure
from .options import Command, check_environment, convert_options
from .output import print_error_json, print_errors, print_message
from .signals import TerminationInterrupt, raise_on_termination
from .terminal import flush_output, sanitized_output
from .verbosity import verbose_output

SHARED_OPTION_HELP: Mapping[str, str] = {
    "hosts": "hosts to target, comma-separated: all, roles, names, globs, or !name to exclude (default: all)",
    "inventory_": "inventory file (default: $NEXUS_HOSTS, or hosts.yml in this or a parent directory)",
    "env": "environment of the application, such as staging (default: the application itself)",
    "pull": "install patches: follow moved tags, rebuild on current base images, and update databases",
    "json": "print the result as JSON",
    "yes": "do not prompt for confirmation",
    "accept_risk": "IDs of the data risks to accept, comma-separated; --yes accepts none",
    "verbose": "show every file and step, and the output of builds (or set NEXUS_VERBOSE=1)",
    "debug": "show the traceback of an error",
}

_INTERRUPT_HINT = "the change may be incomplete; check inv status"


def command(
    json_lines: bool = False, interrupt_hint: str = _INTERRUPT_HINT, **task_options: Any
) -> Callable[[Callable[..., Any]], Any]:
    """Declare an Invoke task that reports errors as a message, a hint and exit code 1.

    Args:
        json_lines: The command's --json output has one object per line.
        interrupt_hint: What to print if a signal ends the command after it has started a change.
        **task_options: Passed to Invoke's `@task`. `help` extends SHARED_OPTION_HELP.
    """
    extra_help = task_options.pop("help", {})

    def decorate(function: Callable[..., Any]) -> Any:
        @functools.wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            gc.freeze()  # imported modules never become garbage: collections skip them
            output.environment = kwargs.get("env") or ""
            try:
                with sanitized_output(), audited_command():
                    return _run_task(lambda: validate_and_run(*args, **kwargs), kwargs, json_lines, interrupt_hint)
            finally:
                output.environment = ""

        def validate_and_run(*args: Any, **kwargs: Any) -> Any:
            with raise_on_termination(), verbose_output(bool(kwargs.get("verbose"))):
                options = convert_options(kwargs, parameters, option_help)
                if "env" in parameters:
                    check_environment(options.get("env") or "", "pass --env with the same name")
                return function(*args, **options)

        parameters = inspect.signature(function).parameters
        option_help = {k: v for k, v in {**SHARED_OPTION_HELP, **extra_help}.items() if k in parameters}
        return task(klass=Command, help=option_help, **task_options)(wrapper)

    return decorate


def _run_task(task_body: Callable[[], Any], options: Mapping[str, Any], json_lines: bool, interrupt_hint: str) -> Any:
    """Run a task, converting errors and interrupts to messages and exit codes."""
    try:
        try:
            result = task_body()
        except Exit:
            flush_output()
            raise
        flush_output()
        return result
    except (NexusError, OSError, UnicodeError, RuntimeError) as error:
        if isinstance(error, BrokenPipeError):
            flush_output()
        reported = error if isinstance(error, NexusError) else _system_error(error)
        print_errors(reported)
        record_failure(reported.first_line)
        with suppress(OSError):  # stdout may be on the disk that is full
            if options.get("json"):
                print_error_json(reported, json_lines)
        with suppress(OSError):
            flush_output()
        if options.get("debug"):
            raise
        raise Exit(code=1) from None
    except KeyboardInterrupt as interrupt:
        reason, code = (
            (str(interrupt), interrupt.code) if isinstance(interrupt, TerminationInterrupt) else ("interrupted", 130)
        )
        hint = interrupt_hint if has_started_change() else ""
        print_message(f"{reason}: {hint}" if hint else reason)
        if options.get("json"):
            print_error_json(NexusError(reason, hint), json_lines)
        raise Exit(code=code) from None


def _system_error(error: OSError | UnicodeError | RuntimeError) -> NexusError:
    """Convert an unhandled I/O, permission or encoding error to a NexusError. Re-raise errors that indicate a bug."""
    debug_hint = "--debug shows where it happened"
    if isinstance(error, RuntimeError):
        if "home directory" not in str(error):
            raise error
        return NexusError("cannot expand ~ in a path: home directory not found", f"use an absolute path; {debug_hint}")
    if isinstance(error, UnicodeError):
        return NexusError(f"text is not valid UTF-8: {error}", debug_hint)
    problem = (error.strerror or str(error) or type(error).__name__).lower()
    if error.filename is None:
        return NexusError(f"system error: {problem}", debug_hint)
    path = error.filename if isinstance(error.filename, str) else os.fsdecode(error.filename)
    hint = f"check that it exists and that you can read or write it; {debug_hint}"
    return NexusError(f"{display_path(path)}: {problem}", hint)


def self_argv() -> list[str]:
    """Return the argv prefix that starts this program again as a subprocess."""
    return [sys.executable, "-I", str(Path(sys.argv[0]).absolute())]
