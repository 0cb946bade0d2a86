"""Read a project's Dockerfile, or generate one for its Procfile.

Packages that were installed on the operator's machine may be for another system or architecture. An image is built for the
hosts' platform, and also contains the runtime.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace

from ..common.errors import InputError

_DEFAULT_PYTHON, _DEFAULT_NODE = "3.13", "22"
_PYTHON_MANIFESTS = ("pyproject.toml", "Pipfile")
_OTHER_MANIFESTS = (
    "Gemfile",
    "go.mod",
    "Cargo.toml",
    "composer.json",
    "pom.xml",
    "build.gradle",
    "build.gradle.kts",
    "mix.exs",
)
MANIFESTS = ("requirements.txt", "package.json", *_PYTHON_MANIFESTS, *_OTHER_MANIFESTS)
_NODE_INSTALLS = {
    "pnpm-lock.yaml": "corepack enable && pnpm install --frozen-lockfile",
    "yarn.lock": "corepack enable && yarn install --frozen-lockfile",
    "package-lock.json": "npm ci",
}
_WEB_SERVER_IMAGE = re.compile(r"(.*/)?((nginx|httpd|caddy)([:@].*)?|(php|wordpress):.*apache.*)")


@dataclass(frozen=True, slots=True)
class Stage:
    """What a Dockerfile declares for a build stage. `ports` are TCP ports, and `command` joins ENTRYPOINT and CMD."""

    base: str = ""
    ports: tuple[int, ...] = ()
    volumes: tuple[str, ...] = ()
    command: str = ""

    @property
    def http_port(self) -> int | None:
        """The port that most likely serves HTTP, or None if nothing indicates one."""
        if self.ports:
            return min(self.ports, key=lambda port: not is_http_port(port))
        if match := re.search(r"""(?:--port[=\s"',]+|0\.0\.0\.0:)([1-9][0-9]{1,3})\b""", self.command):
            return int(match[1])
        return 80 if _WEB_SERVER_IMAGE.fullmatch(self.base) else None


def is_http_port(port: int) -> bool:
    """Return whether web applications commonly use the port."""
    return port in (80, 2368, 4200, 4321, 5173, 5678, 8501, 8888) or any(
        first <= port < first + count for first, count in ((3000, 10), (4000, 10), (5000, 10), (8000, 100))
    )


def _instructions(text: str) -> list[str]:
    """Return one line per instruction, without comments and the content of here-documents."""
    text = re.sub(r"\\[ \t]*\r?\n", " ", re.sub(r"(?m)^\s*#.*\n", "", text))
    return re.sub(r"""(?ms)<<-?["']?(\w+)\b.*?^\t*\1\r?$""", "", text).splitlines()


def copied_paths(text: str) -> list[str]:
    """Return the paths that a Dockerfile's COPY and ADD instructions take from the build context."""
    copies = (line for line in _instructions(text) if re.match(r"(?i)\s*(COPY|ADD)\s(?!.*--from)", line))
    return [word.rstrip("*") for line in copies for word in re.findall(r'[^\s",\[\]]+', line)[1:-1] if word[:2] != "--"]


def parse_dockerfile(text: str) -> Stage:
    """Return the last stage, including what it inherits from earlier ones. The base image is not inspected."""
    stages: dict[str, Stage] = {}
    variables: dict[str, str] = {}
    name, stage = "", Stage()
    for line in _instructions(text):
        line = re.sub(r"\$\{?(\w+)(?::-([^}]*))?\}?", lambda match: variables.get(match[1], match[2] or match[0]), line)
        instruction, *words = line.split() or [""]
        rest = " ".join(words)
        match instruction.upper():
            case "FROM" if words := [word.lower() for word in words if not word.startswith("--")]:
                stages[name] = stage
                name, stage = words[-1] if len(words) > 1 else "", stages.get(words[0], Stage(words[0]))
            case "ARG" | "ENV":
                variables.update(re.findall(r"""(\w+)[= ]["']?([^\s"']+)""", rest))
            case "EXPOSE":
                ports = [int(port[1]) for word in words if (port := re.fullmatch(r'"?([0-9]{1,5})(/tcp)?"?', word))]
                stage = replace(stage, ports=(*stage.ports, *ports))
            case "VOLUME":
                stage = replace(stage, volumes=(*stage.volumes, *re.findall(r'(?<![^\s"])/[^\s",\]]+', rest)))
            case "CMD" | "ENTRYPOINT":
                stage = replace(stage, command=f"{stage.command} {rest}")
    return stage


def generate_dockerfile(names: Collection[str], read: Callable[[str], str]) -> str | None:
    """Return a Dockerfile that installs the project's dependencies, or None if it declares none.

    Args:
        names: The files in the project directory.
        read: Returns a file's text, or an empty string if it is missing.

    Raises:
        InputError: The language or package manager is not supported.
    """
    unsupported = (*_OTHER_MANIFESTS, *(() if "requirements.txt" in names else _PYTHON_MANIFESTS))
    if manifest := next((name for name in unsupported if name in names), None):
        export = " or a requirements.txt (`uv export`, `pip freeze`)" if manifest in _PYTHON_MANIFESTS else ""
        raise InputError(
            [f"{manifest}: init can install a Procfile's dependencies only from requirements.txt or package.json"],
            f"add a Dockerfile{export}, then run this command again; a Dockerfile without CMD runs the Procfile's commands",
        )
    if "requirements.txt" in names:
        lines = _python_lines(names, read)
    elif "package.json" in names:
        lines = _node_lines(names, read)
    else:
        return None
    return "\n".join(["# Generated by nexus init. The commands to run are in services.yml.", *lines, ""])


def _python_lines(names: Collection[str], read: Callable[[str], str]) -> list[str]:
    version = re.search(r"3\.[0-9]+", read(".python-version") or read("runtime.txt"))
    requirements = read("requirements.txt")
    needs_compiler = re.search(r"(?im)^(psycopg2?|mysqlclient|uwsgi)(?![\w-]|\[binary)|git\+", requirements)
    needs_project = re.search(r"(?m)^(-[rce]|--(requirement|constraint|editable)|\.)", requirements)
    copy, install = "COPY --chown=app . .", "RUN pip install --no-cache-dir -r requirements.txt"
    collect = 'RUN python manage.py collectstatic --noinput || echo "warning: static files were not collected"'
    return [
        f"FROM python:{version[0] if version else _DEFAULT_PYTHON}{'' if needs_compiler else '-slim'}",
        "ENV PYTHONUNBUFFERED=1",
        "WORKDIR /app",
        "RUN useradd --create-home app && chown app .",
        *([copy, install] if needs_project else ["COPY requirements.txt .", install, copy]),
        "USER app",
        *([collect] if "manage.py" in names else []),
    ]


def _node_lines(names: Collection[str], read: Callable[[str], str]) -> list[str]:
    version = re.match(r"v?([0-9]+)", read(".nvmrc")) or re.search(r'"node"\s*:\s*"[\^~]?([0-9]+)', read("package.json"))
    install = next((command for lock, command in _NODE_INSTALLS.items() if lock in names), "npm install")
    return [
        f"FROM node:{version[1] if version else _DEFAULT_NODE}-slim",
        "WORKDIR /app",
        "COPY . .",
        f"RUN {install} && npm run build --if-present && chown -R node .",
        "ENV NODE_ENV=production PATH=/app/node_modules/.bin:$PATH",
        "USER node",
    ]
