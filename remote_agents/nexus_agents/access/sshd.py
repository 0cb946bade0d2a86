"""Find the settings of this host's sshd that would refuse the account of deploy keys, or bypass its forced commands."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase

from ..protocol.access import ACCOUNT, ACCOUNT_HOME, AUTHORIZED_KEYS
from .account import is_foreign_account


def parse_settings(output: str) -> dict[str, list[str]]:
    """Return the words of each setting in the output of `sshd -T`. A list may be spread over several lines."""
    settings: dict[str, list[str]] = {}
    for name, *words in filter(None, map(str.split, output.splitlines())):
        settings.setdefault(name.lower(), []).extend(words)
    return settings


def find_obstacles(settings: Mapping[str, Sequence[str]]) -> Iterator[str]:
    """Yield a clause for each setting that keeps deploy keys out, with its remedy. The account's group has its name."""
    in_match = f"in a block `Match User {ACCOUNT}`"
    for name in ("AllowUsers", "AllowGroups"):
        patterns = [pattern.partition("@")[0] for pattern in settings.get(name.lower(), ())]  # the address is not known
        if patterns and not any(fnmatchcase(ACCOUNT, pattern) for pattern in patterns):
            yield f"{name} excludes {ACCOUNT}; add it there"
    for name in ("DenyUsers", "DenyGroups"):
        if any(fnmatchcase(ACCOUNT, pattern.removesuffix("@*")) for pattern in settings.get(name.lower(), ())):
            yield f"{name} includes {ACCOUNT}; remove it there"
    if [*settings.get("pubkeyauthentication", ["yes"])] == ["no"]:
        yield f"PubkeyAuthentication is off; turn it on {in_match}"
    if {"any", "publickey"}.isdisjoint(settings.get("authenticationmethods", ["any"])):
        yield f"AuthenticationMethods requires more than a key; set `publickey` {in_match}"
    if AUTHORIZED_KEYS not in map(_expand, settings.get("authorizedkeysfile", ())):
        yield f"AuthorizedKeysFile omits .ssh/authorized_keys; set that {in_match}"
    for name in ("ForceCommand", "ChrootDirectory"):
        if [*settings.get(name.lower(), ["none"])] != ["none"]:
            yield f"{name} applies to {ACCOUNT}; set `{name} none` {in_match}"


def _expand(path: str) -> str:
    return os.path.join(ACCOUNT_HOME, path.replace("%h", ACCOUNT_HOME).replace("%u", ACCOUNT).removeprefix("~/"))


def main() -> int:
    """Print the obstacles as a JSON list, and return 0."""
    client = os.environ.get("SSH_CONNECTION", "127.0.0.1").split()[0]  # the operator's address stands in for the holder's
    argv = ["/usr/sbin/sshd", "-T", "-C", f"user={ACCOUNT},host={client},addr={client}"]
    try:
        output = subprocess.run(argv, capture_output=True, text=True, errors="replace", check=True).stdout
        obstacles = [f"sshd's {text}" for text in find_obstacles(parse_settings(output))]
    except (OSError, subprocess.CalledProcessError) as error:
        obstacles = [f"sshd's settings cannot be read: {' '.join(str(getattr(error, 'stderr', error)).split())}"]
    if is_foreign_account():
        obstacles.append(f"an account named {ACCOUNT} already exists; rename it")
    print(json.dumps(obstacles))
    return 0
