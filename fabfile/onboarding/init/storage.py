"""Find the files that an application writes, which a container would lose at each restart: SQLite databases and uploads.

The search finds only paths that are string literals. As a second check, a deploy inspects the containers that it replaces.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice

from ...common.dockerfile import Stage
from .packages import python_requirements
from .repository import Repository

DATA_DIRECTORY = "/data"  # for the files whose location `init` can choose
UPLOAD_PATH = re.compile(r"(?i)(?<![a-z])(uploads?|media(files)?)(?![a-z])")
_SQLITE_SUFFIXES = (".db", ".sqlite", ".sqlite3")
_PART = r"""["'`][\w./-]+["'`]"""
_PARTS = rf"(?:{_PART}\s*[,/+]\s*){{0,6}}"  # as in `join(base, "data", …)` and `BASE / "data" / …`
_SQLITE = rf"""({_PARTS})["'`](?:sqlite[\w+]*:(?:///)?|file:)?([\w./-]*\w\.(?:db|sqlite3?))["'`?]"""
_UPLOADS = (
    rf"""(?i:upload\w{{0,20}}?(?:dir|folder|path|dest)|MEDIA_ROOT|multer\(\{{\s*dest|destination\b)"""
    rf"""(?=[^\n]{{0,200}}["'`])[^\n]{{0,100}}?[:=(,][^\n"'`:=(,]*"""
    rf"""({_PARTS})["'`]([\w./-]*(?i:upload|media|file|image|photo|avatar|attachment)[\w./-]*)["'`]"""
)
_NAMED_UPLOADS = r"""(?:\bdirectory *[:=]|\bcb\(null,) *()["']([\w./-]*uploads?/?)["']"""
USES_SQLITE = r"""["'`](?:sqlite[\w+]*:|better-sqlite3["']|[\w./-]+/(?:go-)?sqlite3?")|\bsqlite3\.(?:connect|Database)\("""
_ACCEPTS_UPLOADS = (
    r"\bmulter\.diskStorage|secure_filename\(|models\.(File|Image)Field\(|SaveUploadedFile\("
    r"|\.save\(\w*path\b|\bmulter\(\{\s*dest"
)
# The name of a variable or an option, followed by its default value. The name is not part of the path.
_NAME_BEFORE_DEFAULT = r"""(?i)(env\w*(\.\w+)?|flag\.String)\(["'][\w-]+["'], *["']\Z"""
_DATA_OR_PLACEHOLDER = re.compile(r"\.\w*(keep|ignore)|.*\.(db|sqlite3?)(-\w+)?")


@dataclass(frozen=True, slots=True)
class DataPath:
    """A database file or a directory of uploads.

    Attributes:
        path: Its absolute path in the container, or an empty string if it is unknown.
        local: Its path in the repository, or an empty string if it is outside.
        source: The file that names it.
        directory: Where a volume can be mounted without hiding any code, or an empty string.
    """

    path: str
    local: str
    source: str
    directory: str


def find_sqlite_files(repository: Repository, working_directory: str, command: str) -> list[DataPath]:
    """Return the SQLite databases of the production configuration.

    A path in the image's `command` overrides the paths in the code. If the code uses SQLite but names no file, the result
    is one entry with an empty path.
    """
    found: dict[str, DataPath] = {}
    arguments = [("Dockerfile", word) for word in re.findall(r"[\w./-]+", command) if word.endswith(_SQLITE_SUFFIXES)]
    for source, name in arguments or _sqlite_names(repository):
        path, local = _resolve(name, working_directory)
        parent, local_parent = posixpath.dirname(path), posixpath.dirname(local)
        # A volume at /etc, or at a directory with code or migrations, would hide the files of later versions.
        is_system = not local and parent.count("/") == 1 and parent != DATA_DIRECTORY
        is_shared = is_system or f"{working_directory}/".startswith(f"{parent.rstrip('/')}/")
        has_files = bool(local_parent) and _has_other_files(repository, local_parent)
        found.setdefault(path, DataPath(path, local, source, "" if is_shared or has_files else parent))
    users = (source for source, match in repository.search(USES_SQLITE) if ":memory:" not in match.string)
    return list(found.values()) or [DataPath("", "", source, "") for source in islice(users, 1)]


def find_upload_directories(repository: Repository, stage: Stage) -> list[DataPath]:
    """Return the directories in which the application stores uploads.

    If the code accepts uploads but names no directory, the result is one entry with an empty path.
    """
    working_directory = stage.workdir or "/"
    names = []
    for source, match in (*repository.search(_UPLOADS), *repository.search(_NAMED_UPLOADS)):
        in_image = min(stage.locate(source), default=source)
        names.append((source, _joined(in_image, match, _base_directory(in_image, match))))
    if re.search(r"(?m)^\s*config\.active_storage\.service = :local", repository.read("config/environments/production.rb")):
        names.append(("config/storage.yml", "storage"))
    found: dict[str, DataPath] = {}
    for source, name in names:
        path, local = _resolve(name, working_directory)
        has_code = f"{working_directory}/".startswith(f"{path.rstrip('/')}/") or (
            local and any(file.startswith(f"{local}/") for file in repository.sources)
        )
        if not path.startswith("/tmp/") and "." not in posixpath.basename(path):  # noqa: S108
            found.setdefault(path, DataPath(path, local, source, "" if has_code else path))
    unknown = [DataPath("", "", source, "") for source, _ in repository.search(_ACCEPTS_UPLOADS)]
    return list(found.values()) or unknown[:1]


def rails_production_database(repository: Repository) -> tuple[str, str]:
    """Return the adapter name and the text of the `production` section in Rails's config/database.yml.

    Both are empty if the file does not exist.
    """
    text = re.sub(r"#.*", "", repository.read("config/database.yml"))
    section = "".join(re.findall(r"(?ms)^production:.*?(?=^\w|\Z)", text))
    return next(iter(re.findall(r"adapter: *(\w+)", section + text)), ""), section


def rails_other_databases(repository: Repository) -> list[str]:
    """Return the names of Rails's production databases that have their own migrations, such as `queue`."""
    section = rails_production_database(repository)[1]
    return re.findall(r"(?m)^  (?!primary)(\w+):.*\n(?:    .*\n)*?    migrations_paths:", section)


def _sqlite_names(repository: Repository) -> Iterator[tuple[str, str]]:
    adapter, section = rails_production_database(repository)
    if adapter:
        yield from (("config/database.yml", name) for name in re.findall(r"database: *([\w./-]+\.sqlite3?)", section))
    elif next(repository.search(r"(?i)sqlite"), None):
        for source, match in repository.search(_SQLITE):
            if not re.search(r"^django\.|test", match[2]):
                yield source, _joined(source, match, _sqlite_base(repository, source, match))


def _sqlite_base(repository: Repository, source: str, match: re.Match[str]) -> str:
    """Return the directory against which Prisma or Flask resolves a relative SQLite path, or an empty string."""
    requirements = python_requirements(repository)
    line = _line_before(match)
    if source.endswith(".prisma") or re.search(r"flask-sqlalchemy *[=~]= *2", requirements):
        return posixpath.dirname(source)
    is_anchored = re.search(r"(?i)base_?dir|join|connect\(", line)
    return "instance" if "instance_path" in line or ("flask-sqlalchemy" in requirements and not is_anchored) else ""


def _line_before(match: re.Match[str]) -> str:
    return match.string[match.string.rfind("\n", 0, match.start(2)) + 1 : match.start(2)]


def _base_directory(source: str, match: re.Match[str]) -> str:
    """Return the value of the constant that a path starts with, such as BASE_DIR, if it derives from `__file__`."""
    known = {"__file__": source}
    for name, value in re.findall(r"(?m)^(\w+) *= *(.*)\n", match.string[: match.start()]):
        if start := next(filter(None, map(known.get, re.findall(r"\w+", value))), ""):
            levels = sum(int(n or 0) + 1 for n in re.findall(r"\bdirname\(|\.parent\b|\.parents\[(\d)", value))
            known[name] = posixpath.join(start, *[".."] * levels, *(part[1:-1] for part in re.findall(_PART, value)))
    base = next(filter(None, map(known.get, re.findall(r"\w+", _line_before(match)))), "")
    parents = "/.." * len(re.findall(r"\bdirname\(|\.parent\b", _line_before(match)))
    return base + parents if base.startswith(f"{source}/..") else ""


def _joined(source: str, match: re.Match[str], base: str = "") -> str:
    """Join the string literals of a match into a path, which is absolute or relative to the repository."""
    parts = [*re.findall(r"[\w./-]+(?=[\"'`])", match[1]), match[2]]
    if "sqlite3" in parts:  # the driver's name in Go's sql.Open
        parts = parts[-1:]
    line = _line_before(match)
    if re.search(_NAME_BEFORE_DEFAULT, line):
        parts = parts[-1:]
    if re.search(r"__dirname|__file__|root_path", line):
        levels = len(re.findall(r"\bdirname\(|\.parent\b", line)) + ("__file__" not in line)
        return posixpath.normpath(posixpath.join(source, *[".."] * max(levels, 1), *(part.lstrip("/") for part in parts)))
    return posixpath.join(base, *parts)


def _resolve(name: str, working_directory: str) -> tuple[str, str]:
    """Return the absolute path in the container, and the path in the repository, which is empty if it is outside."""
    path = posixpath.normpath(posixpath.join(working_directory, name))
    local = posixpath.relpath(path, working_directory)
    return path, "" if local.startswith("..") else local


def _has_other_files(repository: Repository, directory: str) -> bool:
    try:
        names = repository.files.list_files(directory)
    except OSError:  # such as a link that leaves the project
        return True
    return not all(_DATA_OR_PLACEHOLDER.fullmatch(posixpath.basename(name)) for name in names)
