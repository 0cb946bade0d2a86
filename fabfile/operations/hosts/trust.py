"""Confirm and pin the SSH key of a host."""

from __future__ import annotations

import sys

from ...common.errors import RefusedError
from ...common.paths import display_path
from ...common.refusals import Refusal
from ...config.model.cluster import Cluster, Host
from ...session.console.output import confirm, print_message
from ...session.ssh.host_keys.known_hosts import fingerprint as fingerprint_of
from ...session.ssh.host_keys.trust import fetch_host_key, hop_count, pin_key, pinned_fingerprints


def trust_host(cluster: Cluster, host: Host, *, fingerprint: str, yes: bool, replace: bool = False) -> None:
    """Pin the SSH keys of the host and its jump hosts, after confirmation.

    Raises:
        RefusedError: The host's key does not match `fingerprint`, or a key has changed and `replace` is false.
    """
    hops = hop_count(cluster, host)
    for hop in reversed(range(hops)):  # jump hosts first: the connection goes through them
        _trust_hop(cluster, host, hop, fingerprint="" if hop else fingerprint, yes=yes, replace=replace)


def _trust_hop(cluster: Cluster, host: Host, hop: int, *, fingerprint: str, yes: bool, replace: bool) -> None:
    name, key, file = fetch_host_key(cluster, host, hop)
    offered = fingerprint_of(key)
    pinned = pinned_fingerprints(file, name)
    if fingerprint and fingerprint != offered:
        raise RefusedError(
            Refusal.FINGERPRINT_MISMATCH,
            f"{host.name}: {name} offers {offered}, not {fingerprint}",
            "check that this is the right host; nothing was pinned",
        )
    if offered in pinned:
        print_message(f"{host.name}: {offered} is already pinned")
        return
    if pinned and not replace:
        raise RefusedError(
            Refusal.HOST_KEY_CHANGED,
            f"{host.name}: {name} offers {offered}, but {' and '.join(pinned)} is pinned",
            f"if it was reinstalled: inv trust --hosts {host.name} --replace",
        )
    print_message(f"{host.name}: {name} offers {key.get_name()} {offered}")
    if pinned:
        print_message(f"warning: it replaces {' and '.join(pinned)}, which is expected only after a reinstallation")
    if yes and hop:
        raise RefusedError(
            Refusal.JUMP_HOST_UNKNOWN,
            f"the jump host {name} is unknown",
            f"pin it first, without --yes: inv trust --hosts {host.name}",
        )
    if yes and not fingerprint:
        raise RefusedError(
            Refusal.OPTION_REQUIRED,
            "--yes cannot confirm a host key",
            f"also specify the expected key: --fingerprint {offered}",
        )
    if not yes:
        kind = key.get_name().removeprefix("ssh-").partition("-")[0]
        print_message(f"To compare, run there: ssh-keygen -lf /etc/ssh/ssh_host_{kind}_key.pub")
    if not (hop or fingerprint or sys.stdin.isatty()):  # the usual hint, --yes alone, would be refused
        problem = "cannot confirm a host key without a terminal"
        raise RefusedError(Refusal.TERMINAL_REQUIRED, problem, f"if it is the host's key, add --yes --fingerprint {offered}")
    confirm(f"Does this match the fingerprint on the console of {host.name}?", yes, recorded=False)
    pin_key(file, name, key, replace)
    print_message(f"{host.name}: pinned in {display_path(file)}")
