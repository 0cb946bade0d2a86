"""Choose the version of Python or Node.js for a generated Dockerfile.

A project that names no version gets the current release, which has the longest support. An old pin suggests that all its
packages are old, and those often do not build or run on a newer release. Such a project gets the last that suits the pin.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from . import packages
from .repository import Repository

_CURRENT_PYTHON = 15  # the minor version
_CURRENT_NODE = 26  # only a release with long-term support
# The newest version to use if a package is pinned to a matching version, oldest first. The sources are the versions that a
# package declares, and those for which it has binary wheels: the slim image has no compiler.
_LAST_PYTHON_FOR_PINS = {
    7: {"django": "1", "flask": "0"},
    8: {"flask": "1"},
    9: {"django": r"2|3\.[01]", "pillow": r"8\.[0-2]"},
    10: {"django": r"3|4\.0", "flask": r"2\.[01]", "pillow": r"8|9\.[01]", "pydantic": r"1\.\d"},
    11: {"django": r"4\.1", "flask": "2", "pillow": "9", "pydantic": "1"},
    12: {
        "django": r"4|5\.0",
        "numpy": "1",
        "pillow": r"10\.[0-3]",
        "psycopg2-binary": r"2\.9\.\d",
        "pydantic": r"2\.[0-7]",
    },
    13: {
        "asyncpg": r"0\.(2\d|30)",
        "django": r"5\.1|5\.2\.[0-7]",
        "markupsafe": r"2|3\.0\.[0-2]",
        "numpy": r"2\.[0-2]|2\.3\.[01]",
        "pillow": r"10|11\.[0-2]",
        "psycopg(?:-binary)?": r"3\.1|3\.2\.\d",
        "psycopg2-binary": r"2\.9\.10",
        "pydantic": r"2\.([89]|1[01])",
    },
    14: {
        "asyncpg": r"0\.31",
        "django": r"5|6\.0|6\.1\.[0-2]",
        "markupsafe": r"3\.0\.3",
        "numpy": r"2\.[34]|2\.5\.[01]",
        "pillow": r"11|12\.[0-2]",
        "psycopg(?:-binary)?": r"3\.2|3\.3\.[0-5]",
        "psycopg2-binary": r"2\.9\.1[12]",
        "pydantic": r"2\.1[23]",
    },
}
_LAST_NODE_FOR_PINS = {
    22: {"better-sqlite3": r"\d|1[01]"},
    24: {"better-sqlite3": r"12\.\d", "jwa": r"1\.[0-3]|1\.4\.[01]|2\.0\.0"},  # jsonwebtoken uses jwa
}
_PYTHON_PIN = r"""(?<![\w-]){name}(?:\[[\w,-]*\])?["']? *(?:= *["'])?[=~]= *(?:{version})\b"""  # also as in a Pipfile
# The URL or the key of a locked package, but not of its type declarations.
_NODE_PIN = r"(?<![\w-])(?<!@types/){name}(?:/-/{name}-|@|@npm:)(?:{version})\b"
_NODE_LOCK_FILES = ("package-lock.json", "yarn.lock", "pnpm-lock.yaml", "bun.lock")
_NODE_CODENAMES = {"fermium": 14, "gallium": 16, "hydrogen": 18, "iron": 20, "jod": 22, "krypton": 24}  # as in `lts/iron`


def python_version(repository: Repository) -> str:
    """Return the version that the project names, or else the newest that its range and its pins permit."""
    requirements = packages.python_requirements(repository)
    for name in (".python-version", "runtime.txt"):
        if named := re.search(r"3\.\d+", repository.read(name)):
            return named[0]
    if named := re.match(r"3\.\d+", _tool_version(repository, "python")):
        return named[0]
    if named := re.search(r"""python(?:-version)? *= *["'](?:==|~=?)?(3\.\d+)""", requirements):
        return named[1]
    pins = f"{requirements}\n{_locked_python_pins(repository)}"
    newest = _last_for_pins(_LAST_PYTHON_FOR_PINS, _PYTHON_PIN, pins) or _CURRENT_PYTHON
    declared = re.search(r"""(?m)^[ \t]*(?:requires-)?python *= *["']([^"'\n]*)""", requirements)
    return f"3.{_within(declared[1] if declared else '', newest, prefix=r'3\.')}"


def node_version(repository: Repository) -> str:
    """Return the major version that the project names, or else the newest that its range and its lock file permit."""
    for text in (repository.read(".nvmrc"), repository.read(".node-version"), _tool_version(repository, "node(?:js)?")):
        if named := re.match(r"v?(\d{1,3})", text):
            return named[1]
        if (named := re.match(r"lts[/-](\w+)", text.lower())) and named[1] in _NODE_CODENAMES:
            return str(_NODE_CODENAMES[named[1]])
    engine = re.search(r'"node"\s*:\s*"([^"]*)', repository.read("package.json"))
    declared = engine[1] if engine else ""
    if named := re.match(r"[\^~]?(\d{1,3})", declared):
        return named[1]
    locked = "\n".join(map(repository.scan, _NODE_LOCK_FILES)).strip() or _declared_node_pins(repository)
    newest = _last_for_pins(_LAST_NODE_FOR_PINS, _NODE_PIN, locked) or _CURRENT_NODE
    version = _within(declared.rpartition("||")[2], newest)
    has_no_long_term_support = version % 2 and version < newest
    return str(_within(re.sub(r"<.*", "", declared), version - 1) if has_no_long_term_support else version)


def _tool_version(repository: Repository, tool: str) -> str:
    """Return the version that asdf's `.tool-versions` has for the tool, which is a pattern, or an empty string."""
    line = re.search(rf"(?m)^{tool}[ \t]+(\S+)", repository.read(".tool-versions"))
    return line[1] if line else ""


def _declared_node_pins(repository: Repository) -> str:
    """Return the dependencies in package.json as `NAME@VERSION`, with the newest version that each one permits."""
    pins = []
    for name, wanted in packages.node_dependencies(repository).items():
        version = re.sub(r"^\^(\d+).*", r"\1.999.999", str(wanted))
        version = re.sub(r"^~(\d+\.\d+).*", r"\1.999", version)
        pins.append(f"{name}@{version}")
    return "\n".join(pins)


def _locked_python_pins(repository: Repository) -> str:
    """Return the packages in the lock files as requirements. Of several versions of one, the last is the newest."""
    text = "\n".join(map(repository.scan, ("uv.lock", "poetry.lock")))
    versions = dict(re.findall(r'(?m)^name = "([\w.-]+)"\nversion = "([^"\n]+)"', text))
    versions |= re.findall(r'"([\w.-]+)": \{[^{}]*"version": "==([^"\n]+)"', repository.scan("Pipfile.lock"))
    return "\n".join(f"{name.lower()}=={version}" for name, version in versions.items())


def _last_for_pins(table: Mapping[int, Mapping[str, str]], pattern: str, text: str) -> int | None:
    for last, pins in table.items():
        if any(re.search(pattern.format(name=name, version=version), text) for name, version in pins.items()):
            return last
    return None


def _within(declared: str, version: int, prefix: str = "") -> int:
    """Return the version nearest to `version` in a range such as `>=20 <25`. `prefix` precedes each number in the range."""
    for operator, number, rest in re.findall(rf"(<=|<|>=|\^) *{prefix}(\d{{1,3}})([.\d]*)", declared):
        if operator == "<" and not rest.strip(".0"):
            version = min(version, int(number) - 1)
        elif operator.startswith("<"):
            version = min(version, int(number))
        else:
            version = max(version, int(number))
    return version
