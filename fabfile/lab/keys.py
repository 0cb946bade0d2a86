"""Manage the lab's SSH key and known_hosts file."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Collection, Mapping
from pathlib import Path

from ..common.errors import NexusError
from .compose import NODES


def key_file(root: Path) -> Path:
    """Return the path of the private key that logs in to the lab's nodes."""
    return root / "id_ed25519"


def known_hosts_file(root: Path) -> Path:
    """Return the path of the file that pins the nodes' host keys."""
    return root / "known_hosts"


def read_known_hosts(root: Path) -> str:
    """Return the contents of known_hosts, or "" if it does not exist."""
    file = known_hosts_file(root)
    return file.read_text("utf-8", "replace") if file.is_file() else ""


def ensure_key(root: Path) -> str:
    """Return the public key as one line without a comment, generating the key pair on first use."""
    private, public = key_file(root), key_file(root).with_suffix(".pub")
    if not private.is_file():
        temporary = private.with_suffix(".new")
        for leftover in (temporary, Path(f"{temporary}.pub")):
            leftover.unlink(missing_ok=True)  # from an interrupted run; ssh-keygen would prompt before overwriting
        _run_keygen("-q", "-t", "ed25519", "-N", "", "-C", "nexus-lab", "-f", str(temporary))
        Path(f"{temporary}.pub").unlink()
        os.replace(temporary, private)  # ssh-keygen creates it with mode 0600
        public.unlink(missing_ok=True)
    if not public.is_file():  # derived from the private key, so that an interruption leaves no mismatched pair
        write_if_changed(public, _run_keygen("-y", "-f", str(private)))
    return " ".join(public.read_text().split()[:2])


def render_known_hosts(host_keys: Mapping[str, str], existing: str = "", members: Collection[str] = ()) -> str:
    """Render known_hosts with the trusted and the already pinned nodes. Lines for other hosts are preserved.

    Args:
        host_keys: The public key line of each node, by name.
        existing: The file's current contents.
        members: The addresses of further nodes to pin.
    """
    included = {node.name for node in NODES if node.trusted or node.ssh in members} | set(pinned_nodes(existing))
    lines = [
        f"{node.ssh} {' '.join(host_keys[node.name].split()[:2])}"
        for node in NODES
        if node.name in included and node.name in host_keys
    ]
    nodes = {node.ssh for node in NODES if node.name in host_keys}
    others = [line for line in existing.splitlines() if line.strip() and line.split()[0] not in nodes]
    return "".join(f"{line}\n" for line in [*lines, *others])


def pinned_nodes(known_hosts: str) -> tuple[str, ...]:
    """Return the nodes in known_hosts that lab.up does not pin, which means that they were added to the cluster."""
    addresses = {line.split()[0] for line in known_hosts.splitlines() if line.strip()}
    return tuple(node.name for node in NODES if not node.trusted and node.ssh in addresses)


def write_if_changed(path: Path, text: str, mode: int = 0o600) -> None:
    """Write `text` to `path` atomically, unless the file already has that content."""
    if path.is_file() and path.read_text() == text:
        return
    temporary = path.with_name(f".{path.name}.new")
    temporary.write_text(text)
    temporary.chmod(mode)
    os.replace(temporary, path)


def _run_keygen(*args: str) -> str:
    try:
        result = subprocess.run(["ssh-keygen", *args], capture_output=True, text=True, check=False)
    except FileNotFoundError as error:
        raise NexusError("ssh-keygen was not found", "install OpenSSH (Debian: openssh-client)") from error
    if result.returncode != 0:
        raise NexusError(f"ssh-keygen failed: {result.stderr.strip()}")
    return result.stdout
