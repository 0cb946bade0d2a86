"""Resolve a host's ssh_config settings with the local OpenSSH client.

`ssh -G` implements every rule of ssh_config, but costs one process per host. It is therefore run only if a configuration
file has a setting that affects connections. Most machines have only a system file with no such settings.
"""

from __future__ import annotations

import getpass
import glob
import os
import pwd
import re
import shutil
import signal
import socket
import stat
import subprocess
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from ...common.errors import InputError, NexusError
from ...common.paths import explain_read_error
from ...common.text import NotUtf8Error, decode_text
from ...config.model.cluster import SshDefaults
from .settings import LocalEnvironment, SshSettings, parse_ssh_settings

RESOLVE_TIMEOUT = 10.0  # seconds; `Match exec` runs a program, which may use the network
_SYSTEM_CONFIG = Path("/etc/ssh/ssh_config")
_HINT = "fix the line (`ssh -G HOST` shows how ssh interprets it), or set defaults.ssh_config to another file"
_MAX_INCLUDE_DEPTH = 16  # the same limit as in ssh
# Keywords that do not affect Nexus Ops. A file with only these does not require running ssh.
_IGNORED_KEYWORDS_TEXT = """
host sendenv setenv hashknownhosts addkeystoagent forwardagent forwardx11 forwardx11trusted serveraliveinterval
serveralivecountmax tcpkeepalive compression loglevel visualhostkey controlmaster controlpath controlpersist
gssapiauthentication gssapidelegatecredentials gssapikeyexchange stricthostkeychecking batchmode escapechar
passwordauthentication updatehostkeys checkhostip permitlocalcommand usekeychain ignoreunknown
"""
_IGNORED_KEYWORDS = frozenset(_IGNORED_KEYWORDS_TEXT.split())
_ERROR_LOCATION = re.compile(r"^(?P<file>.+?):? line (?P<line>\d+): (?P<message>[^\r\n]*)", re.MULTILINE)


class SshConfigError(NexusError):
    """ssh could not resolve the settings of one host. Other hosts are unaffected."""


def resolve_ssh_settings(ssh: SshDefaults, name: str, user: str | None, port: int | None) -> SshSettings:
    """Return the effective settings for `name`. `user` and `port` take precedence, as on ssh's command line.

    Raises:
        InputError: The configuration file is unusable for all hosts, or ssh is not installed.
        SshConfigError: The settings of this host cannot be resolved.
    """
    file = _select_config_file(ssh)
    if file is None:
        return SshSettings(name, user or "", port or 22)
    return _query_openssh(file, name, user, port, (os.environ.get("HOME"), _file_signature(file)))


def _select_config_file(ssh: SshDefaults) -> Path | str | None:
    """Return the file to pass to ssh, "" for ssh's default files, or None if no file has relevant settings."""
    if not ssh.use_config:
        return None
    if ssh.config:
        _check_config_file(ssh.config)
        return ssh.config if affects_connections(ssh.config) else None
    home = Path("~").expanduser()
    user_config = home / ".ssh/config"
    files = [file for file in (user_config, _SYSTEM_CONFIG) if affects_connections(file)]
    if not files:
        return None
    # ssh takes the home directory from the password database and ignores $HOME.
    return "" if home == Path(pwd.getpwuid(os.getuid()).pw_dir) else files[0]


def _file_signature(file: Path | str) -> tuple[object, ...]:
    """Return a cache key that changes when the file does."""
    files = [Path(file)] if file else [Path("~/.ssh/config").expanduser(), _SYSTEM_CONFIG]
    return tuple((path.stat().st_mtime_ns, path.stat().st_size) for path in files if path.is_file())


def _check_config_file(file: Path) -> None:
    """Reject an unreadable or world-writable file, since it can run any program. ssh checks only ~/.ssh/config itself."""
    try:
        with file.open("rb") as opened:
            mode = os.fstat(opened.fileno()).st_mode
    except OSError as error:
        reason, hint = explain_read_error(file, error)
        raise InputError([f"{file}: {reason}"], hint or _HINT) from None
    if stat.S_ISREG(mode) and mode & stat.S_IWOTH:
        problem = f"{file}: is world-writable, so any local user could run programs as you"
        raise InputError([problem], f"chmod o-w {file}")


