"""Print messages, errors, JSON and tables, and prompt for confirmation."""

from __future__ import annotations

import json
import re
import sys
import textwrap
from collections.abc import Iterable, Sequence
from itertools import chain, zip_longest

from rich import box
from rich.cells import cell_len
from rich.table import Column, Table
from rich.text import Text

from ...common.errors import ApplyError, MultipleErrors, NexusError, RefusedError
from ...common.formatting import sanitize
from ...common.manual import cite_by_command
from ...common.refusals import Refusal
from .activity import print_line
from .audit_hooks import record_change_start
from .prompts import TYPE_NAME, WITH_DEFAULT, YES_NO
from .terminal import create_console

program_name = "inv"  # cli.program sets this to "nexus" in an installed copy
# A command or a group must follow, because a host, a service or the operator's own build tool can also be named `inv`.
_SUGGESTED_COMMAND = re.compile(
    r"(?<![\w./-])(\./)?inv (?=(--help|--list|add-worker|alerts|app|audit|bench|chaos|consul|dashboard|demo|deploy|destroy"
    r"|consul-ui|detect|docs|doctor|events|host|init|lab|logs|metrics|outdated|pause|plan|postgres|resume|secrets|service"
    r"|access|recover|requests|snapshot|status|takeover|test|trust|unlock|upgrade|verify|volume)(?![\w-]))"
)
environment = ""  # the running command's --env
# Without --env, these would act on the application itself, which is usually production.
_APPLICATION_COMMAND = re.compile(
    r"(?<![\w.-])inv (deploy|plan|secrets\.list|service\.(deploy|maintenance|rollback|scale))(?![\w-])(?!.* --(env|hosts) )"
)
_MAX_WORD_WIDTH = 50  # characters; longer words wrap inside their table cell


def print_message(text: str) -> None:
    """Print a message to stderr, with `inv` in suggested commands replaced by the running program's name."""
    print_line(substitute_program_name(text))


def substitute_program_name(text: str, name: str = "") -> str:
    """Replace `inv` and `./inv` in suggested commands with `name`, by default the running program's name.

    An installed program runs outside the checkout, so the path of a documentation page also becomes a command. The
    commands that change an application also get the running command's `--env`. Quoted log lines stay unchanged.
    """
    return "\n".join(line if line.startswith("  | ") else _substitute_in_line(line, name) for line in text.split("\n"))


def _substitute_in_line(text: str, name: str) -> str:
    if environment:
        text = _APPLICATION_COMMAND.sub(lambda command: f"{command[0]} --env {environment}", text)
    name = name or program_name
    return text if name == "inv" else cite_by_command(_SUGGESTED_COMMAND.sub(f"{name} ", text), name)


def print_errors(*errors: NexusError) -> None:
    """Print each error with its unit log, if any, and its hint. Consecutive errors with the same hint show it once."""
    for error, following in zip_longest(errors, errors[1:]):
        if isinstance(error, MultipleErrors):
            print_errors(*error.errors)
            continue
        is_declined = isinstance(error, RefusedError) and error.reason is Refusal.NOT_CONFIRMED
        for line in error.message.splitlines():
            print_message(line if is_declined else f"error: {line}")
        if isinstance(error, ApplyError) and error.log:
            for line in error.log.splitlines():
                print_message(f"  | {line}")
        if error.hint and (following is None or following.hint != error.hint):
            print_message(f"hint: {error.hint}")


def print_warnings(*groups: Iterable[str]) -> None:
    """Print each line of each group to stderr as a warning."""
    for warning in chain(*groups):
        print_message(f"warning: {warning}")


def print_colored(lines: Iterable[str], wrap: bool) -> None:
    """Print the lines of a plan, each colored according to its leading sign, such as `+` or `-`.

    Colors and `wrap` apply only on a terminal, so that the lines in a log stay searchable.
    """
    terminal = create_console()
    if not terminal.is_terminal:
        for line in lines:
            print(line, flush=True)  # progress follows on stderr, often into the same log
        return
    wrapper = textwrap.TextWrapper(terminal.width, subsequent_indent=" " * 6, break_long_words=False, break_on_hyphens=False)
    for line in lines:
        sign = line.strip()[:1]
        style = {"+": "green", "-": "red", "~": "yellow", "!": "bold yellow", ">": "cyan", "@": "dim"}.get(sign, "")
        text = wrapper.fill(line) if wrap else line
        terminal.print(Text(text, style=style if line.startswith("  ") else "bold"), soft_wrap=True)


def print_json(value: object, one_line: bool = False) -> None:
    """Print a value to stdout as JSON. Types that JSON lacks are converted with `str`."""
    print(json.dumps(value, indent=None if one_line else 2, default=str))


