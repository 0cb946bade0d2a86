"""Configure and run the Invoke program behind `inv` and `nexus`.

`inv` is the launcher in a checkout and `nexus` is the installed program. Both have the same commands and work from any
directory.

No code from the current directory is run. Invoke's configuration files (which may be Python) and environment variables
are ignored: no command needs them, and a broken ~/.invoke.yaml must not block a deploy. PYTHONPATH applies to `nexus`,
because Python reads it at startup; `inv` ignores it.
"""

from __future__ import annotations

import getpass
import os
import shutil
import sys
from contextlib import suppress
from io import TextIOWrapper

from invoke.collection import Collection
from invoke.config import Config
from invoke.exceptions import Exit, ParseError
from invoke.parser.argument import Argument
from invoke.parser.context import ParserContext
from invoke.parser.parser import Parser
from invoke.program import Program

from ..common.errors import InputError
from ..common.formatting import quote_value
from ..common.manual import find_page
from ..common.paths import home_directory
from ..common.version import VERSION
from ..session.console import output
from ..session.console.signals import raise_on_ctrl_c
from ..session.console.terminal import flush_output, install_output_sanitizer
from ..session.ssh import sudo
from .arguments import check_command_line, is_help_request, rewrite_arguments
from .help.describe import describe_commands
from .help.views import render_command, render_group, render_list, render_overview
from .namespace import GROUPS, namespace
from .usage_errors import UnknownWordError, print_usage_error

# The options of Invoke that are supported. `help.describe.GLOBAL_OPTIONS` describes those that are meant for users.
_CORE_OPTIONS = (
    "complete",
    "debug",
    "help",
    "list",
    "list-depth",
    "list-format",
    "print-completion-script",
    "version",
    "write-pyc",
)
_MAX_HELP_WIDTH = 100  # longer lines are hard to read


class _DefaultsOnlyConfig(Config):
    """An Invoke configuration that ignores all files and environment variables."""

    def load_system(self, merge: bool = True) -> None:
        """Skip /etc/invoke.{yaml,yml,json,py}."""

    def load_user(self, merge: bool = True) -> None:
        """Skip ~/.invoke.{yaml,yml,json,py}."""

    def load_project(self, merge: bool = True) -> None:
        """Skip invoke.{yaml,yml,json,py} next to tasks.py."""

    def load_runtime(self, merge: bool = True) -> None:
        """Skip $INVOKE_RUNTIME_CONFIG."""

    def load_shell_env(self) -> None:
        """Skip the INVOKE_* variables."""


