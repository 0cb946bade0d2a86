"""The `host.keys` and `service.keys` commands."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from invoke.context import Context
from rich.padding import Padding
from rich.text import Text

from ..config.reference import (
    ReferenceRow,
    hosts_json_schema,
    inventory_rows,
    plain_text,
    service_rows,
    services_json_schema,
)
from ..session.console.command import command
from ..session.console.output import print_json, substitute_program_name
from ..session.console.terminal import create_console

_HELP = {"schema": "print the JSON Schema, for editors with a YAML language server"}


@command(name="keys", help=_HELP)
def service_keys(c: Context, json: bool = False, schema: bool = False, debug: bool = False) -> None:
    """List every key of services.yml with its description, default and range."""
    _show_keys(service_rows(), services_json_schema(), json, schema)


@command(name="keys", help=_HELP)
def host_keys(c: Context, json: bool = False, schema: bool = False, debug: bool = False) -> None:
    """List every key of hosts.yml with its description, default and range."""
    _show_keys(inventory_rows(), hosts_json_schema(), json, schema)


def _show_keys(rows: Sequence[ReferenceRow], document: dict[str, Any], json: bool, schema: bool) -> None:
    if schema:
        print_json(document)
    elif json:
        print_json([asdict(row) for row in rows])
    else:
        _print_key_blocks(rows)


def _print_key_blocks(rows: Sequence[ReferenceRow]) -> None:
    """Print one block per key, because a table with this much text does not fit in 80 columns."""
    terminal = create_console()
    for row in rows:
        terminal.print(Text(row.key.strip("`*"), style="bold"))
        for name, markdown in (("", row.doc), ("default", row.default), ("range", row.range)):
            if text := substitute_program_name(plain_text(markdown)):
                terminal.print(Padding(Text(f"{name}: {text}" if name else text), (0, 0, 0, 4)))
        if row.replaces == "yes":
            terminal.print(Padding(Text("changing it replaces the running instances one at a time"), (0, 0, 0, 4)))
