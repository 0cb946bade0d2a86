"""Keys that define the process: command, environment, user, resource limits and release command.

Commands, arguments and environment values are escaped where they are passed to systemd, Docker or Caddy. Almost any
text is therefore valid, except for characters that cannot be escaped.

Home directories are hidden from a command, except for the paths that it runs from (see `visible_home_paths`).

`release` runs once before a new version starts. It has the syntax of `args` for an image, and of `command` otherwise.
"""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from voluptuous import Invalid, MultipleInvalid

from ....common.formatting import quote_value
from ....common.secret_detection import has_private_key
from ...yaml import schema, validators
from ...yaml.schema import Key, entry_name_validator, validator
from ...yaml.validators import validate_line
from ...yaml.variables import validate_file_names

_MEMORY = r"([0-9]{1,8}(?:\.[0-9]{1,3})?) ?(?:([MmGg])[Ii]?[Bb]?)?"


# Also allows relative paths, which are valid with `source`. Without it, `validate_directory` requires an absolute path.
WORKING_DIR_SCHEMA = {"type": "string", "minLength": 1, "maxLength": 1024}
DIRECTORY_PATTERN = r"(/[A-Za-z0-9._+@-]+)+/?"
_validate_directory_syntax = validators.pattern_validator(
    DIRECTORY_PATTERN, "an absolute directory path such as /srv/app (letters, digits, . _ + @ -)", 1024
)

_validate_user_syntax = validators.pattern_validator(
    r"([a-z_][a-z0-9_-]*|[0-9]{1,10})(:([a-z_][a-z0-9_-]*|[0-9]{1,10}))?",
    "a user name (a-z, 0-9, - and _, not starting with a digit or -), a UID for an image, or USER:GROUP",
    65,
)

_SHELL_EXPANSION = r"\$[A-Za-z_{(][A-Za-z0-9_]*[})]?|`"
_SHELL_SYNTAX_BY_QUOTE = {  # the syntax that a shell interprets inside each kind of quotes
    "": re.compile(rf"2?>&1|&&|\|\||>>|[|;&<>()]|{_SHELL_EXPANSION}"),
    '"': re.compile(_SHELL_EXPANSION),
    "'": re.compile(r"(?!)"),
}
_SHELL_ONLY_ARGUMENT = re.compile(
    r"&&|\|\|?|>>?|2>&1|(-[\w.-]+=)?([\w.:\[\]]*:)?\$([A-Za-z_]\w*|\{[A-Za-z_]\w*\})", re.ASCII
)
validate_env_name = validators.pattern_validator(
    r"[A-Za-z_][A-Za-z0-9_.-]*", "a valid variable name (letters, digits and _, not starting with a digit)", 128
)

_ARGUMENT_JSON_SCHEMA = {"type": ["string", "integer"]}
_COMMAND_RANGE_DOC = "up to 8192 characters per argument; in a list, an argument after the first can have several lines"

# A container's multi-line variable passes through the environment of the Docker client, which runs as root. These names
# would configure the client, the Go runtime, the C library or the shell that starts it.
_CLIENT_VARIABLE = re.compile(
    r"(DOCKER|BUILDKIT|BUILDX|NOTARY|OTEL|GRPC|XDG|LD|GLIBC|MALLOC|LC|BASH)_.*|(?i:(HTTPS?|ALL|NO)_PROXY)|SSL_CERT_(FILE|DIR)"
    r"|GO(DEBUG|GC|MAXPROCS|MEMLIMIT|TRACEBACK)|HOME|PATH|TMPDIR|GCONV_PATH|LOCPATH|NLSPATH|HOSTALIASES|LANG|TZ|OPTIND"
)

_HOME_ROOTS = ("/home", "/root")
_HOME_PATH_ARGUMENT = re.compile(r"(?:^|[\s=:'\"])(/(?:home|root)/[^\s:;'\"]+)")


@validator(_validate_directory_syntax.schema, "an absolute path; letters, digits, `. _ + @ -`")
def validate_directory(value: object) -> str:
    """Validate an absolute path and remove any trailing slash."""
    text = str(_validate_directory_syntax(value))
    if {".", ".."} & set(text.split("/")):
        raise Invalid("must not contain a . or .. component")
    return text.rstrip("/")


@validator({"anyOf": [_validate_user_syntax.schema, {"type": "integer", "minimum": 0}]})
def validate_service_user(value: object) -> str:
    """Validate `USER` or `USER:GROUP`. The parser allows numeric IDs, such as `1000:1000`, only for an image."""
    return str(_validate_user_syntax(str(value) if isinstance(value, int) and not isinstance(value, bool) else value))


