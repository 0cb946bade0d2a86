"""Test detecting ACL drift by querying one Consul server after another."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, cast

import pytest

from fabfile.common.errors import HostError
from fabfile.config.model.secrets import Secrets
from fabfile.session.consul_client import acl_policies
from fabfile.session.consul_client.acl_drift import UNKNOWN_TOKEN_DRIFT, detect_acl_drift
from fabfile.session.ssh.consul_http import HttpResponse
from fabfile.session.ssh.remote import Remote
from tests.support.samples.cluster import CLUSTER, SECRETS

DEPLOYED_SECRETS = replace(SECRETS, management="management-token")
DESIRED = acl_policies.desired_acls(CLUSTER, DEPLOYED_SECRETS)


class FakeServer:
    """A host whose Consul has all desired policies and tokens. `requests` records the requested paths."""

    host = CLUSTER.host("m1")

    def __init__(self, status: int = 200, error_body: bytes = b"", unreachable: bool = False) -> None:
        self._status, self._error_body, self._unreachable = status, error_body, unreachable
        self.requests: list[str] = []
        self.policies = [
            {
                "ID": f"id-{p.name}",
                "Name": p.name,
                "Hash": acl_policies.policy_hash(p),
                "Description": acl_policies.POLICY_DESCRIPTION,
            }
            for p in DESIRED.policies
        ]
        self.rules = {f"id-{p.name}": p.rules for p in DESIRED.policies}
        self.tokens: list[dict[str, Any]] = [
            {"AccessorID": acl_policies.ANONYMOUS_ACCESSOR, "Policies": [{"Name": acl_policies.DNS_POLICY}]}
        ]
        self.tokens += [
            {"AccessorID": g.accessor, "Description": acl_policies.MANAGED_PREFIX + g.name, "Policies": [{"Name": g.policy}]}
            for g in DESIRED.tokens
        ]

    is_disconnected = False

    @property
    def http(self) -> FakeServer:
        return self

    def request(self, method: str, path: str, body: object, headers: Mapping[str, str]) -> HttpResponse:
        assert (method, body, dict(headers)) == ("GET", None, {"X-Consul-Token": "management-token"})
        self.requests.append(path)
        if self._unreachable:
            raise HostError("m1", "unreachable", "")
        if self._status != 200:
            return HttpResponse(self._status, {}, self._error_body)
        last_segment = path.rpartition("/")[2]
        policy = [{**p, "Rules": self.rules[last_segment]} for p in self.policies if p["ID"] == last_segment]
        response: Any = policy[0] if policy else self.tokens if last_segment == "tokens" else self.policies
        return HttpResponse(200, {}, json.dumps(response).encode())


def detect(*servers: FakeServer, secrets: Secrets | None = DEPLOYED_SECRETS) -> tuple[str, ...]:
    return detect_acl_drift(cast("list[Remote]", list(servers)), CLUSTER, secrets)


def test_no_drift_is_confirmed_with_two_requests() -> None:
    """The hashes in the policy list make it unnecessary to fetch each policy's rules."""
    server = FakeServer()
    assert detect(server) == ()
    assert server.requests == ["/v1/acl/policies", "/v1/acl/tokens"]


def test_deleted_token_is_reported() -> None:
    server = FakeServer()
    server.tokens = [t for t in server.tokens if t.get("Description") != acl_policies.MANAGED_PREFIX + "worker/w1"]
    assert detect(server) == ("+ token worker/w1",)


def test_unknown_policy_hash_falls_back_to_reading_the_rules() -> None:
    """Another Consul version may compute its hashes differently."""
    server = FakeServer()
    server.policies[1]["Hash"] = "another algorithm"
    assert detect(server) == ()
    assert len(server.requests) == 3
    server.rules[str(server.policies[1]["ID"])] = "{}"
    assert detect(server) == (f"~ policy {server.policies[1]['Name']}",)


def test_next_server_is_queried_if_the_first_fails() -> None:
    """The first is unreachable, has no leader, or has just restarted and does not know the token yet."""
    drifted = FakeServer()
    drifted.tokens = drifted.tokens[:-1]
    for first in (FakeServer(unreachable=True), FakeServer(500, b"No cluster leader"), FakeServer(403, b"ACL not found")):
        assert len(detect(first, drifted)) == 1
        assert detect(first, FakeServer()) == ()


@pytest.mark.parametrize("body", [3, [3], ["x"], {"x": 1}, None])
def test_next_server_is_queried_after_a_malformed_response(body: Any) -> None:
    malformed = FakeServer()
    malformed.tokens = body
    assert detect(malformed, FakeServer()) == ()


@pytest.mark.parametrize("field", ["Roles", "NodeIdentities", "TemplatedPolicies", "FutureGrants"])
def test_any_further_source_of_permissions_is_drift(field: str) -> None:
    server = FakeServer()
    server.tokens = [{**token, field: []} for token in server.tokens]
    assert detect(server) == ()
    server.tokens[0][field] = [{"Name": "more"}]
    assert len(detect(server)) == 1


def test_unknown_management_token_is_reported() -> None:
    """This happens after an old snapshot is restored. The deploy then creates a new token."""
    assert detect(FakeServer(403, b"any text"), FakeServer(unreachable=True)) == (UNKNOWN_TOKEN_DRIFT,)


def test_drift_is_unknown_without_acls_or_complete_secrets() -> None:
    """Covers ACLs disabled, no vault, no management token, and a host whose tokens do not exist yet."""
    assert detect(FakeServer(401, b"ACL support disabled"), FakeServer(unreachable=True)) is None
    untouched = FakeServer()
    assert detect(untouched, secrets=None) is None
    assert detect(untouched, secrets=SECRETS) is None
    assert (
        detect(untouched, secrets=replace(DEPLOYED_SECRETS, tokens=dict(list(DEPLOYED_SECRETS.tokens.items())[1:]))) is None
    )
    assert untouched.requests == []
