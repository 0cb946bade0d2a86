"""Test rotation against a fake Consul API: which tokens are deleted, and how malformed responses are handled."""

from __future__ import annotations

import json
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from fabfile.common.errors import HostError
from fabfile.config.model.cluster import Cluster
from fabfile.operations.cluster import rotation
from fabfile.session.consul_client import acl_policies
from fabfile.session.consul_client.acl_sync import sync_acls
from fabfile.session.ssh.consul_http import HttpResponse
from fabfile.session.workspace.vault.store import Vault
from tests.support.samples.cluster import make_cluster

SMALL, GROWN = make_cluster(m1="manager", w1="worker"), make_cluster(m1="manager", w1="worker", w2="worker")


class FakeServer:
    """A host whose Consul stores tokens as accessor -> description. `overrides` replaces responses by last path segment."""

    host, token = SMALL.host("m1"), None

    def __init__(self) -> None:
        self.tokens = {"bootstrap": "Bootstrap Token", "custom": "created manually"}
        self.management, self.overrides = "bootstrap", dict[str, Any]()

    is_disconnected = False

    @property
    def http(self) -> FakeServer:
        return self

    def request(self, method: str, path: str, body: Any, _headers: object) -> HttpResponse:
        endpoint = path.rpartition("/")[2]
        response: Any = True
        if method == "DELETE":
            del self.tokens[endpoint]
        elif method == "PUT":
            fields = json.loads(body)
            self.tokens[fields["AccessorID"]] = self.management = fields["AccessorID"]
            self.tokens[fields["AccessorID"]] = fields["Description"]
        elif endpoint == "self":
            response = {"AccessorID": self.management}
        elif endpoint == "tokens":
            response = [{"AccessorID": a, "Description": d} for a, d in self.tokens.items()]
        elif endpoint == "auth-methods":
            response = []
        return HttpResponse(200, {}, json.dumps(self.overrides.get(endpoint, response)).encode())

    def deploy_tokens(self, vault: Vault, cluster: Cluster) -> None:
        """Create the tokens that a deploy of `cluster` would create."""
        self.tokens |= {t.accessor: acl_policies.MANAGED_PREFIX + name for name, t in vault.ensure(cluster).tokens.items()}


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> FakeServer:
    fake = FakeServer()
    monkeypatch.setattr(rotation, "Session", lambda cluster: nullcontext(SimpleNamespace(cluster=cluster)))
    monkeypatch.setattr(rotation, "_reachable_manager", lambda _: fake)
    monkeypatch.setattr(rotation, "take_safety_snapshot", noop)
    return fake


@pytest.fixture
def vault(tmp_path: Path, server: FakeServer) -> Vault:
    """The vault of a deployed cluster."""
    vault = Vault(tmp_path)
    server.deploy_tokens(vault, SMALL)
    vault.update(lambda current: replace(current, management="bootstrap"))
    return vault


def noop(*_: object) -> None:
    """Accept any arguments and do nothing."""


@pytest.mark.parametrize("cluster", [SMALL, GROWN])
def test_token_rotation_leaves_only_the_vaults_tokens(server: FakeServer, vault: Vault, cluster: Cluster) -> None:
    """The tokens of a host that the deploy has added are retained."""
    rotation.tokens(cluster, vault, lambda: server.deploy_tokens(vault, cluster), noop)
    secrets = vault.load()
    assert secrets is not None
    assert {t.accessor for t in secrets.tokens.values()} | {server.management} == server.tokens.keys()
    assert (server.management != "bootstrap", secrets.retired) == (True, ())


MALFORMED = [None, 3, "x", [3], {"a": 1}]


@pytest.mark.parametrize("body", MALFORMED)
@pytest.mark.parametrize("endpoint", ["self", "tokens", "auth-methods"])
def test_malformed_response_stops_token_rotation_until_rerun(
    server: FakeServer, vault: Vault, endpoint: str, body: Any
) -> None:
    server.overrides[endpoint] = body

    def deploy() -> None:
        server.deploy_tokens(vault, SMALL)

    with pytest.raises(HostError, match="m1: Consul's response cannot be read"):
        rotation.tokens(SMALL, vault, deploy, noop)
    server.overrides.clear()
    rotation.tokens(SMALL, vault, deploy, noop)
    assert len(server.tokens) == len(vault.ensure(SMALL).tokens) + 1


@pytest.mark.parametrize("body", [body for body in MALFORMED if body != "x"])
def test_malformed_keyring_stops_gossip_rotation(
    server: FakeServer, vault: Vault, body: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No key may be removed on the basis of an unreadable response."""
    monkeypatch.setattr(rotation, "GOSSIP_TIMEOUT", 0.0)
    server.overrides["members"] = [{"Name": h.name, "Status": 1} for h in SMALL.hosts]
    server.overrides["keyring"] = body
    with pytest.raises(HostError, match="m1: Consul's response"):
        rotation.gossip(SMALL, vault, forbidden_deploy, noop)


def forbidden_deploy() -> None:
    raise AssertionError("a gossip key must not be deployed before every agent has it")


@pytest.mark.parametrize("body", MALFORMED)
@pytest.mark.parametrize("endpoint", ["policies", "tokens"])
def test_malformed_response_stops_acl_sync_before_any_write(
    server: FakeServer, vault: Vault, endpoint: str, body: Any
) -> None:
    server.overrides = {"policies": [], endpoint: body}
    before = dict(server.tokens)
    servers: Any = [server]
    with pytest.raises(HostError, match="m1: Consul's ACL response cannot be read"):
        sync_acls(servers, SMALL, vault.ensure(SMALL))
    assert server.tokens == before


def test_keyring_is_not_changed_without_a_snapshot(
    server: FakeServer, vault: Vault, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.overrides["members"] = [{"Name": h.name, "Status": 1} for h in SMALL.hosts]
    monkeypatch.setattr(rotation, "take_safety_snapshot", Mock(side_effect=HostError("m1", "no snapshot")))
    monkeypatch.setattr(rotation, "_keyring_request", lambda *_: pytest.fail("the keyring was changed"))
    with pytest.raises(HostError, match="no snapshot"):
        rotation.gossip(SMALL, vault, forbidden_deploy, noop)
