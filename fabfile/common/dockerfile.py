"""Split a Dockerfile into instructions, and read what they declare about the image."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase

from .text import decode_text

_BACKTICK_ESCAPE = re.compile(r"(?i)(\s*#[^=\n]*=.*\n)*\s*#\s*escape\s*=\s*`")
_ASSIGNMENT = re.compile(r"""(\w+)[= ]("[^"]*"|'[^']*'|\S*)""")
_HERE_DOCUMENT = re.compile(r"""<<-?["']?(\w+)""")
_WEB_SERVER_IMAGE = re.compile(r"(.*/)?((nginx|httpd|caddy)([:@].*)?|(php|wordpress):.*apache.*)")


def decode_docker_file(data: bytes, source: str = "Dockerfile") -> str:
    """Decode a Dockerfile or a .dockerignore file. Raises NotUtf8Error for UTF-16, which Docker cannot read either."""
    return decode_text(data, source, foreign=True)


def logical_lines(dockerfile: str | bytes) -> list[str]:
    """Return the lines with continuations joined, and without comments.

    The content of here-documents is included. Safety checks need that, because Docker may read it as instructions.
    """
    text = dockerfile.removeprefix("\ufeff") if isinstance(dockerfile, str) else decode_docker_file(dockerfile)
    escape = "`" if _BACKTICK_ESCAPE.match(text) else "\\"
    lines = (line.rstrip() for line in text.split("\n") if line.strip() and not line.lstrip().startswith("#"))
    return [line.strip() for line in "\n".join(lines).replace(f"{escape}\n", "").split("\n") if line]


def instructions(dockerfile: str) -> list[str]:
    """Return the `logical_lines` without here-documents."""
    lines = logical_lines(dockerfile)
    last_line = {line: number for number, line in enumerate(lines)}
    found, terminator = [], ""
    for number, line in enumerate(lines):
        if terminator:
            terminator = "" if line == terminator else terminator
        elif (start := _HERE_DOCUMENT.search(line)) and last_line.get(start[1], 0) > number:  # not a shift, as in 1<<20
            terminator = start[1]
            found.append(line[: start.start()])
        else:
            found.append(line)
    return found


@dataclass(frozen=True, slots=True)
class Copy:
    """One source of a COPY or ADD instruction.

    Attributes:
        source: The components of its path, which can have wildcards.
        destination: An absolute path. If `is_directory`, a single file is copied into it.
        stage: The stage that `--from` names, or None for the build context.
    """

    source: tuple[str, ...]
    destination: str
    is_directory: bool
    stage: Stage | None

    def locate(self, file: str) -> str:
        """Return the path to which a file is copied, or an empty string."""
        parts = _components(file)
        if len(parts) < len(self.source) or not all(map(fnmatchcase, parts, self.source, strict=False)):
            return ""
        below = parts[len(self.source) :] or (parts[-1:] if self.is_directory else ())
        return posixpath.join(self.destination, *below)


def _components(path: str) -> tuple[str, ...]:
    return tuple(part for part in path.split("/") if part not in ("", "."))


@dataclass(frozen=True, slots=True)
class Stage:
    """What a Dockerfile declares for a build stage. A string is empty if the stage does not set it.

    Attributes:
        ports: The exposed TCP ports.
        command: The text of ENTRYPOINT and CMD, joined.
        entrypoint: The text after ENTRYPOINT, which is a JSON list or a command line.
        healthcheck: The text after HEALTHCHECK, without substituted variables.
    """

    base: str = ""
    ports: tuple[int, ...] = ()
    volumes: tuple[str, ...] = ()
    command: str = ""
    workdir: str = ""
    user: str = ""
    entrypoint: str = ""
    healthcheck: str = ""
    copies: tuple[Copy, ...] = ()
    env: tuple[tuple[str, str], ...] = ()

    def locate(self, file: str) -> set[str]:
        """Return the paths in the image of a file in the build context. What RUN moves or compiles is not followed."""
        stages = {id(copy.stage): copy.stage for copy in self.copies}  # search each once, however often it is named
        paths = {key: stage.locate(file) if stage else {file} for key, stage in stages.items()}
        return {copy.locate(path) for copy in self.copies for path in paths[id(copy.stage)]} - {""}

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


def copied_paths(text: str) -> list[str]:
    """Return the paths that a Dockerfile's COPY and ADD instructions take from the build context."""
    copies = (line for line in instructions(text) if re.match(r"(?i)\s*(COPY|ADD)\s(?!.*--from)", line))
    return [word.rstrip("*") for line in copies for word in re.findall(r'[^\s",\[\]]+', line)[1:-1] if word[:2] != "--"]


