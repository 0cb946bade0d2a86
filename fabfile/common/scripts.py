"""Load the shell and Python scripts in remote_agents/scripts that run on hosts.

A shell script is a file `NAME.sh` or a directory `NAME/` of parts. The parts are joined in a fixed order: `head.sh`, the
others by file name, then `main.sh`, whose last line is `main "$@"`. A script that is truncated in transit therefore runs
nothing, and equal parts give equal bytes. A line `@NAME.py@` is replaced by that program from `python/`, and a line
`@NAME.sh@` by that function from `lib/`.
"""

from __future__ import annotations

import re
from functools import cache
from importlib.util import resolve_name

from .resources import AGENT_SOURCES_DIR, SCRIPTS_DIR

FIRST_PART, LAST_PART = "head.sh", "main.sh"
LIBRARY = SCRIPTS_DIR / "lib"  # functions that several scripts include
PROGRAMS = SCRIPTS_DIR / "python"
# Directories of single-file scripts. A script's name is unique across them.
DIRECTORIES = (SCRIPTS_DIR, SCRIPTS_DIR / "host", SCRIPTS_DIR / "manager", SCRIPTS_DIR / "service")
# For `sh -c`, if data follows the script on stdin. The first argument is the script's length, which `head -c` reads exactly.
RUN_SCRIPT_FROM_STDIN = 'script=$(head -c "$1"); shift; eval "$script"'
_PLACEHOLDER = re.compile(r"^@(\w+)\.(py|sh)@\n", re.M)
_AGENT_IMPORT = re.compile(r"^from (nexus_agents\.|\.\.?)([\w.]+) import ", re.M)
# Python code that loads a list of (module name, source) pairs without touching the disk.
_LOAD_MODULES = """import sys, types
for name, text in {}:
    module = sys.modules[name] = types.ModuleType(name)
    module.__package__ = name.rpartition(".")[0]
    exec(compile(text, name, "exec"), vars(module))
"""
_CALL_WITH_ARGV = "sys.exit(module.{}(sys.argv[1:]))\n"
_CALL_WITH_JSON = """import json
result = module.{}(**json.loads(sys.stdin.buffer.readline()))
if result is not None:
    print(json.dumps(result))
"""
# For `python3 -c`: runs a bundle from stdin. A buffer of one byte leaves all that follows the bundle to its program.
PYTHON_BOOTSTRAP = "import io;i=io.BufferedReader(io.FileIO(0,closefd=False),1);exec(i.read(int(i.readline()or 0)))"


@cache
def load_shell_script(name: str) -> str:
    """Return the complete text of a shell script. Raises FileNotFoundError if there is no such script."""
    return _PLACEHOLDER.sub(_included_text, _source(name))


def load_python_program(name: str) -> str:
    """Return the text of a program that is installed on the hosts as it is."""
    return (PROGRAMS / f"{name}.py").read_text(encoding="utf-8")


def _source(name: str) -> str:
    parts = SCRIPTS_DIR / name
    if parts.is_dir():
        middle = sorted((p for p in parts.rglob("*.sh") if p.name not in (FIRST_PART, LAST_PART)), key=lambda p: p.name)
        return "\n".join(part.read_text() for part in (parts / FIRST_PART, *middle, parts / LAST_PART))
    for directory in DIRECTORIES:
        if (path := directory / f"{name}.sh").is_file():
            return path.read_text()
    raise FileNotFoundError(f"no script {name}.sh in {SCRIPTS_DIR}")


def _included_text(match: re.Match[str]) -> str:
    name, suffix = match.groups()
    return ((PROGRAMS if suffix == "py" else LIBRARY) / f"{name}.{suffix}").read_text()


@cache
def bundle_python_script(name: str, function: str = "main", *, takes_json: bool = False) -> bytes:
    """Return the input that makes `PYTHON_BOOTSTRAP` run a function of a program, without writing to the host's disk.

    The host may have no agents or another version of them, so the bundle includes the `nexus_agents` modules that the
    program imports, directly or not. Each import must have the form `from MODULE import NAME`.

    Args:
        name: The name of a program in `python/`, or the dotted name of a `nexus_agents` module.
        function: It takes the command's arguments and returns the exit code.
        takes_json: The function takes the JSON object in the next line of stdin as keyword arguments instead. Its result
            is printed as JSON, unless it is None.
    """
    modules = _with_imports(f"nexus_agents.{name}" if "." in name else name)
    ending = _CALL_WITH_JSON if takes_json else _CALL_WITH_ARGV
    program = _LOAD_MODULES.format(ascii(list(modules.items()))) + ending.format(function)
    return f"{len(program)}\n{program}".encode()


def _with_imports(module: str) -> dict[str, str]:
    """Return the sources of a module and of the `nexus_agents` modules that it needs, each after its own imports."""
    package, _, name = module.rpartition(".")
    directory = AGENT_SOURCES_DIR.joinpath(*package.split(".")[1:]) if package else PROGRAMS
    source, needed = (directory / f"{name}.py").read_text(), dict[str, str]()
    for start, rest in _AGENT_IMPORT.findall(source):
        needed |= _with_imports(resolve_name(start + rest, package))
    return needed | {module: source}
