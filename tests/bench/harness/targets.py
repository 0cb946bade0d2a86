"""Describe the benchmark's hosts, and render them as an inventory for each tool."""

from __future__ import annotations

import ipaddress
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from fabfile.common.errors import RefusedError
from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Cluster, Host

Entry = Mapping[str, str]  # path, mode, owner and group; a file also has `source`, its local name


@dataclass(frozen=True, slots=True)
class HostFiles:
    """The host-specific part of the end state: Consul's directories and configuration files."""

    directories: tuple[Entry, ...]
    configs: tuple[Entry, ...]

    @property
    def operations(self) -> int:
        """Number of operations in peers/pyinfra_deploy.py.

        Seven are fixed (two users, binary, unit, reload, restart, service), plus one per directory and file.
        """
        return 7 + len(self.directories) + len(self.configs)

    def to_json(self) -> dict[str, list[dict[str, str]]]:
        return {"directories": [dict(d) for d in self.directories], "configs": [dict(f) for f in self.configs]}


@dataclass(frozen=True, slots=True)
class Target:
    """A host and its connection settings. `files` is the directory of its rendered files."""

    name: str
    ssh: str
    port: int
    user: str
    key: Path
    known_hosts: Path
    files: Path

    @property
    def sudo(self) -> bool:
        return self.user != "root"


def lab_targets(cluster: Cluster, files: Path) -> tuple[Target, ...]:
    """Return the targets. Raises RefusedError unless every host is on loopback and sets user, key and known_hosts."""
    return tuple(_target(cluster, host, files / host.name) for host in cluster.hosts)


def _target(cluster: Cluster, host: Host, files: Path) -> Target:
    if not is_loopback(host.ssh):
        raise RefusedError(
            Refusal.NOT_A_LAB,
            f"{host.name} ({host.ssh}) is not a lab host, and benchmarks wipe their hosts",
            "benchmarks run only on loopback addresses; use the shipped hosts.yml",
        )
    if host.user is None or host.key is None or cluster.ssh.known_hosts is None:
        raise RefusedError(
            Refusal.NOT_CONFIGURED, f"{host.name}: user, key and known_hosts are required in a benchmark's inventory"
        )
    return Target(host.name, host.ssh, host.port or 22, host.user, host.key, cluster.ssh.known_hosts, files)


def nexus_inventory(cluster: Cluster, targets: Sequence[Target], firewall: bool = False) -> str:
    """Return a hosts.yml for the targets. Without the firewall, it is limited to what the other tools also deploy."""
    hosts: dict[str, Any] = {
        host.name: {"ssh": t.ssh, "port": t.port, "user": t.user, "key": str(t.key), "roles": list(host.roles)}
        for host, t in zip(cluster.hosts, targets, strict=True)
    }
    defaults = {"known_hosts": str(targets[0].known_hosts), "ssh_config": "none"}
    inventory: dict[str, Any] = {"cluster": cluster.name, "firewall": firewall, "defaults": defaults, "hosts": hosts}
    if cluster.network_range:
        inventory["network_range"] = cluster.network_range
    for program, build in (("consul", cluster.consul), ("caddy", cluster.caddy)):
        if build.file:
            inventory[program] = {"binary": str(build.file)}
        elif build.version:
            inventory[program] = {"version": build.version}
    return yaml.safe_dump(inventory, sort_keys=False)


def is_loopback(address: str) -> bool:
    """Return whether this is a literal address in 127.0.0.0/8, or ::1. Names never count: they can resolve differently."""
    try:
        return ipaddress.ip_address(address).is_loopback
    except ValueError:
        return False


def pyinfra_inventory(targets: Sequence[Target], binary: Path, files: Mapping[str, HostFiles]) -> str:
    """Return a pyinfra inventory, which is a Python file."""
    hosts = [
        (
            t.name,
            {
                "ssh_hostname": t.ssh,
                "ssh_port": t.port,
                "ssh_user": t.user,
                "ssh_key": str(t.key),
                "ssh_known_hosts_file": str(t.known_hosts),
                "ssh_strict_host_key_checking": "yes",
                "ssh_config_file": "/dev/null",
                "ssh_look_for_keys": False,
                "ssh_allow_agent": False,
                "_sudo": t.sudo,
                "files": str(t.files),
                "binary": str(binary),
                **files[t.files.name].to_json(),
            },
        )
        for t in targets
    ]
    lines = "".join(f"    {host!r},\n" for host in hosts)
    return f"hosts = [\n{lines}]\n"


def ansible_inventory(targets: Sequence[Target], binary: Path, files: Mapping[str, HostFiles]) -> str:
    """Return an Ansible inventory as JSON, which its YAML inventory plugin reads."""
    hosts: dict[str, Any] = {
        t.name: {
            "ansible_host": t.ssh,
            "ansible_port": t.port,
            "ansible_user": t.user,
            "ansible_ssh_private_key_file": str(t.key),
            "ansible_become": t.sudo,
            "ansible_ssh_common_args": f"-F none -o IdentitiesOnly=yes -o StrictHostKeyChecking=yes "
            f"-o UserKnownHostsFile={t.known_hosts}",
            "files": str(t.files),
            "binary": str(binary),
            **files[t.files.name].to_json(),
        }
        for t in targets
    }
    return json.dumps({"all": {"hosts": hosts}}, indent=1) + "\n"


def ssh_argv(target: Target) -> list[str]:
    """Return the OpenSSH command line for work outside the measured time."""
    return [
        "ssh",
        "-F",
        "none",
        "-o",
        "BatchMode=yes",
        "-o",
        "IdentitiesOnly=yes",
        "-o",
        "StrictHostKeyChecking=yes",
        "-o",
        f"UserKnownHostsFile={target.known_hosts}",
        "-i",
        str(target.key),
        "-p",
        str(target.port),
        f"{target.user}@{target.ssh}",
    ]
