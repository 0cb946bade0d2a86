"""Rotate the gossip key, ACL tokens, certificates or mesh keys of a running cluster.

Every step is idempotent. Progress is saved to secrets.json before it takes effect, so running an interrupted rotation
again resumes it. A rotation of the mesh keys starts over instead.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from ...common.errors import HostError, MultipleErrors, NexusError, RefusedError, parsing_host_data
from ...common.polling import Attempts
from ...common.refusals import Refusal
from ...config.model.cluster import Cluster
from ...config.model.secrets import Secrets
from ...health.queries import fetch_services_health
from ...session.consul_client import acl_policies
from ...session.consul_client.acl_sync import find_unknown_credentials
from ...session.consul_client.api import Consul, ConsulApiError, member_liveness
from ...session.consul_client.snapshots import take_safety_snapshot
from ...session.context import Session
from ...session.ssh.remote import Remote
from ...session.workspace.vault.mesh import with_new_keys
from ...session.workspace.vault.pki import create_authority, issue_certificate
from ...session.workspace.vault.store import Vault, generate_gossip_key, generate_token
from ..hosts.drain import hold_placement

DeployCallback = Callable[[], None]  # deploys the vault's current contents to all hosts
Log = Callable[[str], None]
GOSSIP_TIMEOUT = 30.0  # seconds for an agent that was just started to become alive
SETTLE_TIMEOUT = 90.0  # seconds for a host to rejoin Consul after its mesh key has changed
_PAUSE_DURATION = 900.0  # seconds; renewed for each host
_MAX_TOKEN_SWEEPS = 5  # passes over the token list before a rotation gives up
_KEYRING_PATH = "/v1/operator/keyring"
_RESPONSE_LABEL = "Consul's response"  # used in error messages


def gossip(cluster: Cluster, vault: Vault, deploy: DeployCallback, log: Log) -> None:
    """Rotate the gossip key without restarting agents: install the new key, switch to it, then remove the old one."""
    _load_secrets(vault)
    secrets = vault.update(_with_next_gossip_key)
    new_key = secrets.gossip_next or ""
    with Session(cluster) as session:
        consul = Consul(_reachable_manager(session))
        _require_all_alive(session, consul)
        take_safety_snapshot(session, "rotation")  # the deploy takes its snapshot only after the keyring has changed
        log("installing the new key on all agents")
        _keyring_request(consul, "POST", new_key)
        log("switching all agents to the new key")
        _keyring_request(consul, "PUT", new_key)
    vault.update(lambda current: replace(current, gossip=new_key))
    log("updating the configuration files")
    deploy()
    with Session(cluster) as session:
        consul = Consul(_reachable_manager(session))
        rings = _keyring_request(consul)
        with parsing_host_data(consul.host, _RESPONSE_LABEL):
            installed = {str(key) for ring in rings for key in ring["Keys"]}
        for old in installed - {new_key}:
            _keyring_request(consul, "DELETE", old)
    log("removed the old key from all agents")
    vault.update(lambda current: replace(current, gossip_next=None))


def _with_next_gossip_key(current: Secrets) -> Secrets:
    """Generate the next key, unless a concurrent or interrupted rotation already did."""
    return (
        current
        if "gossip" in current.pending_rotations
        else replace(current, gossip_next=generate_gossip_key(), serial=current.serial + 1)
    )


def tokens(cluster: Cluster, vault: Vault, deploy: DeployCallback, log: Log) -> None:
    """Rotate all agent tokens and the management token. The old ones are deleted once they are no longer in use."""
    secrets = _load_secrets(vault)
    if "tokens" not in secrets.pending_rotations:
        with Session(cluster) as session:
            accessor = _own_accessor(_reachable_manager(session))
        secrets = vault.update(lambda current: _with_new_tokens(current, accessor))
    log("deploying new tokens to all agents")
    deploy()
    with Session(cluster) as session:
        server = _reachable_manager(session)
        _renew_management_token(server, vault, secrets.retired, log)
        _delete_unknown_credentials(server, _load_secrets(vault), log)  # reloaded: the deploy may have added a host
    log("the old tokens are revoked")
    vault.update(lambda current: replace(current, retired=()))


def _own_accessor(server: Remote) -> str:
    """Return the accessor ID of the token that this connection uses."""
    with parsing_host_data(server.host.name, _RESPONSE_LABEL):
        return str(Consul(server).request("GET", "/v1/acl/token/self")["AccessorID"])


def _delete_unknown_credentials(server: Remote, secrets: Secrets, log: Log) -> None:
    """Delete the retired tokens and all tokens and auth methods that Nexus Ops did not create.

    A stolen token can create another until it is deleted, so the list is read again until it is clean.
    """
    for _ in range(_MAX_TOKEN_SWEEPS):
        unknown = find_unknown_credentials(server, replace(secrets, retired=()))
        if not unknown:
            return
        for credential in unknown:
            if credential.id:  # empty for a moment on a token from the legacy API
                Consul(server).request("DELETE", f"/v1/acl/{credential.kind.value}/{credential.id}")
                if credential.id not in secrets.retired:
                    log(f"deleted {credential.label}, which Nexus Ops did not create")
    raise NexusError(
        "new ACL tokens keep appearing in Consul while the old ones are deleted",
        "find their source with `inv consul -- acl token list`, stop it, and run the same command again",
    )


def _with_new_tokens(current: Secrets, management: str) -> Secrets:
    """Generate new agent tokens and retire the old ones, along with the management token with accessor ID `management`."""
    if "tokens" in current.pending_rotations:  # a concurrent rotation already did
        return current
    old = (management, *(t.accessor for t in current.tokens.values()))
    return replace(
        current, tokens={name: generate_token() for name in current.tokens}, retired=old, serial=current.serial + 1
    )


def certs(cluster: Cluster, vault: Vault, deploy: DeployCallback, log: Log) -> None:
    """Rotate the CA and all certificates: trust both CAs, switch to new certificates, then remove the old CA."""
    _load_secrets(vault)
    vault.update(lambda current: _with_new_authority(current, cluster.name))
    log("1 of 3: trusting both the old and the new CA")
    deploy()
    vault.update(_with_new_certificates)
    log("2 of 3: switching to certificates from the new CA")
    deploy()
    # Increment the serial, because a rollback to step 2 would trust the old CA again.
    vault.update(lambda current: replace(current, trusted=(current.authority.cert,), serial=current.serial + 1))
    log("3 of 3: removing the old CA")
    deploy()


def _with_new_authority(current: Secrets, cluster: str) -> Secrets:
    if "certs" in current.pending_rotations:
        return current
    authority = create_authority(cluster)
    return replace(current, authority=authority, trusted=(*current.trusted, authority.cert), serial=current.serial + 1)


def _with_new_certificates(current: Secrets) -> Secrets:
    if all(pair.issuer == current.authority.fingerprint for pair in current.certs.values()):
        return current
    return replace(
        current,
        certs={name: issue_certificate(current.authority, pair.names) for name, pair in current.certs.items()},
        spare={},
    )


def mesh(cluster: Cluster, vault: Vault, deploy: DeployCallback, log: Log) -> None:
    """Rotate the WireGuard keys, one host at a time.

    An interface has only one key, so a host is disconnected until its peers have the new one. Placement is paused, so that
    the primary does not move its services in the meantime.
    """
    _load_secrets(vault)
    names = [host.name for host in cluster.hosts]
    with Session(cluster) as session:
        if errors := session.probe()[1]:
            hint = "it would lose its mesh connections: make it reachable, or remove it with inv host.remove"
            raise MultipleErrors([HostError(error.host, error.reason, hint) for error in errors])
        if not cluster.has_mesh:
            vault.ensure(cluster)
            vault.update(partial(_with_new_mesh_key, name=names[0], is_new_serial=True))
            deploy()
            return
        if _unsettled_reason(session):  # an interrupted run may have cost the quorum, which a pause needs
            deploy()
            _wait_until_settled(session)
        with hold_placement(session, _PAUSE_DURATION, "secrets.rotate mesh") as extend_pause:
            _wait_until_no_leases(session)
            deploy()  # an interrupted run may have saved a key, and two hosts must not change at once
            _wait_until_settled(session)
            for number, name in enumerate(names, 1):
                extend_pause()
                log(f"{number} of {len(names)}: replacing the key of {name}")
                # A new serial takes every host through the waves. The first one outdates copies of the vault from before
                # the rotation, and the last one those made during it.
                vault.update(partial(_with_new_mesh_key, name=name, is_new_serial=number in (1, len(names))))
                deploy()
                _wait_until_settled(session)


def _wait_until_no_leases(session: Session) -> None:
    """Wait until the pause has released the hosts of standby volumes, so that a disconnection stops no service."""
    for _ in Attempts(SETTLE_TIMEOUT, 0.5):
        if not any(standby.in_sync for standby in fetch_services_health(session).standbys):
            return
    raise NexusError("the rotation cannot start: a host of standby volumes still needs its lease", "inv deploy --hosts all")


def _with_new_mesh_key(current: Secrets, name: str, is_new_serial: bool) -> Secrets:
    nodes = {**current.mesh, name: with_new_keys(current.mesh[name])}
    return replace(current, mesh=nodes, serial=current.serial + 1 if is_new_serial else current.serial)


def _wait_until_settled(session: Session) -> None:
    """Wait until the cluster has recovered from a key change. Raises NexusError after SETTLE_TIMEOUT."""
    for _ in Attempts(SETTLE_TIMEOUT, 1):
        if not (reason := _unsettled_reason(session)):
            return
    raise NexusError(f"the rotation cannot continue: {reason}", "inv doctor; then run the same command again")


def _unsettled_reason(session: Session) -> str:
    """Return why it is too early to change another key or to resume placement, or an empty string."""
    try:
        alive, health = session.query(member_liveness), fetch_services_health(session)
    except HostError as error:  # a leader election is in progress
        return error.first_line
    down = {host.name for host in session.cluster.hosts if not alive.get(host.name)}
    down |= {instance.host for service in health.services for instance in service.instances if instance.host_down}
    if down:
        return f"not alive in Consul: {', '.join(sorted(down))}"
    return "" if health.primary else "no orchestrator is primary"


def _load_secrets(vault: Vault) -> Secrets:
    secrets = vault.load()
    if secrets is None or secrets.management is None:
        raise RefusedError(Refusal.SECRETS_MISSING, "this cluster has no secrets yet", "inv deploy creates them")
    return secrets


def _reachable_manager(session: Session) -> Remote:
    """Return the first reachable manager."""
    facts, errors = session.probe(session.managers)
    if not facts:
        raise MultipleErrors(errors)
    return session[next(iter(facts))]


def _require_all_alive(session: Session, consul: Consul) -> None:
    """Raise RefusedError if an agent is down. It would miss the new key and be unable to rejoin."""
    for _ in Attempts(GOSSIP_TIMEOUT, 1):
        alive = member_liveness(consul)
        absent = [h.name for h in session.cluster.hosts if not alive.get(h.name)]
        if not absent:
            return
    raise RefusedError(
        Refusal.CLUSTER_UNHEALTHY,
        f"{', '.join(absent)} would be locked out: not alive in Consul",
        "bring them back up (inv status), or remove each: inv host.remove NAME --dead",
    )


def _keyring_request(consul: Consul, method: str = "GET", key: str = "") -> list[dict[str, Any]]:
    """Run a keyring operation on all agents and return the resulting keyrings.

    Operations travel by gossip, where a healthy agent's response can get lost (`5/6 nodes reported success`). They are
    idempotent, so the request is retried until all agents respond. Raises NexusError after GOSSIP_TIMEOUT.
    """
    for _ in Attempts(GOSSIP_TIMEOUT, 1):
        try:
            if method != "GET":
                consul.request(method, _KEYRING_PATH, {"Key": key})
            rings: list[dict[str, Any]] = consul.request("GET", _KEYRING_PATH)
            with parsing_host_data(consul.host, _RESPONSE_LABEL):
                if method != "POST" or all(r["Keys"].get(key) == r["NumNodes"] for r in rings):
                    return rings
            problem = "not all agents have installed the new gossip key"
        except ConsulApiError as error:
            problem = f"not all agents responded: {error}"
    raise NexusError(problem, "run the same command again; inv status shows which agents are down")


def _renew_management_token(server: Remote, vault: Vault, retired: tuple[str, ...], log: Log) -> None:
    """Create a second management token, and save it before the first one is deleted."""
    if _own_accessor(server) not in retired:
        return
    token = generate_token()
    body = {
        "AccessorID": token.accessor,
        "SecretID": token.secret,
        "Description": acl_policies.MANAGED_PREFIX + "management",
        "Policies": [{"Name": "global-management"}],
    }
    Consul(server).request("PUT", "/v1/acl/token", body)
    vault.update(lambda current: replace(current, management=token.secret))
    server.token = token.secret
    log("created a new management token")