@validator(
    {"anyOf": [{"type": "integer", "minimum": 6, "maximum": 1 << 24}, {"type": "string", "pattern": f"^({_MEMORY})$"}]},
    "at least 6M; `256M`, `1G`, or a number of MiB",
)
def validate_memory(value: object) -> int:
    """Return MiB from an integer or a string with a unit (`256M`, `1.5g`, `512MB`). Docker's minimum is 6 MiB."""
    parts = re.fullmatch(_MEMORY, value) if isinstance(value, str) else None
    mebibytes = int(float(parts[1]) * {"M": 1, "G": 1024}[(parts[2] or "M").upper()]) if parts else value
    if isinstance(mebibytes, bool) or not isinstance(mebibytes, int) or not 6 <= mebibytes <= 1 << 24:
        raise Invalid("is not a memory size of at least 6M, such as 256M, 1G, or a number of MiB")
    return mebibytes


def validate_line_or_integer(value: object) -> Any:
    """Accept a single line or an integer. The parser later restores the integer's original spelling (`-0`)."""
    if isinstance(value, int) and not isinstance(value, bool) and abs(value) < 10**18:
        return value
    return validate_line(value)


def validate_line_or_number(value: object) -> Any:
    """Like `validate_line_or_integer`, but also accept a decimal."""
    return value if isinstance(value, float) else validate_line_or_integer(value)


def _validate_argument(value: object, is_first: bool) -> None:
    """Allow a script of several lines, except as the first item, which may name the program."""
    is_script = isinstance(value, str) and not is_first and "\n" in value
    validate_line_or_integer(re.sub(r"[\n\t]", " ", str(value)) if is_script else value)


@validator(
    {"anyOf": [{"type": "string"}, {"type": "array", "items": _ARGUMENT_JSON_SCHEMA}]},
    "a list, or a string that is split like `command`",
)
def validate_args(value: object) -> list[Any]:
    """Return arguments from a list of strings and integers, or from a string that is split by shell rules."""
    if isinstance(value, str):
        return split_command(value)
    if not isinstance(value, list):
        raise Invalid("is not a list of arguments, such as [serve, --port, 8080]")
    errors: list[Invalid] = []
    for n, item in enumerate(value):
        try:
            _validate_argument(item, is_first=n == 0)
        except Invalid as e:
            e.prepend([n])
            errors.append(e)
    if errors:
        raise MultipleInvalid(errors)
    return value


@validator({"anyOf": [{"type": "string"}, {"type": "array", "items": _ARGUMENT_JSON_SCHEMA}]}, _COMMAND_RANGE_DOC)
def validate_command(value: object) -> list[Any]:
    """Return the argv of a process from a list or a string. A string is split by shell rules but not run by a shell."""
    if isinstance(value, str):
        parts = split_command(value)
        if problem := _program_error(parts):
            raise Invalid(problem)
        return parts
    if not isinstance(value, list):
        raise Invalid("is not a command; use a list such as [python3, -m, http.server, 8080], or a string")
    if not value:
        raise schema.MessageOnlyError("is empty; list the program, then its arguments")
    argv: list[Any] = validate_args(value)
    if problem := _program_error(argv):
        raise Invalid(problem, [0])
    return argv


def split_command(text: str) -> list[str]:
    """Split a command by shell rules. Raises Invalid if it would need a shell to run."""
    try:
        argv = shlex.split(validate_line(text))
    except ValueError as e:
        raise Invalid(f"cannot be split into arguments: {str(e).lower()}") from None
    if syntax := find_shell_syntax(text):
        raise Invalid(f"contains {syntax}, but is not run by a shell; quote it, or use [sh, -c, '…']")
    if argv and (assignment := re.match(r"[A-Za-z_][A-Za-z0-9_]*=", argv[0])):
        raise Invalid(f"starts with the variable {assignment[0][:-1]}; set it under env")
    return argv


def find_shell_syntax(text: str) -> str | None:
    """Return the first part of `text` that a shell would interpret, or None."""
    quote, n = "", 0
    while n < len(text):
        if text[n] == "\\" and quote != "'":
            n += 2
            continue
        if text[n] in "'\"" and quote in ("", text[n]):
            quote = "" if quote else text[n]
        elif match := _SHELL_SYNTAX_BY_QUOTE[quote].match(text, n):
            return match[0]
        n += 1
    return None


def find_shell_only_argument(argv: Sequence[str]) -> str | None:
    """Return the first argument that is only meaningful to a shell, or None. Returns None if the program is a shell."""
    if argv[0].rpartition("/")[2] in ("sh", "bash", "dash", "ash", "ksh", "zsh"):
        return None
    return next((item for item in argv if _SHELL_ONLY_ARGUMENT.fullmatch(item)), None)


