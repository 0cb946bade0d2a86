"""Read a project's manifests and lock files: its dependencies, and how to install them."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any

from ...common.errors import InputError
from ..importers.model import as_mapping
from ..importers.values import as_list
from .repository import Repository

_REQUIREMENTS = ("requirements.txt", "requirements/production.txt", "requirements/prod.txt")
PYTHON_MANIFESTS = (*_REQUIREMENTS, "pyproject.toml", "Pipfile")
_PIP = "pip install --no-cache-dir"
# For each package manager: the file that selects it, the files to copy into the image, and the install command.
_PYTHON_INSTALLS = (
    ("uv.lock", ".", f"{_PIP} uv && uv export -q --frozen --no-dev --no-hashes -o /tmp/r.txt && {_PIP} -r /tmp/r.txt"),
    ("poetry.lock", "pyproject.toml poetry.lock", f"{_PIP} poetry && POETRY_VIRTUALENVS_CREATE=0 poetry install --no-root"),
    ("Pipfile", "Pipfile*", f"{_PIP} pipenv && pipenv install --system"),
    ("pyproject.toml", "pyproject.toml", f"{_PIP} uv && uv pip install --system -r pyproject.toml"),
)
_GO_DRIVER_IMPORT = r'\b_ "[\w./-]*/([\w.-]+/[\w.-]+)"'
_PNPM_FOR_LOCK_FILE = {"5": "7", "6": "8", "9": "10"}
_NODE_MANAGERS = {"pnpm-lock.yaml": "pnpm", "yarn.lock": "yarn", "bun.lock": "bun", "bun.lockb": "bun"}


def read_json(repository: Repository, name: str) -> Mapping[str, Any]:
    """Return the object in a JSON file, or an empty mapping if the file is missing or empty. Raises InputError."""
    try:
        return as_mapping(json.loads(repository.read(name).rstrip() or "{}"))
    except json.JSONDecodeError as error:
        problem = f"{name}:{error.lineno}: is not valid JSON: {error.msg}"
        raise InputError([problem], "fix it, then run this command again") from None
    except ValueError, RecursionError:  # beyond Python's limits, which no real manifest reaches
        return {}


def package_scripts(repository: Repository) -> dict[str, str]:
    """Return the scripts in package.json, by name."""
    return {name: str(text) for name, text in as_mapping(read_json(repository, "package.json").get("scripts")).items()}


def python_requirements(repository: Repository) -> str:
    """Return the text of the Python manifests in lower case, without comments."""
    text = "\n".join(map(repository.read, (*PYTHON_MANIFESTS, "requirements/base.txt", "requirements/common.txt")))
    return re.sub(r"#.*", "", text).lower().replace("_", "-")


def node_dependencies(repository: Repository) -> dict[str, Any]:
    """Return the declared version of each dependency in package.json, including those for development."""
    package = read_json(repository, "package.json")
    return {**as_mapping(package.get("dependencies")), **as_mapping(package.get("devDependencies"))}


def read_dependencies(repository: Repository) -> frozenset[str]:
    """Return the direct dependencies in all languages. A Go module is named by its last two parts, such as `lib/pq`."""
    node = node_dependencies(repository)
    python = re.findall(
        r"""(?m)(?:^[^\w\n]*?|["'])([a-z][a-z0-9.-]*)\s*(?=[\[<>=~!;"'@]|$)""", python_requirements(repository)
    )
    ruby = re.findall(r"""(?m)^[ \t]*gem\s+["']([\w-]+)""", repository.read("Gemfile"))
    go = re.findall(r"(?m)(?<![\w.-])([\w.-]+/[\w.-]+?)(?:/v\d+)? v\S+\s*$", repository.read("go.mod"))
    go += (match[1] for _, match in repository.search(_GO_DRIVER_IMPORT))  # go.mod may list it as indirect
    return frozenset((*python, *ruby, *go, *node))


def workspace_dependencies(repository: Repository) -> frozenset[str]:
    """Return the dependencies of the workspaces that package.json lists by name, such as `backend`."""
    listed = as_list(read_json(repository, "package.json").get("workspaces"))
    packages = (read_json(repository, f"{name}/package.json") for name in repository.names if name in listed)
    return frozenset(name for package in packages for name in as_mapping(package.get("dependencies")))


def python_install(repository: Repository) -> tuple[str, str]:
    """Return the files that the installation of the Python dependencies needs in the image, and the install command."""
    for name in filter(repository.has, _REQUIREMENTS):
        needs_project = "/" in name or re.search(
            r"(?m)^(-[rce]|--(requirement|constraint|editable)|\.)", repository.read(name)
        )
        return "." if needs_project else name, f"{_PIP} -r {name}"
    return next((install[1:] for install in _PYTHON_INSTALLS if repository.has(install[0])), _PYTHON_INSTALLS[-1][1:])


def node_manager(repository: Repository) -> str:
    """Return the package manager that wrote the lock file."""
    if repository.has("package-lock.json") and "npm install" in package_scripts(repository).get("build", "").split(" && "):
        return "npm"  # the build runs `npm install`, which cannot update another manager's node_modules
    return next((manager for lock, manager in _NODE_MANAGERS.items() if repository.has(lock)), "npm")


def node_install(repository: Repository) -> str:
    """Return the command that installs the locked dependencies in an official Node.js image."""
    manager = node_manager(repository)
    if manager == "npm":
        return "npm ci" if repository.has("package-lock.json") else "npm install"
    # Corepack runs the version that package.json names. If it names none, Yarn needs no setup: the Dockerfile has Yarn 1.
    program = "corepack" if "packageManager" in read_json(repository, "package.json") and manager != "bun" else manager
    setup = {"yarn": "", "corepack": "npm install -g --force corepack && "}.get(program, f"npm install -g {program} && ")
    if program == "pnpm":  # each major version refuses older lock files
        lock = re.match(r"lockfileVersion: *\W?(\d+)", repository.scan("pnpm-lock.yaml"))
        setup = f"npm install -g pnpm@{_PNPM_FOR_LOCK_FILE.get(lock[1] if lock else '', 'latest')} && "
    return f"{setup}{manager} install --frozen-lockfile"
