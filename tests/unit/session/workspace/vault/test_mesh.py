"""Test how the vault assigns, revokes, merges and stores the hosts' subnets and WireGuard keys."""

from __future__ import annotations

import base64
import json
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from fabfile.common.redaction import Redactor
from fabfile.common.refusals import Refusal
from fabfile.common.strict_json import JsonError
from fabfile.config.model.cluster import Cluster
from fabfile.config.model.network import MeshNode
from fabfile.config.model.secrets import Secrets
from fabfile.session.workspace.vault.mesh import add_missing_nodes, with_new_keys
from fabfile.session.workspace.vault.redaction import collect_secret_values
from fabfile.session.workspace.vault.serialization import parse_secrets, serialize_secrets
from fabfile.session.workspace.vault.store import Vault
from tests.support.refusals import refused
from tests.support.samples.cluster import SECRETS, make_cluster

NODE = with_new_keys(MeshNode(1))
BASE = replace(SECRETS, mesh={"m1": NODE})


def cluster_of(*workers: str) -> Cluster:
    return make_cluster(m1="manager", **dict.fromkeys(workers, "worker"))


def subnets(secrets: Secrets) -> dict[str, int]:
    return {name: node.subnet for name, node in secrets.mesh.items()}


def with_hosts(secrets: Secrets, *workers: str) -> Secrets:
    return replace(secrets, mesh=add_missing_nodes(secrets.mesh, cluster_of(*workers)))


@pytest.fixture
def vault(tmp_path: Path) -> Vault:
    return Vault(tmp_path / "state")


def test_public_key_belongs_to_the_private_key() -> None:
    private = X25519PrivateKey.from_private_bytes(base64.b64decode(NODE.private_key or ""))
    assert base64.b64encode(private.public_key().public_bytes_raw()).decode() == NODE.public_key


def test_nodes_are_stable_when_hosts_are_added_or_reordered(vault: Vault) -> None:
    first = vault.ensure(cluster_of("w2", "w1"))
    assert subnets(first) == {"m1": 1, "w2": 2, "w1": 3}
    second = vault.ensure(cluster_of("a", "w1", "w2"))
    assert {name: second.mesh[name] for name in first.mesh} == first.mesh
    assert second.mesh["a"].subnet == 4
    assert len({node.private_key for node in second.mesh.values()}) == 4


def test_full_range_is_refused_and_nothing_is_saved(vault: Vault) -> None:
    workers = [f"w{n}" for n in range(1, 15)]
    full = vault.ensure(replace(cluster_of(*workers[:-1]), network_range="10.77.0.0/20"))
    with refused(Refusal.NETWORK_RANGE_FULL, naming="w14"):
        vault.ensure(replace(cluster_of(*workers), network_range="10.77.0.0/20"))
    assert vault.load() == full


def test_commented_out_host_keeps_its_keys_until_a_deploy(vault: Vault) -> None:
    nodes = vault.ensure(cluster_of("w1")).mesh
    assert vault.ensure(cluster_of()).mesh == nodes


def test_removed_host_loses_its_keys_but_keeps_its_subnet_until_release(vault: Vault) -> None:
    """A host that missed the removal still routes that subnet to the old key."""
    before = vault.ensure(cluster_of("w1", "w2")).mesh
    vault.prune_unused(cluster_of("w2"))
    assert vault.ensure(cluster_of("w2")).mesh == {**before, "w1": MeshNode(2)}
    assert vault.ensure(cluster_of("w2", "w3")).mesh["w3"].subnet == 4
    vault.release_subnets(cluster_of("w2", "w3"))
    assert subnets(vault.ensure(cluster_of("w2", "w3", "w4"))) == {"m1": 1, "w4": 2, "w2": 3, "w3": 4}


def test_replaced_host_gets_new_keys_in_the_same_subnet(vault: Vault) -> None:
    before = vault.ensure(cluster_of("w1")).mesh
    vault.reset_host_credentials("w1")
    after = vault.ensure(cluster_of("w1")).mesh
    assert (after["m1"], after["w1"].subnet) == (before["m1"], before["w1"].subnet)
    assert after["w1"].public_key not in (None, before["w1"].public_key)
    assert after["w1"].private_key not in (None, before["w1"].private_key)


def test_nodes_with_and_without_keys_round_trip() -> None:
    secrets = replace(SECRETS, mesh={"m1": NODE, "removed": MeshNode(2)})
    assert parse_secrets(serialize_secrets(secrets)) == secrets


def test_vault_from_before_the_mesh_has_no_nodes() -> None:
    older = {name: value for name, value in asdict(SECRETS).items() if name != "mesh"}
    assert parse_secrets(json.dumps(older).encode()) == replace(SECRETS, mesh={})


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("subnet", 0),
        ("subnet", "1"),
        ("public_key", None),
        ("public_key", f"{NODE.public_key}\nevil"),
        ("private_key", None),
        ("private_key", "short="),
    ],
    ids=["zero", "string", "no public key", "extra line", "no private key", "short key"],
)
def test_invalid_node_is_rejected_without_showing_the_key(field: str, value: Any) -> None:
    raw = asdict(SECRETS) | {"mesh": {"m1": asdict(NODE) | {field: value}}}
    with pytest.raises(JsonError, match=field) as caught:
        parse_secrets(json.dumps(raw).encode())
    assert str(NODE.private_key) not in str(caught.value)


def test_only_the_private_key_is_redacted() -> None:
    redactor = Redactor(collect_secret_values(BASE, {}))
    assert redactor.redact_text(f"{NODE.private_key} {NODE.public_key}") == f"<mesh.m1.private_key> {NODE.public_key}"
    assert str(NODE.private_key) not in repr(BASE)
