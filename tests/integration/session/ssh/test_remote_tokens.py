"""Test that only managers receive the management token, and that other hosts' own tokens suffice in a real Consul."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import HostError
from fabfile.config.model.cluster import Cluster
from fabfile.config.model.secrets import Secrets
from fabfile.deploy.rollout import execute
from fabfile.health import verify
from fabfile.session.consul_client import acl_sync
from fabfile.session.consul_client.api import Consul, ConsulApiError, member_liveness
from fabfile.session.consul_client.tunnels import run_consul
from fabfile.session.ssh.execute import CommandResult
from fabfile.session.ssh.fleet import Fleet
from fabfile.session.workspace.vault.store import Vault
from tests.support.consul.real_api import Api, real_consul
from tests.support.samples.cluster import make_cluster

MANAGEMENT = "11111111-2222-3333-4444-555555555555"


def with_secrets(cluster: Cluster, directory: Path) -> tuple[Cluster, Secrets]:
    cluster = replace(cluster, state=directory)
    Vault(directory).ensure(cluster)
    return cluster, Vault(directory).update(lambda current: replace(current, management=MANAGEMENT))


@pytest.mark.parametrize("host", ["w1", "lb1"])
def test_non_manager_never_receives_another_hosts_token(tmp_path: Path, host: str) -> None:
    cluster, secrets = with_secrets(make_cluster(m1="manager", w1="worker", w10="worker", lb1="loadbalancer"), tmp_path)
    fleet = Fleet(cluster)
    remote = fleet[host]
    assert (fleet["m1"].token, remote.token) == (MANAGEMENT, secrets.tokens[f"agent/{host}"].secret)
    for token in (MANAGEMENT, secrets.tokens["worker/w10"].secret, secrets.tokens["snapshot/m1"].secret):
        requests: list[tuple[str, Mapping[str, str]]] = [
            ("/v1/agent/self", {"X-Consul-Token": token}),
            ("/v1/agent/self", {"authorization": f"Bearer {token}"}),
            (f"/v1/agent/self?stale&token={token}", {}),
        ]
        for target, headers in requests:
            with pytest.raises(HostError, match="not issued to this host"):
                remote.http.request("GET", target, None, headers)
        remote.token = token
        with pytest.raises(HostError, match="not issued to this host"):
            run_consul(remote, ["members"], print)


@pytest.fixture
def demoted(tmp_path: Path) -> Iterator[tuple[Any, Any]]:
    """Return two connections to one real agent, m1: as a manager, and after hosts.yml has made it a plain worker."""
    before, secrets = with_secrets(make_cluster(m1="manager worker", m2="manager"), tmp_path)
    after = replace(make_cluster(m1="worker", m2="manager"), state=tmp_path)
    settings = {"enabled": True, "default_policy": "deny", "tokens": {"master": MANAGEMENT, "default": MANAGEMENT}}
    with real_consul(tmp_path, acl=settings) as consul:
        manager: Any = Fleet(before)["m1"]
        worker: Any = Fleet(after)["m1"]
        for remote in (manager, worker):
            remote.http._request = Api(consul).request  # replaces the SSH transport, but not the token check
            remote.is_format_checked = True
            remote.run = lambda _argv: CommandResult(0, b"", "")
        acl_sync.sync_acls([manager], before, secrets)
        yield manager, worker


def test_hosts_own_tokens_cover_all_requests_to_its_agent(demoted: tuple[Any, Any]) -> None:
    manager, worker = demoted
    assert Consul(worker).version()
    assert member_liveness(Consul(worker)) == {"m1": True}
    with pytest.raises(ConsulApiError, match="403"):
        Consul(worker).request("GET", "/v1/acl/tokens")

    Consul(manager).request("PUT", "/v1/agent/service/register", {"Name": execute._ORCHESTRATOR_SERVICE})
    execute._retire_orchestrator(worker)
    assert execute._ORCHESTRATOR_SERVICE not in Consul(manager).request("GET", "/v1/agent/services")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(verify, "_REGISTRATION_TIMEOUT", 0)  # the check's port is closed here; only the ACLs matter
        assert verify._check_service_registration([manager])[1] == "its check never passed"
    assert not Consul(manager).request("GET", "/v1/agent/services")

    Consul(worker).request("PUT", "/v1/agent/reload")  # needs agent:write, as the much slower agent/leave does