def _program_error(argv: Sequence[object]) -> str | None:
    """Return why systemd would reject or misinterpret the program, or None."""
    program = str(argv[0]) if argv else ""
    if not program.strip():
        return "must name a program"
    if program[0] in "-@:+!|":
        return f"starts with {program[0]}, which systemd treats as a special prefix; use the program's path"
    too_long = any(len(part.encode()) > 255 for part in program.split("/"))
    if too_long or program in (".", "..") or any(c in program for c in "\"'\\"):
        return "is not a valid program for systemd (no quotes or backslashes, at most 255 bytes per name)"
    if invisible := next((char for char in program if not char.isprintable()), ""):  # usually pasted from a web page
        return f"has an invisible character (U+{ord(invisible):04X}) in the program's name"
    if "/" in program:
        invalid = not program.startswith("/") or program.endswith("/")
        return "is not an absolute path to a program, or a name to look up in PATH" if invalid else None
    return "contains spaces; each list item must be one argument" if " " in program else None


@validator(
    {"type": ["string", "number"]},
    "names: letters, digits and `_`, plus `.` and `-` for an image; values: up to 8192 characters, on one or more lines",
)
def validate_env_value(value: object) -> Any:
    """Accept text or a number. The parser later restores the number's original spelling (`1.10`)."""
    if not isinstance(value, str):
        return validate_line_or_number(value)
    if problem := env_value_error(value):
        raise (schema.MessageOnlyError if "\n" in value else Invalid)(problem)  # several lines may be a private key
    return value


def env_value_error(text: str) -> str:
    """Return why `text` cannot be the value of a variable that is not a secret, or an empty string."""
    if problem := validators.single_line_error(re.sub(r"\r?\n|\t", " ", text)):
        return problem.replace("line break, control character", "control character")
    if "\n" in text and has_private_key([text.encode()]):
        return "contains a private key; store it with inv secrets.set, and list it under secrets"
    return ""


def multiline_name_error(variable: str) -> str:
    """Return why a container's variable cannot have several lines, or an empty string."""
    if _CLIENT_VARIABLE.fullmatch(variable) or not variable.isidentifier():
        return (
            f"a container cannot get several lines in a variable named {quote_value(variable)}; use another name, or a file"
        )
    return ""


