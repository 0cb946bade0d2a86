"""Publish upstreams as files that Caddy reads for each request, so that instances change without a reload.

No other process takes part in a request, so Caddy keeps working while this agent, Consul or the DNS server is down.

    GROUP -> .GROUP.RANDOM/     replaced atomically
        ID/ADDRESS,PORT,ID      an empty file for each instance; Caddy lists a directory much faster than it reads a file
        00 ... ff -> ID         the buckets, of which a request picks one at random
        after-ID -> ID          the instance to try if this one fails
        slot-0 ... slot-11      contain ADDRESS:PORT; Caddy can repeat only the reading of a file while it holds a request
"""

from __future__ import annotations

import hashlib
import os
import shutil
import tempfile
from collections.abc import Collection, Sequence
from itertools import cycle
from pathlib import Path

from .upstreams import GAP, Instance

UPSTREAMS_DIR = "/run/nexus-balancer/upstreams"
SLOTS = tuple(f"slot-{number}" for number in range(12))
ID_PATTERN = "i[0-9a-f]{12}"
_BUCKETS = tuple(f"{number:02x}" for number in range(256))


class UpstreamFiles:
    """The owner of the upstreams directory. Its methods raise OSError, and are safe to repeat."""

    def __init__(self, directory: str) -> None:
        self._directory = Path(directory)
        self._written: dict[str, Sequence[Instance]] = {}

    def write(self, group: str, instances: Sequence[Instance]) -> None:
        """Replace the upstreams of a group. Without instances, Caddy responds to new requests with 503."""
        link = self._directory / group
        if self._written.get(group) == instances and link.exists():
            return
        self._directory.mkdir(parents=True, exist_ok=True)
        version = Path(tempfile.mkdtemp(prefix=f".{group}.", dir=self._directory))
        obsolete = version
        try:
            _populate(version, instances)
            previous = link.resolve()
            (version / "link").symlink_to(version.name)
            (version / "link").replace(link)
            self._written[group], obsolete = instances, previous
        finally:
            if not obsolete.is_symlink():
                shutil.rmtree(obsolete, ignore_errors=True)

    def retain(self, groups: Collection[str]) -> None:
        """Remove all other groups, and what an interrupted `write` left behind. Each of `groups` must have been written."""
        self._directory.mkdir(parents=True, exist_ok=True)
        self._written = {group: self._written[group] for group in groups}
        used = {*groups, *(os.readlink(self._directory / group) for group in groups)}
        for name in set(os.listdir(self._directory)) - used:
            path = self._directory / name
            if path.is_symlink() or path.is_file():
                path.unlink()
            else:
                shutil.rmtree(path)


def instance_id(instance: Instance) -> str:
    """Return the name of an instance's directory. It is also a sticky session's cookie, on every load balancer."""
    return "i" + hashlib.sha256(f"{instance[0]}:{instance[1]}".encode()).hexdigest()[:12]


def _populate(directory: Path, instances: Sequence[Instance]) -> None:
    ids = [instance_id(instance) for instance in instances]
    for index, (address, port) in enumerate(instances):
        (directory / ids[index]).mkdir()
        (directory / ids[index] / f"{_as_ipv6(address)},{port},{ids[index]}").touch()
        (directory / f"after-{ids[index - 1]}").symlink_to(ids[index])
    for bucket, target in zip(_BUCKETS, cycle(ids), strict=False):
        os.symlink(target, f"{directory}/{bucket}")
    for slot, (address, port) in zip(SLOTS, cycle(instances or [GAP]), strict=False):
        (directory / slot).write_text(f"[{_as_ipv6(address)}]:{port}", encoding="ascii")


def _as_ipv6(address: str) -> str:
    """Return a notation that permits a zone, which `caddy.delivery` needs. The connection still uses IPv4."""
    return address if ":" in address else f"::ffff:{address}"