def arguments_without_default(text: str) -> set[str]:
    """Return the build arguments to which no ARG instruction gives a value."""
    lines = (line for line in instructions(text) if re.match(r"(?i)ARG\s", line))
    pairs = [pair for line in lines for pair in re.findall(r"""\s(\w+)(=(?:"[^"]*"|'[^']*'|\S*))?""", line)]
    return {name for name, _ in pairs} - {name for name, default in pairs if default}


def _substitute(line: str, variables: Mapping[str, str]) -> str:
    return re.sub(r"\$\{?(\w+)(?::-([^}]*))?\}?", lambda match: variables.get(match[1], match[2] or match[0]), line)


def base_images(text: str, args: Mapping[str, str]) -> set[str]:
    """Return the images that any stage starts from, copies from or mounts. A variable without a value stays in the name."""
    images, stages, variables = set[str](), {"scratch"}, dict(args)
    for original in instructions(text):
        line = _substitute(original, variables)
        verb, *words = [word.strip("\"'") for word in line.split() if not word.startswith("--")] or [""]
        if verb.upper() == "ARG":
            variables = {key: value.strip("\"'") for key, value in re.findall(r"(\w+)=(\S*)", line)} | variables
        is_stage = verb.upper() == "FROM"
        names = words[:1] if is_stage else re.findall(r"""--(?:mount=\S*)?from=["']?([^\s,"']+)""", line)
        images.update(name for name in names if not (name.lower() in stages or name.isdigit()))
        if is_stage:
            stages.update(map(str.lower, words[2:]))
    return images


def parse_dockerfile(text: str, target: str = "") -> Stage:
    """Return the stage `target` or the last one, including what it inherits. The base image is not inspected."""
    stages: dict[str, Stage] = {}
    variables: dict[str, str] = {}
    name, number, stage = "", -1, Stage()
    for original in instructions(text):
        line = _substitute(original, variables)
        instruction, *words = line.split() or [""]
        rest = " ".join(words)
        match instruction.upper():
            case "FROM" if words := [word.lower() for word in words if not word.startswith("--")]:
                if name and name == target.lower():
                    break
                stages[name] = stages[str(number)] = stage
                number += 1
                name, stage = words[-1] if len(words) > 1 else "", stages.get(words[0], Stage(words[0]))
            case "ARG" | "ENV":
                values = [(key, value.strip("\"'")) for key, value in _ASSIGNMENT.findall(rest)]
                variables.update(pair for pair in values if pair[1])
                stage = replace(stage, env=(*stage.env, *values)) if instruction.upper() == "ENV" else stage
            case "EXPOSE":
                ports = [int(port[1]) for word in words if (port := re.fullmatch(r'"?([0-9]{1,5})(/tcp)?"?', word.lower()))]
                stage = replace(stage, ports=(*stage.ports, *ports))
            case "VOLUME":
                stage = replace(stage, volumes=(*stage.volumes, *re.findall(r'(?<![^\s"])/[^\s",\]]+', rest)))
            case "CMD":
                stage = replace(stage, command=f"{stage.entrypoint} {rest}")
            case "ENTRYPOINT":
                stage = replace(stage, command=f"{stage.command} {rest}", entrypoint="" if rest == "[]" else rest)
            case "WORKDIR":
                stage = replace(stage, workdir=posixpath.normpath(posixpath.join(stage.workdir or "/", rest.strip("\"'"))))
            case "HEALTHCHECK" if words:
                stage = replace(stage, healthcheck=original.split(None, 1)[-1].strip())
            case "COPY" | "ADD" if paths := [word for word in re.findall(r'[^\s",\[\]]+', rest) if word[:2] != "--"]:
                origin = re.search(r"--from=(\S+)", rest.lower())
                stage = _with_copy(stage, paths[:-1], paths[-1], stages.get(origin[1], Stage()) if origin else None)
            case "USER":
                stage = replace(stage, user=rest.strip("\"'"))
    return stage


def _with_copy(stage: Stage, sources: list[str], destination: str, origin: Stage | None) -> Stage:
    path = posixpath.normpath(posixpath.join(stage.workdir or "/", destination))
    is_directory = destination.endswith(("/", ".")) or path == stage.workdir
    copies = (Copy(_components(source), path, is_directory, origin) for source in sources)
    return replace(stage, copies=(*stage.copies, *copies))
