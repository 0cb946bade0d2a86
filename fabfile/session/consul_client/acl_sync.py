"""Bootstrap Consul's ACL system and apply the desired policies and tokens."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import cycle
from typing import Any

from nexus_agents.protocol.ownership import OwnershipState

from ...common.errors import ApplyError, NexusError, parsing_host_data
from ...common.polling import Attempts
from ...config.model.cluster import Cluster
from ...config.model.secrets import Secrets
from ..ssh.remote import Remote
from ..state.operations import ClusterVault
from . import acl_policies
from .api import Consul, ConsulApiError
from .ownership import create_ownership
from .unknown_credentials import UnknownCredential, select_unknown_credentials

# Seconds to wait for the servers' ACL system after startup; 1 to 5 s was measured. Before 1.11, a Consul server that finds
# no leader at first retries only every 30 s, and reports "legacy mode" until then.
ACL_READY_TIMEOUT = 75.0
ApiCall = tuple[str, str, object]  # method, path, body
_RESPONSE_LABEL = "Consul's ACL response"
_RESET_INDEX = re.compile(r"reset index: (\d+)")


def sync_acls(managers: Sequence[Remote], cluster: Cluster, secrets: Secrets) -> Secrets:
    """Bootstrap the ACL system if necessary, then apply the policies and tokens that differ.

    Safe to re-run if interrupted: the management token is saved before it is used, and every write is idempotent.

    Returns:
        The secrets, including the management token.

    Raises:
        ApplyError: The ACL system did not become ready in time.
    """
    secrets = _ensure_management_token(managers, cluster, secrets)
    for server in managers:
        server.token = secrets.management
    server = _first_ready_server(managers)
    desired = acl_policies.desired_acls(cluster, secrets)
    with parsing_host_data(server.host.name, _RESPONSE_LABEL):
        changes, existing = _fetch_changes(server, desired)
    create_ownership(Consul(server), secrets, OwnershipState.OWNER)  # in case it was deleted: it identifies snapshots
    _request_all(server, [_policy_call(policy, policy_id) for policy, policy_id in changes.put_policies])
    anonymous_token = (
        "PUT",
        f"/v1/acl/token/{acl_policies.ANONYMOUS_ACCESSOR}",
        {"AccessorID": acl_policies.ANONYMOUS_ACCESSOR, "Policies": [{"Name": acl_policies.DNS_POLICY}]},
    )
    _request_all(
        server, [anonymous_token, *(_token_call(grant, secrets, grant.accessor in existing) for grant in changes.put_tokens)]
    )
    # A rotation deletes its retired tokens in its last step.
    deletions = [("DELETE", f"/v1/acl/token/{a}", None) for a in changes.drop_tokens if a not in secrets.retired]
    _request_all(server, [*deletions, *(("DELETE", f"/v1/acl/policy/{p}", None) for p in changes.drop_policies)])
    return secrets


def find_unknown_credentials(server: Remote, secrets: Secrets) -> tuple[UnknownCredential, ...]:
    """Return the tokens and auth methods that Nexus Ops did not create. Raises HostError if Consul cannot list them."""
    with parsing_host_data(server.host.name, "Consul's response"):
        own_accessor = str(_request(server, "GET", "/v1/acl/token/self")["AccessorID"])
        auth_methods = _request(server, "GET", "/v1/acl/auth-methods")
        return select_unknown_credentials(auth_methods, _request(server, "GET", "/v1/acl/tokens"), secrets, own_accessor)


def _fetch_changes(server: Remote, desired: acl_policies.DesiredAcls) -> tuple[acl_policies.AclChanges, set[str]]:
    """Return the changes to apply, and the accessor IDs of all existing tokens."""
    # A leader that has just started may not have applied its whole log yet. A consistent read waits for that.
    listed = [p for p in _request(server, "GET", "/v1/acl/policies?consistent") if p["Name"].startswith("nexus-")]
    # The list omits the rules. Most can be inferred from their hash; the rest are fetched individually.
    unknown = [p for p in listed if acl_policies.rules_from_hash(desired, p) is None]
    policies = [{**p, "Rules": acl_policies.rules_from_hash(desired, p)} for p in listed if p not in unknown]
    policies += _request_all(server, [("GET", f"/v1/acl/policy/{p['ID']}", None) for p in unknown])
    tokens = _request(server, "GET", "/v1/acl/tokens?consistent")
    return acl_policies.plan_acl_changes(desired, policies, tokens), {t["AccessorID"] for t in tokens}


def _request(server: Remote, method: str, path: str, body: object = None) -> Any:
    return Consul(server).request(method, path, body)


def _request_all(server: Remote, calls: Sequence[ApiCall]) -> list[Any]:
    """Send independent requests in parallel, because each write waits for a Raft commit."""
    with ThreadPoolExecutor(max_workers=8) as pool:
        return list(pool.map(lambda call: _request(server, *call), calls))


def _policy_call(policy: acl_policies.Policy, policy_id: str | None) -> ApiCall:
    body = {"Name": policy.name, "Rules": policy.rules, "Description": acl_policies.POLICY_DESCRIPTION}
    return ("PUT", f"/v1/acl/policy/{policy_id}" if policy_id else "/v1/acl/policy", body)


def _token_call(grant: acl_policies.TokenSpec, secrets: Secrets, exists: bool) -> ApiCall:
    body = {
        "AccessorID": grant.accessor,
        "SecretID": secrets.tokens[grant.name].secret,
        "Description": acl_policies.MANAGED_PREFIX + grant.name,
        "Policies": [{"Name": grant.policy}],
    }
    return ("PUT", f"/v1/acl/token/{grant.accessor}" if exists else "/v1/acl/token", body)


def _ensure_management_token(managers: Sequence[Remote], cluster: Cluster, secrets: Secrets) -> Secrets:
    """Return the secrets with a valid management token. A new token is saved before it is returned."""
    if secrets.management and _is_token_valid(managers, secrets.management):
        return secrets
    management = _bootstrap(managers)
    # An earlier token shows that these secrets have run another Consul. Record that before the token is replaced.
    state = OwnershipState.RECOVERED if secrets.management else OwnershipState.OWNER
    _retry_until_ready(managers, lambda server: create_ownership(Consul(server, management), secrets, state))
    ClusterVault(cluster).update(lambda current: replace(current, management=management))
    return replace(secrets, management=management)


def _is_token_valid(managers: Sequence[Remote], token: str) -> bool:
    """Return whether the cluster recognizes the token. It does not after all hosts were reinstalled, for example."""

    def attempt(server: Remote) -> bool:
        try:
            Consul(server, token).request("GET", "/v1/acl/token/self")
        except ConsulApiError as error:
            if error.code == 403:
                return False
            raise
        return True

    return _retry_until_ready(managers, attempt)


def _bootstrap(managers: Sequence[Remote]) -> str:
    """Create the management token.

    If an earlier run was killed between creating and saving it, the bootstrap is reset using Consul's documented procedure.
    """

    def attempt(server: Remote) -> str:
        try:
            return _request_bootstrap_token(server)
        except ConsulApiError as error:
            reset_index = _RESET_INDEX.search(error.body)
            if error.code == 403 and reset_index:
                return _reset_bootstrap(managers, reset_index[1])
            raise

    return _retry_until_ready(managers, attempt)


def _request_bootstrap_token(server: Remote) -> str:
    with parsing_host_data(server.host.name, _RESPONSE_LABEL):
        return str(Consul(server, None).request("PUT", "/v1/acl/bootstrap")["SecretID"])


def _first_ready_server(managers: Sequence[Remote]) -> Remote:
    """Return the first server that accepts the management token."""

    def attempt(server: Remote) -> Remote:
        Consul(server).request("GET", "/v1/acl/token/self")
        return server

    return _retry_until_ready(managers, attempt)


def _reset_bootstrap(managers: Sequence[Remote], index: str) -> str:
    """Bootstrap again. The reset file goes to every server, because Consul reads (and deletes) only the leader's copy."""
    file = "/var/lib/consul/acl-bootstrap-reset"
    as_consul = ["setpriv", "--reuid=consul", "--regid=consul", "--clear-groups"]  # root would follow that user's symlink
    for server in managers:
        server.run([*as_consul, "sh", "-c", f'umask 077; printf %s "$1" > {file}', "sh", index])
    try:
        return _request_bootstrap_token(managers[0])
    finally:
        for server in managers:
            server.run(["rm", "-f", "/var/lib/consul/acl-bootstrap-reset"])


def _retry_until_ready[T](managers: Sequence[Remote], attempt: Callable[[Remote], T]) -> T:
    """Try the servers in turn until one succeeds. Attempts fail while there is no leader or the ACL system is starting.

    Raises:
        ApplyError: No new kind of failure appeared within the timeout. The message has the last one.
    """
    attempts = Attempts(ACL_READY_TIMEOUT, 0.3)
    for _, server in zip(attempts, cycle(managers), strict=False):
        try:
            return attempt(server)
        except NexusError as error:
            failure, reason = error, error.body if isinstance(error, ConsulApiError) else str(error)
            attempts.observe(reason)
    raise ApplyError(
        server.host.name,
        f"Consul's ACL system is not ready: {reason.strip()}",
        "run inv deploy again; on the host: journalctl -u consul",
    ) from failure