class NexusProgram(Program):
    """Invoke's Program with one command per invocation, its own help, and suggestions for typos.

    It lacks the options that no command uses, such as `--dry`, `--echo` and `--config`.
    """

    def __init__(self, commands: Collection, binary: str = "inv") -> None:
        super().__init__(
            name="Nexus Ops",
            version=VERSION,
            binary=binary,
            binary_names=[binary],
            namespace=commands,
            config_class=_DefaultsOnlyConfig,
        )

    def core_args(self) -> list[Argument]:
        supported = [argument for argument in super().core_args() if argument.name in _CORE_OPTIONS]
        return [*supported, Argument(names=("ask-sudo-pass",), kind=bool, default=False)]

    def parse_core(self, argv: list[str] | None) -> None:
        """Keep Python's bytecode cache, which Invoke turns off. Commands may still be loaded after this point."""
        was_disabled = sys.dont_write_bytecode
        super().parse_core(argv)
        sys.dont_write_bytecode &= was_disabled

    def parse_tasks(self) -> None:
        """Parse the command and its arguments. Raises Exit after printing a usage error or a documentation page."""
        topic = self.args["help"].value
        if isinstance(topic, str) and (page := find_page(topic)):
            with suppress(BrokenPipeError):  # the pager has exited
                print(page.read_text(encoding="utf-8"), end="")
            raise Exit
        if command := self._find_command():
            self.core.unparsed = rewrite_arguments(self.core.unparsed, command)
            if is_help_request(self.core.unparsed, command):  # Invoke would read --help as a positional argument
                self.args["help"].set_value(command.name)
                self.core.unparsed = []
        try:
            super().parse_tasks()
            check_command_line(self.argv, self.core, self.tasks)
            self._reject_unknown_topic()
        except ParseError as error:
            print_usage_error(error, self.core.unparsed, namespace(), self.initial_context.flags)
            raise Exit(code=1) from None

    def _find_command(self) -> ParserContext | None:
        """Return the parser context of the first word after the global options, or None if it is not a command."""
        word = next(iter(self.core.unparsed), None)
        for name, aliases in self.collection.task_names.items():
            if word in (name, *aliases):
                return ParserContext(name, aliases, self.collection[name].get_arguments())
        return None

    def _make_parser(self) -> Parser:
        """Override Invoke's parser with one that knows only the first command, so that no later word starts another."""
        command = self._find_command()
        return Parser([command], self.initial_context) if command else super()._make_parser()

    def _reject_unknown_topic(self) -> None:
        """Reject an unknown name after --help or --list. Invoke would report it later, in its own words."""
        command, group = self.args["help"].value, self.args["list"].value
        if command and isinstance(command, str) and command not in self.parser.contexts:
            raise UnknownWordError(command)
        if group and isinstance(group, str) and group not in (groups := namespace().collections):
            raise ParseError(f"--list {quote_value(group)}: must be one of {', '.join(sorted(groups))}")

    def parse_cleanup(self) -> None:
        """Load the remaining commands if Invoke is about to list or complete them."""
        if self.args["list"].value or self.args["complete"].value:
            self.collection = self.scoped_collection = namespace()
        super().parse_cleanup()

    def print_help(self) -> None:
        print(render_overview(self.binary))

    def print_task_help(self, name: str) -> None:
        commands = {command.name: command for command in describe_commands(self.collection, self.binary)}
        print(render_command(commands[str(self.parser.contexts[name].name)], _help_width()))

    def list_flat(self) -> None:
        commands = describe_commands(self.collection, self.binary)
        if self.list_root:
            print(render_group(self.list_root, commands, self.binary, _help_width()))
        else:
            print(render_list(commands, self.binary, _help_width()))

    def execute(self) -> None:
        """Run the command, after prompting for the sudo password if requested."""
        with raise_on_ctrl_c():
            if self.args["ask-sudo-pass"].value:
                _prompt_sudo_password()
            super().execute()

    def update_config(self, merge: bool = True) -> None:
        """Do nothing: the options that would change the configuration were removed."""


def _check_home_directory() -> bool:
    """Return whether $HOME is usable, and print the error if not. Invoke accesses it before any command runs."""
    try:
        home_directory(os.environ)
    except InputError as error:
        output.print_errors(error)
        return False
    return True


def _prompt_sudo_password() -> None:
    """Prompt once for the sudo password of all hosts. Exit if there is no terminal or the password is empty."""
    if not sys.stdin.isatty():
        output.print_errors(
            InputError(
                ["cannot prompt for a password without a terminal"], f"use a file: {sudo.PASSWORD_FILE_VARIABLE}=FILE"
            )
        )
        sys.exit(1)
    try:
        password = getpass.getpass("sudo password for the hosts: ")
    except EOFError, KeyboardInterrupt:
        password = ""
    if not password:
        output.print_errors(InputError(["no password was entered"], "nothing was changed"))
        sys.exit(1)
    sudo.set_sudo_password(password)


def _help_width() -> int:
    return min(shutil.get_terminal_size().columns - 1, _MAX_HELP_WIDTH)


def _normalize_help_request(args: list[str]) -> list[str]:
    """Turn `help` into `--help`, and `service` or `service --help` into `--list service`."""
    if args[:1] == ["help"]:
        args = ["--help", *args[1:]]
    words = [word for word in args if word not in ("-h", "--help")]
    return ["--list", *words] if len(words) == 1 and words[0] in GROUPS else args


def _flush_at_exit() -> None:
    """Flush output before the program exits, turning a closed pipe or a write error into an exit code."""
    try:
        flush_output()
    except Exit as stop:
        raise SystemExit(stop.code) from None
    except OSError as error:
        raise SystemExit(f"error: system error: {error.strerror}") from None


def main(name: str = "nexus") -> None:
    """Run the program under the given name. Without arguments, show the overview."""
    output.program_name = name
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):
            # Do not fail on terminals without Unicode. Line buffering keeps a piped plan ahead of its prompt.
            stream.reconfigure(errors="backslashreplace", line_buffering=True)
    install_output_sanitizer()
    if not _check_home_directory():
        sys.exit(1)
    program = NexusProgram(namespace(" ".join(sys.argv[1:])), name)
    try:
        program.run([sys.argv[0], *_normalize_help_request(sys.argv[1:])])
    finally:
        _flush_at_exit()


if __name__ == "__main__":
    main()
