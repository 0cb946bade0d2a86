"""Parse the output of `ssh -G` into connection settings."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

DEFAULT_KNOWN_HOSTS_FILES = ("~/.ssh/known_hosts", "/etc/ssh/ssh_known_hosts")
_DEFAULT_KEYS = re.compile(r"~/\.ssh/id_[a-z0-9_]+")


@dataclass(frozen=True, slots=True)
class LocalEnvironment:
    """The values from the operator's machine that ssh_config's `%` tokens and `${NAME}` variables expand to."""

    home: str
    user: str
    uid: int
    machine: str
    env: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class SshSettings:
    """The effective ssh_config settings for one host. An empty or None value is not set in ssh_config.

    Attributes:
        jumps: The jump hosts, in connection order.
        keys: The explicitly configured key files, without ssh's defaults.
        identities_only: Offer no other keys.
        agent: The agent's socket path, "" to disable the agent, or None to use SSH_AUTH_SOCK.
        connect_timeout: ConnectTimeout, in seconds.
        known_hosts: The user and global known_hosts files.
        revoked: The RevokedHostKeys file.
        alias: The host's name in known_hosts files (HostKeyAlias).
    """

    hostname: str
    user: str = ""
    port: int = 22
    jumps: tuple[str, ...] = ()
    proxy_command: str = ""
    keys: tuple[Path, ...] = ()
    identities_only: bool = False
    agent: str | None = None
    connect_timeout: int | None = None
    known_hosts: tuple[Path, ...] = tuple(Path(name).expanduser() for name in DEFAULT_KNOWN_HOSTS_FILES)
    revoked: Path | None = None
    alias: str = ""


def parse_ssh_settings(name: str, text: str, local: LocalEnvironment) -> SshSettings:
    """Parse the output of `ssh -G NAME`. Raises ValueError if it is malformed."""
    options: dict[str, list[str]] = {}
    for line in text.splitlines():
        key, _, value = line.partition(" ")
        options.setdefault(key.lower(), []).append(value.strip())
    if "hostname" not in options:
        raise ValueError("ssh -G printed no hostname")

    def first(key: str) -> str:
        value = options.get(key, [""])[0]
        return "" if value.lower() == "none" else value

    tokens = _token_values(name, first("hostname"), first("port") or "22", first("user"), first("hostkeyalias"), local)

    def path(value: str) -> Path:
        return Path(_expand_path(value, tokens, local))

    identity_files = options.get("identityfile", [])
    only_defaults = len(identity_files) > 1 and all(_DEFAULT_KEYS.fullmatch(value) for value in identity_files)
    known_hosts = [path(word) for key in ("userknownhostsfile", "globalknownhostsfile") for word in first(key).split()]
    jumps = [] if not first("proxyjump") else [hop.strip() for hop in first("proxyjump").split(",")]
    return SshSettings(
        first("hostname"),
        first("user"),
        int(first("port") or 22),
        tuple(jumps),
        _expand_tokens(first("proxycommand"), tokens),
        () if only_defaults else tuple(path(value) for value in identity_files if value.lower() != "none"),
        first("identitiesonly") == "yes",
        _agent_socket(options, tokens, local),
        int(first("connecttimeout")) if first("connecttimeout").isdigit() else None,
        tuple(known_hosts),
        path(first("revokedhostkeys")) if first("revokedhostkeys") else None,
        first("hostkeyalias"),
    )


def parse_jump_host(text: str) -> tuple[str | None, str, int | None]:
    """Parse a jump host into user, host and port. `ssh -G` may put any host in brackets. Raises ValueError if invalid."""
    match = re.fullmatch(r"(?:ssh://)?(?:(.+)@)?(\[[^\[\]]+\]|[^@:\[\]]+|[0-9A-Fa-f:.]+)(?::([0-9]+))?/?", text)
    if match is None:
        raise ValueError(f"ProxyJump {text} is not [user@]host[:port]")
    return match[1], match[2].strip("[]"), int(match[3]) if match[3] else None


def _agent_socket(options: Mapping[str, list[str]], tokens: Mapping[str, str], local: LocalEnvironment) -> str | None:
    value = options.get("identityagent", [""])[0]
    if value.lower() == "none":
        return ""
    if value in ("", "SSH_AUTH_SOCK"):
        return None
    if re.fullmatch(r"\$[A-Za-z_][A-Za-z0-9_]*", value):
        return local.env.get(value[1:], "")
    return _expand_path(value, tokens, local)


def _token_values(name: str, hostname: str, port: str, user: str, alias: str, local: LocalEnvironment) -> dict[str, str]:
    """Return the values of the TOKENS in ssh_config(5) that are known before connecting."""
    connection = hashlib.sha1(f"{local.machine}{hostname}{port}{user}".encode(), usedforsecurity=False).hexdigest()
    return {
        "%": "%",
        "C": connection,
        "d": local.home,
        "h": hostname,
        "i": str(local.uid),
        "j": "",
        "k": alias or name,
        "L": local.machine.partition(".")[0],
        "l": local.machine,
        "n": name,
        "p": port,
        "r": user,
        "u": local.user,
    }


def _expand_tokens(text: str, tokens: Mapping[str, str]) -> str:
    return re.sub(r"%(.)", lambda match: tokens.get(match[1], match[0]), text)


def _expand_path(text: str, tokens: Mapping[str, str], local: LocalEnvironment) -> str:
    """Expand `~`, tokens and `${NAME}` in a path. An unset variable is left as is, so the path matches no file."""
    if text == "~" or text.startswith("~/"):
        text = local.home.replace("%", "%%") + text[1:]
    text = re.sub(r"\$\{([A-Za-z_][A-Za-z0-9_]*)\}", lambda match: local.env.get(match[1], match[0]), text)
    return _expand_tokens(text, tokens)