def find_multiline_errors(service: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield (variable, message) for the multi-line values in an unvalidated service's `env` that it cannot get."""
    env = service.get("env")
    for name, value in env.items() if "image" in service and isinstance(env, dict) else ():
        if isinstance(value, str) and "\n" in value and (error := multiline_name_error(name)):
            yield name, error


def is_in_home_directory(path: str) -> bool:
    """Return whether the path is within /home or /root."""
    return any(_is_within(_normalize_path(path), home) for home in _HOME_ROOTS)


def visible_home_paths(command: Sequence[str], working_dir: str | None) -> tuple[str, ...]:
    """Return the paths under /home and /root that a command can read: its working directory and its installation.

    For `…/bin/NAME`, the installation is the parent of `bin`, because a virtual environment keeps its libraries there. The
    same applies to `shims` for rbenv, pyenv and asdf. An entire home directory contains keys and shell history, so it is
    visible only if it is the working directory.
    """
    paths = [working_dir] if working_dir and is_in_home_directory(working_dir) else []
    program = _normalize_path(command[0])
    if program.startswith("/") and is_in_home_directory(program) and not any(_is_within(program, path) for path in paths):
        paths.append(_program_install_path(program))
    return tuple(paths)


def _program_install_path(program: str) -> str:
    directory = posixpath.dirname(program)
    parent = posixpath.dirname(directory)
    if posixpath.basename(directory) in ("bin", "shims") and not _is_entire_home(parent):
        return parent
    return program if _is_entire_home(directory) else directory


def find_hidden_home_path(command: Sequence[str], paths: Sequence[str]) -> str | None:
    """Return the first home path in the arguments that is outside the visible `paths`, or None.

    This also finds paths inside an argument, such as `--config=…` or `cd … && …`.
    """
    referenced = (match[1] for item in command[1:] for match in _HOME_PATH_ARGUMENT.finditer(item))
    return next(
        (path for path in referenced if not any(_is_within(_normalize_path(path), visible) for visible in paths)), None
    )


def find_home_path_errors(service: object) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (key path, message) for each home path of an unvalidated service that systemd could not start it with."""
    values: Mapping[str, Any] = service if isinstance(service, dict) else {"command": service}
    if "image" in values:
        return
    command, directory = values.get("command"), values.get("working_dir")
    as_root = str(values.get("user", "")).partition(":")[0] == "root"
    program = command[0] if isinstance(command, list) and command else command
    paths = {(("command",) if isinstance(service, dict) else ()): program, ("working_dir",): directory}
    for key, path in paths.items():
        if not as_root and isinstance(path, str) and path.startswith("/") and _is_within(_normalize_path(path), "/root"):
            yield key, "is under /root, which only root can access; set user: root, or move it elsewhere"
    if isinstance(directory, str) and directory.startswith("/") and _normalize_path(directory) == "/home":
        yield ("working_dir",), "contains every user's home directory; choose a directory of one user"


def _normalize_path(path: str) -> str:
    """Resolve `..` and collapse a leading `//`, which POSIX preserves."""
    return posixpath.normpath(path).replace("//", "/")


def _is_within(path: str, directory: str) -> bool:
    return path == directory or path.startswith(f"{directory}/")


def _is_entire_home(directory: str) -> bool:
    """Return whether the directory is /home or a user's home directory."""
    return directory in _HOME_ROOTS or posixpath.dirname(directory) == "/home"


def release_command_error(service: Mapping[str, Any]) -> str:
    """Return the error in the release command of an unvalidated service, or an empty string.

    Errors that the key's validator reports are not repeated.
    """
    if "release" not in service:
        return ""
    try:
        argv = validate_args(service["release"])
    except Invalid:
        return ""
    if not argv or not str(argv[0]).strip():
        return "must name a program, such as [bin/rails, db:migrate]"
    if "image" in service or "source" in service:  # the program may be relative to the working directory
        return ""
    try:
        validate_command(argv)
    except Invalid as e:
        return str(e.msg)
    return ""


def release_command_home_paths(values: Mapping[str, Any]) -> dict[str, tuple[str, ...]]:
    """Return `home_paths` extended with the release command's paths, or an empty mapping if they do not apply."""
    if "release" not in values or "image" in values:
        return {}
    existing = values.get("home_paths", ())
    added = visible_home_paths(values["release"], values.get("working_dir"))
    return {"home_paths": tuple(dict.fromkeys((*existing, *added)))}


COMMAND_KEY = Key(
    "command",
    validate_command,
    "the command to run: a list, or a string that is split by shell rules. It is not run by a shell, so unquoted "
    'shell syntax (`|`, `&&`, `>`, `$VAR`) in a string is rejected; for a shell, use `[sh, -c, "…"]`. The program is '
    "an absolute path or a name in PATH. Either this or `image` is required; with `image`, it is the same as `args`",
    keep_spelling=True,
)


ENV_KEYS = (
    Key(
        "env",
        {entry_name_validator(validate_env_name): validate_env_value},
        "environment variables: a mapping, or a list of `NAME=value`; in a list, a bare name takes its value from your "
        "environment. `${secret:NAME}` in a value inserts a [secret](../guides/services.md#pass-secrets)",
        "none",
        range=validate_env_value.range,
        schema={
            "anyOf": [
                {"type": "object", "additionalProperties": validate_env_value.schema},
                {"type": "array", "items": {"type": "string"}},
            ]
        },
        keep_spelling=True,
    ),
    Key(
        "env_file",
        validate_file_names,
        "files of `NAME=value` lines; `env` and `secrets` take precedence; see [variables](../guides/services.md)",
        "none",
    ),
)


PROCESS_KEYS = (
    Key(
        "user",
        validate_service_user,
        "the user to run as, with an optional group (`app:www-data`). For a command, the name of a user on the host; for "
        "an image, a user name from the image or a UID",
        "command: a dedicated user for the service; image: the image's user",
    ),
    Key(
        "working_dir",
        validate_directory,
        "the working directory. For a command it is read-only, and can be inside a home directory",
        "command: its `source`, or `/var/lib/nexus-svc-NAME`; image: the image's working directory",
        schema=WORKING_DIR_SCHEMA,
    ),
    Key("memory", validate_memory, "the memory limit; a process that exceeds it is killed and restarted", "none"),
    Key(
        "cpu",
        validators.number_validator(0.01, 1024, "a number of cores (0.01-1024)", whole=False),
        "the CPU limit, in cores",
        "none",
    ),
    # Below 16, Docker's own threads fail at startup. The maximum is the kernel's limit.
    Key(
        "pids_limit",
        validators.number_validator(16, 1 << 22, "a number of processes and threads (16-4194304)", range="16–4194304"),
        "the maximum number of processes and threads",
        "image: none; command: systemd's default",
    ),
)


RELEASE_KEYS = (
    Key(
        "release",
        validate_args,
        "a [release command](../guides/releases.md#run-migrations), such as a migration, that runs once before the first "
        "instance of a new version starts. The old version keeps running until it succeeds",
        "none",
        keep_spelling=True,
        range="like `command`; for an image, like `args`",
    ),
    Key(
        "release_timeout",
        validators.duration_validator(1, 86400),
        "the time limit for the release command",
        "5 min",
        requires=(("release", "requires release"),),
    ),
)


STOP_TIMEOUT_KEY = (
    # The minimum is 1, because systemd treats 0 as no timeout.
    Key(
        "stop_timeout",
        validators.duration_validator(1, 3600),
        "how long an instance has to stop before it is killed",
        "10 s",
    )
)
