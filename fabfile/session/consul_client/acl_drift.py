"""Detect drift between Consul's ACLs and those that `acl_policies` defines."""

from __future__ import annotations

import http.client
import json
from collections.abc import Iterable
from typing import Any

from ...common.errors import HostError, parsing_host_data
from ...config.model.cluster import Cluster
from ...config.model.secrets import Secrets
from ..ssh.remote import Remote
from ..workspace.vault import credentials
from . import acl_policies

UNKNOWN_TOKEN_DRIFT = "~ the management token: rejected by Consul"


class _UnknownTokenError(Exception):
    """Consul does not recognize the management token, or it has lost its permissions."""


def detect_acl_drift(managers: Iterable[Remote], cluster: Cluster, secrets: Secrets | None) -> tuple[str, ...] | None:
    """Compare the desired ACLs with those on the first server that responds.

    Returns:
        One line per difference, or None if the drift is unknown. It is also None while a host in hosts.yml has no tokens
        in the vault: a deploy is needed then anyway, so no server is queried.
    """
    names = {name for host in cluster.hosts for name in credentials.token_names(host, cluster)}
    if secrets is None or secrets.management is None or not names <= secrets.tokens.keys():
        return None
    desired = acl_policies.desired_acls(cluster, secrets)
    refused = False
    for server in managers:
        try:
            with parsing_host_data(server.host.name, "Consul's ACLs"):
                return _query_drift(server, desired, secrets)
        except _UnknownTokenError:  # a server that just restarted may not have the token yet, so try the others
            refused = True
        except OSError, HostError, http.client.HTTPException:
            continue
    return (UNKNOWN_TOKEN_DRIFT,) if refused else None


def _query_drift(server: Remote, desired: acl_policies.DesiredAcls, secrets: Secrets) -> tuple[str, ...]:
    policies = []
    for stub in _get(server, "/v1/acl/policies", secrets):
        if stub["Name"].startswith("nexus-"):
            rules = acl_policies.rules_from_hash(desired, stub)
            known = None if rules is None else {**stub, "Rules": rules}
            policies.append(known or _get(server, f"/v1/acl/policy/{stub['ID']}", secrets))
    return acl_policies.describe_acl_drift(desired, policies, _get(server, "/v1/acl/tokens", secrets), secrets.retired)


def _get(server: Remote, path: str, secrets: Secrets) -> Any:
    response = server.http.request("GET", path, None, {"X-Consul-Token": str(secrets.management)})
    if response.status == 403:
        raise _UnknownTokenError
    if response.status != 200:
        raise ValueError(f"{path}: {response.status}")
    return json.loads(response.body)
