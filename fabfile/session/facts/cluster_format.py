"""Refuse hosts that an incompatible version of Nexus Ops deployed.

One number stands for everything that a cluster stores: Consul's keys and values, and the files on its hosts. It is in
each host's identity file, so it can be read while Consul is down.
"""

from __future__ import annotations

import json

from ...common.errors import HostError, RefusedError
from ...common.refusals import Refusal
from ...config.model.cluster import Host
from .identity import parse_identity
from .paths import IDENTITY_FILE

# Increase it only together with a migration from the released formats. Identity files without a number have format 0.
# Skip 3, which the managers' state has while it contains deploy keys.
CLUSTER_FORMAT = 2
_CARRY_OVER_HINT = "carry the data over: docs/reference/maintenance.md#rebuild-a-cluster"


def check_cluster_format(host: Host, identity: bytes) -> None:
    """Check the content of a host's identity file. It is empty on a host that was never deployed.

    Raises:
        RefusedError: A manager has another format.
        HostError: Another host has, or the file is corrupt. One such host must not block the commands for the whole cluster.
    """
    if not identity:
        return
    try:
        fields = json.loads(identity)
        found = int(fields.get("format", 0)) if "id" in fields else CLUSTER_FORMAT
    except ValueError, TypeError, AttributeError, OverflowError, RecursionError:
        found = None
    if found is None or (found == CLUSTER_FORMAT and parse_identity(identity) is None):
        hint = "if hosts.yml has this host's cluster, name and roles, delete that file on the host, then: inv deploy"
        raise HostError(host.name, f"{IDENTITY_FILE} is corrupt", hint)
    if found == CLUSTER_FORMAT:
        return
    age, hint = ("an older", _CARRY_OVER_HINT) if found < CLUSTER_FORMAT else ("a newer", "upgrade Nexus Ops")
    reason = f"deployed by {age} version of Nexus Ops (format {found}, not {CLUSTER_FORMAT})"
    if host.has_role("manager"):
        raise RefusedError(Refusal.CLUSTER_FORMAT, f"{host.name}: {reason}", hint)
    raise HostError(host.name, reason, hint)
