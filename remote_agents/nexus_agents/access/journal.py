"""Write the gate's records to the host's journal, and show a key the entries of its own services."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import syslog
from collections.abc import Collection, Sequence
from typing import Any

from ..protocol.access import Refused
from ..protocol.applications import DEFAULT_APP
from ..protocol.call_rows import Shell
from ..protocol.naming import service_units

AUDIT_TAG = "nexus-audit"
# The options that only select among the entries of the given units.
_FILTER = re.compile(r"--(since|until|grep|priority|lines|after-cursor)=.*|--reverse|(NEXUS_REVISION|MESSAGE)=.*")
_FORMAT = re.compile(r"--(output|output-fields)=.*|--(all|quiet|no-pager)")  # replaced by the gate's own
_OUTPUT = ("--no-pager", "--quiet", "--output=json", "--all")
_FIELDS = "--output-fields=MESSAGE,PRIORITY,UNIT,_SYSTEMD_UNIT,NEXUS_SERVICE,NEXUS_APP"


def write(tag: str, text: str) -> None:
    """Log one entry. The gate's own stdout and stderr belong to the key."""
    syslog.openlog(tag)
    syslog.syslog(text.replace("\0", "").encode("utf-8", "replace").decode())


def checked_options(options: Sequence[str], services: Collection[str]) -> list[str]:
    """Return the options for journalctl. Raises Refused unless they select only these services."""
    sources = {f"--unit={unit}" for name in services for unit in service_units(name)}
    sources |= {f"NEXUS_SERVICE={name}" for name in services}
    selection = [option for option in options if not _FORMAT.fullmatch(option)]
    if sources.isdisjoint(selection) or not all(option in sources or _FILTER.fullmatch(option) for option in selection):
        raise Refused("an operator is needed to read other logs than those of the application's services")
    return [*selection, *_OUTPUT, _FIELDS]


def print_entries(row: Shell[Any], options: Sequence[str], app: str) -> int:
    """Run journalctl, and return its exit code. Entries from a time when another application had the name are omitted."""
    with subprocess.Popen(row.command_line(options), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
        for line in process.stdout or ():
            entry = json.loads(line)
            if not entry.get("NEXUS_SERVICE") or entry.get("NEXUS_APP", DEFAULT_APP) == app:
                sys.stdout.buffer.write(line)
                sys.stdout.buffer.flush()
    return process.returncode
