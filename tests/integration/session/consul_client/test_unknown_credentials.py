"""Test doctor and token rotation against a real Consul in which an attacker has used the management token."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from fabfile.observe.doctor import collect
from fabfile.operations.cluster import rotation
from fabfile.session.consul_client import acl_sync
from fabfile.session.consul_client.acl_drift import detect_acl_drift
from fabfile.session.consul_client.acl_policies import ANONYMOUS_ACCESSOR, DNS_POLICY, MANAGED_PREFIX
from fabfile.session.consul_client.api import Consul
from fabfile.session.ssh.fleet import Fleet
from fabfile.session.workspace.vault.store import Vault
from tests.support.consul.real_api import Api, real_consul
from tests.support.samples.cluster import make_cluster

MANAGEMENT = "11111111-2222-3333-4444-555555555555"
GLOBAL_MANAGEMENT = [{"Name": "global-management"}]


def public_key() -> str:
    key = ec.generate_private_key(ec.SECP256R1()).public_key()
    return key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()


def test_doctor_finds_and_rotation_deletes_an_attackers_tokens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, vault = replace(make_cluster(m1="manager"), state=tmp_path), Vault(tmp_path)
    vault.ensure(cluster)
    vault.update(lambda current: replace(current, management=MANAGEMENT))
    fleet = Fleet(cluster)
    server: Any = fleet["m1"]
    health: Any = SimpleNamespace(consul=SimpleNamespace(server="m1", leader="m1"))
    monkeypatch.setattr(rotation, "_reachable_manager", lambda _: server)

    def deploy() -> None:
        acl_sync.sync_acls([server], cluster, vault.ensure(cluster))

    def put(path: str, **body: object) -> Any:
        return Consul(server).request("PUT", f"/v1/acl/{path}", body)

    with real_consul(tmp_path, acl={"enabled": True, "default_policy": "allow", "tokens": {"master": MANAGEMENT}}) as consul:
        server.http = Api(consul)
        deploy()
        assert collect._read_unknown_credentials(fleet, health) == ()
        suspicious_by_id = {
            put("token", Description="monitoring", Policies=[{"Name": DNS_POLICY}])["AccessorID"]: False,
            put("token", Description="", Policies=GLOBAL_MANAGEMENT)["AccessorID"]: True,
            put("token", Description=MANAGED_PREFIX + "management", Policies=GLOBAL_MANAGEMENT)["AccessorID"]: True,
            put("token", Description=MANAGED_PREFIX + "agent/m1", Policies=[{"Name": DNS_POLICY}])["AccessorID"]: True,
        }
        put("role", Name="all", Policies=GLOBAL_MANAGEMENT)
        put("auth-method", Name="backdoor", Type="jwt", Config={"JWTValidationPubKeys": [public_key()]})
        put("binding-rule", AuthMethod="backdoor", BindType="role", BindName="all")
        suspicious_by_id["backdoor"] = True
        put(f"token/{ANONYMOUS_ACCESSOR}", Policies=[{"Name": DNS_POLICY}, *GLOBAL_MANAGEMENT])
        metrics = vault.ensure(cluster).tokens["metrics/m1"].accessor
        put(f"token/{metrics}", Policies=[{"Name": "nexus-metrics-m1"}], Roles=[{"Name": "all"}])
        assert {t.id: t.suspicious for t in collect._read_unknown_credentials(fleet, health)} == suspicious_by_id
        assert {"~ the anonymous token", "~ token metrics/m1"} <= set(
            detect_acl_drift([server], cluster, vault.load()) or ()
        )

        messages: list[str] = []
        rotation.tokens(cluster, vault, deploy, messages.append)
        assert not suspicious_by_id.keys() & {t["AccessorID"] for t in Consul(server).request("GET", "/v1/acl/tokens")}
        assert Consul(server).request("GET", "/v1/acl/auth-methods") == []
        assert any("'monitoring'" in line for line in messages)
        assert collect._read_unknown_credentials(fleet, health) == ()
        assert detect_acl_drift([server], cluster, vault.load()) == ()