def affects_connections(file: Path, depth: int = 0) -> bool:
    """Return whether the file, or a file that it includes, has a setting that affects how hosts are reached."""
    try:
        lines = decode_text(file.read_bytes(), str(file), foreign=True).splitlines()
    except NotUtf8Error:
        return True  # ssh decides what it means
    except OSError:
        return False
    for line in lines:
        match = re.match(r"\s*([^\s=\"#]+)[\s=]*(.*)", line)
        if match is None or line.count('"') % 2:
            if line.strip() and not line.lstrip().startswith("#"):
                return True
            continue
        keyword = match[1].lower()
        if keyword == "include":
            if depth >= _MAX_INCLUDE_DEPTH or any(
                affects_connections(included, depth + 1) for included in _included_files(file, match[2])
            ):
                return True
        elif keyword not in _IGNORED_KEYWORDS or not match[2]:
            return True
    return False


def _included_files(file: Path, arguments: str) -> list[Path]:
    base = _SYSTEM_CONFIG.parent if file.is_relative_to(_SYSTEM_CONFIG.parent) else Path("~/.ssh").expanduser()
    patterns = [os.path.expanduser(argument.strip('"')) for argument in arguments.split()]
    return [Path(path) for pattern in patterns for path in glob.glob(str(base / pattern))]


@lru_cache(maxsize=4096)
def _query_openssh(file: Path | str, name: str, user: str | None, port: int | None, _signature: object) -> SshSettings:
    """Run `ssh -G` for one host. Only successful results are cached."""
    program = shutil.which("ssh")
    if program is None:
        config_file = file or "~/.ssh/config"
        message = f"{config_file}: `ssh` is required to interpret this file, but was not found on this machine"
        raise InputError([message], "install the OpenSSH client, or ignore the file: `ssh_config: none` under defaults")
    argv = [program, "-G", *(["-F", str(file)] if file else []), *(["-l", user] if user else [])]
    argv += ["-p", str(port)] if port else []
    code, out, err = _run_ssh([*argv, "--", name], name)
    if code and "jumphost loop" in err:  # `Host *` made the jump host its own jump host, so connect to it directly
        code, out, err = _run_ssh([*argv, "-o", "ProxyJump=none", "--", name], name)
    if code:
        raise _config_error(name, err)
    try:
        return parse_ssh_settings(name, out, _local_environment())
    except ValueError as error:
        raise SshConfigError(
            f"cannot parse the output of `ssh -G {name}`: {error}", "check the ssh version: ssh -V"
        ) from error


def _run_ssh(argv: list[str], name: str) -> tuple[int, str, str]:
    """Return ssh's exit code, stdout and stderr. On a timeout or interrupt, also kill what `Match exec` started."""
    with subprocess.Popen(
        argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True
    ) as process:
        try:
            out, err = process.communicate(timeout=RESOLVE_TIMEOUT)
        except BaseException as error:
            with suppress(ProcessLookupError, PermissionError):  # macOS reports EPERM if the group has just exited
                os.killpg(process.pid, signal.SIGKILL)
            if isinstance(error, subprocess.TimeoutExpired):
                message = f"`ssh -G {name}` timed out after {RESOLVE_TIMEOUT:.0f} s"
                raise SshConfigError(message, "check whether a `Match exec` command in ssh_config hangs") from None
            raise
    return process.returncode, out.decode("utf-8", "replace"), err.decode("utf-8", "replace")


def _config_error(name: str, err: str) -> NexusError:
    """Return InputError if ssh reports a problem with the file itself, and otherwise SshConfigError for this host."""
    problems = [f"{match['file']}:{match['line']}: {match['message']}" for match in _ERROR_LOCATION.finditer(err)]
    if problems:
        return InputError(problems, _HINT)
    last_line = next((line for line in reversed(err.strip().splitlines()) if "terminating" not in line), "no reason given")
    if "permissions" in last_line.lower() or "bad owner" in last_line.lower():
        return InputError([last_line], _HINT)
    return SshConfigError(
        f"the ssh_config settings for {name} are invalid: {last_line}", f"`ssh -G {name}` shows the effective settings"
    )


def _local_environment() -> LocalEnvironment:
    home = str(Path("~").expanduser())
    return LocalEnvironment(home, getpass.getuser(), os.getuid(), socket.gethostname(), dict(os.environ))