def print_error_json(error: NexusError, one_line: bool = False) -> None:
    """Print an error as JSON on stdout. Multiple errors are also listed under `errors`, each with its own hint."""

    def describe(item: NexusError) -> dict[str, object]:
        return {"error": substitute_program_name(item.message), "hint": substitute_program_name(item.hint)}

    value = describe(error)
    if isinstance(error, MultipleErrors) and len(error.errors) > 1:
        value["errors"] = list(map(describe, error.errors))
    print_json(value, one_line)


def confirm(question: str, yes: bool, recorded: bool = True) -> None:
    """Prompt for a yes or no answer, then start the audit record.

    Args:
        yes: The value of --yes, which skips the prompt. Required if stdin is not a terminal.
        recorded: Whether to audit the change. Pass False if only the local machine changes.

    Raises:
        RefusedError: The operator did not confirm.
    """
    _prompt_yes_no(question, yes)
    if recorded:
        record_change_start(question)


def _prompt_yes_no(question: str, yes: bool) -> None:
    if yes:
        return
    if not sys.stdin.isatty():
        raise RefusedError(
            Refusal.TERMINAL_REQUIRED, "cannot prompt for confirmation without a terminal", "add --yes to skip the prompt"
        )
    print(f"{question} {YES_NO}", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise RefusedError(Refusal.NOT_CONFIRMED, "not confirmed; nothing was changed")


def prompt_with_default(question: str, default: str) -> str:
    """Return one line of input, or the default if it is empty. Raises RefusedError without a terminal."""
    if not sys.stdin.isatty():
        raise RefusedError(Refusal.TERMINAL_REQUIRED, "cannot ask without a terminal", "add --yes to take the defaults")
    print(f"{question} {WITH_DEFAULT.format(default=default)}", end="", file=sys.stderr, flush=True)
    if not (line := sys.stdin.readline()):
        raise KeyboardInterrupt
    return line.strip() or default


def confirm_by_name(question: str, name: str, yes: bool) -> None:
    """Confirm an irreversible change by making the operator type `name`. Otherwise the same as `confirm`."""
    prompt_for_name(question, name, yes)
    record_change_start(question)


def prompt_for_name(question: str, name: str, yes: bool) -> None:
    """Raise RefusedError unless `yes` is set or the operator types `name`. Starts no audit record."""
    if yes:
        return
    if not sys.stdin.isatty():
        raise RefusedError(
            Refusal.TERMINAL_REQUIRED, "cannot prompt for confirmation without a terminal", "add --yes to skip the prompt"
        )
    print(f"{question} {TYPE_NAME.format(name=name)}", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip() != name:
        raise RefusedError(Refusal.NOT_CONFIRMED, "not confirmed; nothing was changed")


def print_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a plain table to stdout that is readable without color.

    Cells wrap between words, so that names can be copied whole. If the table still does not fit, the gap between columns
    shrinks, and as a last resort the table is wider than the terminal.
    """
    console = create_console()
    cells = [[substitute_program_name(sanitize(cell)) for cell in row] for row in (columns, *rows)]
    for gap in (2, 1):
        gaps = gap * (len(columns) - 1)
        widths = _column_widths(cells, console.width - gaps)
        if sum(widths) + gaps <= console.width:
            break
    headers = (Column(Text(name), width=width, overflow="fold") for name, width in zip(cells[0], widths, strict=True))
    table = Table(*headers, box=box.SIMPLE_HEAD, padding=(0, gap - 1, 0, 0), pad_edge=False, show_edge=False)
    for row in cells[1:]:
        table.add_row(*(Text(cell, style=_cell_style(cell)) for cell in row))
    console.width = max(console.width, sum(widths) + gaps)
    console.print(table)


def _column_widths(cells: Sequence[Sequence[str]], available: int) -> list[int]:
    """Fit the columns into `available` by shrinking the widest first, but not below a column's longest word."""
    columns = list(zip(*cells, strict=True))
    widths = [max((cell_len(line) for cell in column for line in cell.splitlines()), default=0) for column in columns]
    longest_words = [max((cell_len(word) for cell in column for word in cell.split()), default=0) for column in columns]
    widths = [min(width, max(available, 0) + _MAX_WORD_WIDTH) for width in widths]  # a host may report megabytes
    while sum(widths) > available and (
        shrinkable := [n for n, word in enumerate(longest_words) if widths[n] > min(word, _MAX_WORD_WIDTH)]
    ):
        widths[max(shrinkable, key=widths.__getitem__)] -= 1
    return widths


def _cell_style(cell: str) -> str:
    word = cell.split(" ")[0]
    if word in ("ok", "alive", "active", "yes", "running"):
        return "green"
    return "red" if word in ("no", "FAIL", "failed", "dead", "unreachable", "down", "inactive") else ""
