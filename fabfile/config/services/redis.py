"""Find a Redis, Valkey or KeyDB that replies before it has written to its standby volume.

A standby gets only what is in a file. Without the append-only file, Redis writes a change at its next save. With
`appendfsync everysec`, it postpones the write for up to 2 s while a sync is running.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

from nexus_agents.protocol.spec import writes_data

from ...common.errors import KeyPath
from ..model.service import Service, Services

DURABLE_SETTINGS = {"appendonly": "yes", "appendfsync": "always"}
# Another image may name its own configuration file in its command, which `args` would replace.
OFFICIAL_IMAGE = re.compile(r"(docker\.io/)?((library/)?redis|valkey/valkey)([:@].*)?")
_IMAGE = re.compile(r"(?P<publisher>.*/)?(?P<name>redis|valkey|keydb)(?P<stack>-stack(-server)?)?([:@][^/]*)?")
_SERVER = re.compile(r"\b(redis|valkey|keydb)-server\b")
_OTHER_PROGRAM = re.compile(r"-sentinel\b|^(\S*/)?(redis|valkey|keydb)-cli\b")
_SETTING = r"""(appendonly|appendfsync)["']?\s+["']?([^\s"';]+)"""
_OPTION = re.compile(f"--{_SETTING}", re.IGNORECASE)
_DIRECTIVE = re.compile(rf"^[ \t]*{_SETTING}", re.IGNORECASE | re.MULTILINE)
_COMMENT = re.compile(r"^[ \t]*#.*", re.MULTILINE)
_FLAGS_VARIABLE = re.compile(r"(REDIS|VALKEY|KEYDB)_(EXTRA_FLAGS|ARGS)")


def parse_options(command: str) -> dict[str, str]:
    """Return the values that a command line gives to DURABLE_SETTINGS. The last one wins, as in Redis."""
    return {name.lower(): value.lower() for name, value in _OPTION.findall(command)}


def format_options(settings: Mapping[str, str]) -> str:
    """Return the settings as command-line options."""
    return " ".join(f"--{name} {value}" for name, value in settings.items())


def find_redis_warnings(service: Service, services: Services) -> Iterator[tuple[KeyPath, str]]:
    """Yield a warning if the service is a Redis on a volume with `standby: true`, and lacks any of DURABLE_SETTINGS."""
    has_standby = any(writes_data(mount) and mount.source in services.standby_volumes for mount in service.volumes)
    if not has_standby or services.is_standby_async or not _is_server(service):
        return
    files = _used_files(service, services.contents)
    stored = {name.lower(): value.lower() for text in files.values() for name, value in _DIRECTIVE.findall(text)}
    variables = (value for name, value in service.env.items() if _FLAGS_VARIABLE.fullmatch(name))
    with_secrets = (" ".join(parts) for name, parts in service.secret_env.items() if _FLAGS_VARIABLE.fullmatch(name))
    options = parse_options("\n".join((*files.values(), _command_line(service), *variables, *with_secrets)))
    settings = _image_defaults(service) | stored | options
    # A value with `$` comes from a shell's variable, and may be right.
    missing = {
        name: value for name, value in DURABLE_SETTINGS.items() if not re.match(rf"{value}$|\$", settings.get(name, ""))
    }
    if not missing:
        return
    configuration = (
        next((name for name in files if name.endswith(".conf")), "") if options.keys().isdisjoint(missing) else ""
    )
    message = f"a failover can lose writes that it has acknowledged; {_describe_change(service, missing, configuration)}"
    if "appendonly" in missing:
        message += (
            ". It then ignores its dump.rdb, so if it has data, first run CONFIG SET appendonly yes in it, and wait until "
            "INFO persistence shows that the rewrite has ended"
        )
    yield ("image" if service.image else "command",), message


def _command_line(service: Service) -> str:
    return " ".join((*service.options.entrypoint, *(service.command or ())))


def _is_server(service: Service) -> bool:
    command = _command_line(service)
    is_redis = _IMAGE.fullmatch(service.image or "") or _SERVER.search(command)
    return bool(is_redis) and not (service.is_job or _OTHER_PROGRAM.search(command))


def _used_files(service: Service, contents: Mapping[str, bytes]) -> dict[str, str]:
    """Return the text of the mounted files that the server may read, without comments, by local name.

    The official image reads only a file that its command names, but that one can include the others.
    """
    is_named = any(file.target.rpartition("/")[2] in _command_line(service) for file in service.files)
    if not is_named and OFFICIAL_IMAGE.fullmatch(service.image or ""):
        return {}
    return {file.source: _COMMENT.sub("", contents.get(file.sha256, b"").decode(errors="replace")) for file in service.files}


def _bitnami_prefix(service: Service) -> str:
    """Return the prefix of the variables of a Bitnami image, such as `REDIS`, or an empty string for another image."""
    image = _IMAGE.fullmatch(service.image or "")
    return image["name"].upper() if image and "bitnami" in (image["publisher"] or "") else ""


def _image_defaults(service: Service) -> dict[str, str]:
    prefix = _bitnami_prefix(service)
    return {"appendonly": service.env.get(f"{prefix}_AOF_ENABLED", "yes").lower()} if prefix else {}


def _describe_change(service: Service, missing: Mapping[str, str], configuration: str) -> str:
    options, image = format_options(missing), _IMAGE.fullmatch(service.image or "")
    if not _command_line(service):
        if prefix := _bitnami_prefix(service):
            return f"add {options} to {prefix}_EXTRA_FLAGS in `env`"
        if image and image["stack"]:
            return f"add {options} to REDIS_ARGS in `env`"
        if OFFICIAL_IMAGE.fullmatch(service.image or ""):
            return 'set args: [--appendonly, "yes", --appendfsync, always]'
    if configuration:
        return f"set {' and '.join(f'`{name} {value}`' for name, value in missing.items())} in {configuration}"
    return f"start the server with {options} in `{'args' if service.image else 'command'}`"
