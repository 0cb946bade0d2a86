"""Load the shell and Python scripts in remote_agents/scripts that run on hosts.

A shell script is a file `NAME.sh` or a directory `NAME/` of parts. The parts are joined in a fixed order: `head.sh`, the
others by file name, then `main.sh`, whose last line is `main "$@"`. A script that is truncated in transit therefore runs
nothing, and equal parts give equal bytes. A line `@NAME.py@` is replaced by that program from `python/`, and a line
`@NAME.sh@` by that function from `lib/`.
"""

from __future__ import annotations

import re
from functools import cache

from .resources import AGENT_SOURCES_DIR, SCRIPTS_DIR

FIRST_PART, LAST_PART = "head.sh", "main.sh"
LIBRARY = SCRIPTS_DIR / "lib"  # functions that several scripts include
PROGRAMS = SCRIPTS_DIR / "python"
# Directories of single-file scripts. A script's name is unique across them.
DIRECTORIES = (SCRIPTS_DIR, SCRIPTS_DIR / "host", SCRIPTS_DIR / "manager", SCRIPTS_DIR / "service")
# For `sh -c`, if data follows the script on stdin. The first argument is the script's length, which `head -c` reads exactly.
RUN_SCRIPT_FROM_STDIN = 'script=$(head -c "$1"); shift; eval "$script"'
_PLACEHOLDER = re.compile(r"^@(\w+)\.(py|sh)@\n", re.M)
_AGENT_IMPORT = re.compile(r"^from nexus_agents\.([\w.]+) import ", re.M)
# Python code that loads a list of (module name, source) pairs without touching the disk.
_LOAD_MODULES = """import sys, types
for name, text in {}:
    module = sys.modules[name] = types.ModuleType(name)
    module.__package__ = name.rpartition(".")[0]
    exec(compile(text, name, "exec"), vars(module))
"""


@cache
def load_shell_script(name: str) -> str:
    """Return the complete text of a shell script. Raises FileNotFoundError if there is no such script."""
    return _PLACEHOLDER.sub(_included_text, _source(name))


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
    return load_python_script(name) if suffix == "py" else (LIBRARY / f"{name}.sh").read_text()


@cache
def load_python_script(name: str) -> str:
    """Return a program from `python/` as one self-contained text for a host's python3.

    The host may have no agents or another version of them, so the source of each `nexus_agents` module that the program
    imports is embedded before its import. Such a module may itself import only the standard library.
    """
    return _AGENT_IMPORT.sub(_with_embedded_module, _program_source(name))


def _with_embedded_module(match: re.Match[str]) -> str:
    module = match[1]
    return _LOAD_MODULES.format(ascii([(f"nexus_agents.{module}", _agent_source(module))])) + match[0]


def _program_source(name: str) -> str:
    return (PROGRAMS / f"{name}.py").read_text()


def _agent_source(module: str) -> str:
    return AGENT_SOURCES_DIR.joinpath(*module.split(".")).with_suffix(".py").read_text()


# Passed to a host's python3: runs the program in the first line of stdin, and leaves the rest of stdin to that program.
PYTHON_BOOTSTRAP = 'exec(eval(open(0,"rb",0,closefd=False).readline()or"str()"))'


@cache
def bundle_python_script(name: str, *modules: str) -> bytes:
    """Return the line that makes `PYTHON_BOOTSTRAP` run the `main` function of a program from `python/`.

    Args:
        name: The name of the program, or the dotted name of a `nexus_agents` module.
        *modules: The `nexus_agents` modules that it needs, such as `common.runtime`. List each after its own imports.
    """
    program = (f"nexus_agents.{name}", _agent_source(name)) if "." in name else (name, _program_source(name))
    sources = [*((f"nexus_agents.{module}", _agent_source(module)) for module in modules), program]
    return (ascii(_LOAD_MODULES.format(sources) + "sys.exit(module.main(sys.argv[1:]))\n") + "\n").encode()
