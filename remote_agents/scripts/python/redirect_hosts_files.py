"""Point the names in the hosts files of release 0.2.0 at the service addresses. Part of deploy/mesh_migration.py."""

import re
from pathlib import Path

SERVICE_LINE = re.compile(r"^[0-9.]+\s+(\S+) \1\.service\.consul *$", re.MULTILINE)


def main(directory: str, addresses: dict[str, str]) -> None:
    """Rewrite each file with one write, and in place, because a running instance has it mounted."""

    def redirect(line: re.Match[str]) -> str:
        name = line[1]
        return f"{addresses[name]}\t{name} {name}.service.consul".ljust(len(line[0])) if name in addresses else line[0]

    for path in Path(directory).glob("*.hosts"):
        with path.open("r+b", buffering=0) as file:
            text = SERVICE_LINE.sub(redirect, file.read().decode("latin-1"))
            file.seek(0)
            file.write(text.encode("latin-1"))
