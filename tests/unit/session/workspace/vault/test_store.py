"""Test the vault: generating, extending, pruning and safely storing a cluster's secrets."""

from __future__ import annotations

import base64
import json
import os
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path
from stat import S_IMODE
from typing import Any

import pytest

from fabfile.common import atomic_write
from fabfile.common.errors import NexusError
from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Cluster, Role
from fabfile.config.model.secrets import KeyPair, Secrets, Token, certificate_dns_names
from fabfile.session.workspace.state import SECRETS_FILE
from fabfile.session.workspace.vault.credentials import token_names
from fabfile.session.workspace.vault.pki import create_authority
from fabfile.session.workspace.vault.store import Vault, generate_gossip_key
from tests.support.refusals import refused
from tests.support.samples.cluster import CLUSTER, SECRETS, make_cluster

SMALL = make_cluster(m1="manager", w1="worker")


@pytest.fixture
def vault(tmp_path: Path) -> Vault:
    return Vault(tmp_path / ".nexus" / "prod")


def with_roles(cluster: Cluster, name: str, *roles: Role) -> Cluster:
    return replace(cluster, hosts=tuple(replace(h, roles=roles) if h.name == name else h for h in cluster.hosts))


def without(cluster: Cluster, name: str) -> Cluster:
    return replace(cluster, hosts=tuple(h for h in cluster.hosts if h.name != name))


def secret_values(secrets: Secrets) -> Iterator[str]:
    """Yield every value that must remain confidential."""
    yield from (
        secrets.gossip,
        secrets.authority.key,
        secrets.management or "",
        secrets.gossip_next or "",
        secrets.snapshots or "",
    )
    yield from (pair.key for pair in secrets.certs.values())
    yield from (token.secret for token in secrets.tokens.values())


def test_load_returns_none_before_the_first_deploy(vault: Vault) -> None:
    assert vault.load() is None
    assert not vault.path.exists()


def test_ensure_creates_ca_certificates_and_tokens(vault: Vault) -> None:
    secrets = vault.ensure(SMALL)
    assert {n: p.names for n, p in secrets.certs.items()} == {
        "m1": certificate_dns_names("m1", True, "dc1"),
        "w1": certificate_dns_names("w1", False, "dc1"),
    }
    assert set(secrets.tokens) == {t for h in SMALL.hosts for t in token_names(h)}
    assert secrets.trusted == (secrets.authority.cert,)
    assert {p.issuer for p in secrets.certs.values()} == {secrets.authority.fingerprint}
    assert (secrets.management, secrets.gossip_next, secrets.retired) == (None, None, ())


def test_generated_secrets_are_unique(vault: Vault, tmp_path: Path) -> None:
    """They also differ between two vaults for the same inventory."""
    both = (vault.ensure(SMALL), Vault(tmp_path / "else" / "prod").ensure(SMALL))
    values = [s for secrets in both for s in secret_values(secrets) if s]
    values += [t.accessor for secrets in both for t in secrets.tokens.values()]
    assert len(set(values)) == len(values) == 2 * (3 + 2 + 12 + 12)


def test_gossip_key_is_32_random_bytes() -> None:
    """Consul uses a key of this length for AES-256."""
    assert len(base64.b64decode(generate_gossip_key(), validate=True)) == 32
    assert generate_gossip_key() != generate_gossip_key()


def test_second_ensure_does_not_rewrite_the_file(vault: Vault) -> None:
    secrets = vault.ensure(SMALL)
    before, stat_before = vault.path.read_bytes(), vault.path.stat()
    assert vault.ensure(SMALL) == secrets == Vault(vault.path.parent).load()
    after = vault.path.stat()
    assert vault.path.read_bytes() == before
    assert (after.st_ino, after.st_mtime_ns) == (stat_before.st_ino, stat_before.st_mtime_ns)


def test_host_order_does_not_change_the_file(vault: Vault) -> None:
    vault.ensure(SMALL)
    before = vault.path.read_bytes()
    vault.ensure(replace(SMALL, hosts=SMALL.hosts[::-1]))
    assert vault.path.read_bytes() == before


def test_new_host_adds_only_its_own_credentials(vault: Vault) -> None:
    before = vault.ensure(SMALL)
    after = vault.ensure(make_cluster(m1="manager", w1="worker", lb1="loadbalancer"))
    assert set(after.certs) - set(before.certs) == {"lb1"}
    assert set(after.tokens) - set(before.tokens) == {
        "agent/lb1",
        "balancer/lb1",
        "metrics/lb1",
        "gate/lb1",
        "router/lb1",
        "delivery/lb1",
    }
    certs, tokens = {n: after.certs[n] for n in before.certs}, {n: after.tokens[n] for n in before.tokens}
    assert set(after.mesh) - set(before.mesh) == {"lb1"}
    assert replace(after, certs=certs, tokens=tokens, mesh={n: after.mesh[n] for n in before.mesh}) == before


def test_temporarily_removed_host_keeps_its_credentials(vault: Vault) -> None:
    """It may be commented out in hosts.yml for a single plan."""
    before = vault.ensure(SMALL)
    reduced = vault.ensure(without(SMALL, "w1"))
    assert set(reduced.certs) == {"m1"}
    assert vault.ensure(SMALL) == before


@pytest.mark.parametrize(
    "change",
    [
        lambda c: with_roles(c, "m1", "worker"),
        lambda c: with_roles(c, "w1", "manager", "loadbalancer"),
        lambda c: replace(c, datacenter="dc2"),
        lambda c: replace(c, hosts=c.hosts[:1], datacenter="dc2"),
    ],
)
def test_reverted_inventory_change_restores_the_credentials(vault: Vault, change: Any) -> None:
    """Another role or datacenter needs other certificates, but the original ones are retained as spares."""
    before = vault.ensure(SMALL)
    vault.ensure(change(SMALL))
    after = vault.ensure(SMALL)
    assert after.certs == before.certs
    assert {name: after.tokens[name] for name in before.tokens} == before.tokens


def test_spare_certificate_from_a_replaced_ca_is_not_reused(vault: Vault) -> None:
    before = vault.ensure(SMALL)
    vault.ensure(without(SMALL, "w1"))
    new = create_authority("prod")
    vault.update(lambda s: replace(s, authority=new, trusted=(new.cert,)))
    assert vault.ensure(SMALL).certs["w1"].issuer == new.fingerprint != before.certs["w1"].issuer


def test_reset_host_credentials_affects_only_that_host(vault: Vault) -> None:
    """w10 checks that the name is not matched as a prefix. The call does nothing on an empty vault."""
    vault.reset_host_credentials("w1")
    cluster = make_cluster(m1="manager", w1="worker", w10="worker")
    before = vault.ensure(cluster)
    vault.reset_host_credentials("w1")
    after = vault.ensure(cluster)
    new = {name for name in after.tokens if after.tokens[name] != before.tokens[name]}
    assert new == {"agent/w1", "worker/w1", "metrics/w1", "gate/w1", "router/w1", "delivery/w1"}
    assert {name for name in after.certs if after.certs[name] != before.certs[name]} == {"w1"}
    assert not after.spare


def test_prune_deletes_the_credentials_of_a_removed_host(vault: Vault) -> None:
    """A deploy prunes them after it has revoked the host's tokens."""
    before = vault.ensure(SMALL)
    vault.ensure(without(SMALL, "w1"))
    vault.prune_unused(without(SMALL, "w1"))
    after = vault.load()
    assert after
    expected = {f"{kind}/m1" for kind in ("agent", "orchestrator", "metrics", "gate", "snapshot", "files")}
    assert (set(after.certs), set(after.tokens)) == ({"m1"}, expected)
    assert (after.certs["m1"], after.authority, after.gossip) == (before.certs["m1"], before.authority, before.gossip)
    text = vault.path.read_text()
    assert json.dumps(before.certs["w1"].key) not in text
    assert before.tokens["agent/w1"].secret not in text
    readded = vault.ensure(SMALL)
    assert readded.tokens["agent/w1"] != before.tokens["agent/w1"]
    assert readded.certs["w1"] != before.certs["w1"]


def test_update_preserves_concurrent_changes(vault: Vault) -> None:
    vault.ensure(SMALL)
    Vault(vault.path.parent).update(lambda s: replace(s, management="m"))
    vault.update(lambda s: replace(s, serial=s.serial + 1))
    after = vault.load()
    assert after
    assert (after.management, after.serial) == ("m", 2)
    with refused(Refusal.SECRETS_MISSING):
        Vault(vault.path.parent / "other").update(lambda s: s)


@pytest.mark.parametrize("where", ["top", "authority", "certs.m1", "tokens.agent/m1"])
def test_unknown_field_stops_reads_and_writes(vault: Vault, where: str) -> None:
    """Rewriting the file would lose a field that a newer version added."""
    vault.ensure(SMALL)
    raw = json.loads(vault.path.read_text())
    node = raw
    for name in where.split(".") if where != "top" else []:
        node = node[name]
    node["future_field"] = "x"
    vault.path.write_text(json.dumps(raw))
    for access in (vault.load, lambda: vault.ensure(CLUSTER), lambda: vault.update(lambda s: s)):
        with pytest.raises(NexusError, match=r"unknown key \S*future_field") as caught:
            access()
        assert "newer version" in caught.value.hint
    assert json.loads(vault.path.read_text()) == raw


def test_role_change_keeps_the_hosts_other_tokens(vault: Vault) -> None:
    """The token of a removed role is deleted by pruning."""
    before = vault.ensure(SMALL)
    more = vault.ensure(with_roles(SMALL, "w1", "worker", "loadbalancer"))
    assert {t: more.tokens[t] for t in before.tokens} == before.tokens
    assert set(more.tokens) - set(before.tokens) == {"balancer/w1"}
    assert more.certs == before.certs  # its names are the same
    other = vault.ensure(with_roles(SMALL, "m1", "worker"))
    vault.prune_unused(with_roles(SMALL, "m1", "worker"))
    assert "orchestrator/m1" not in (vault.load() or before).tokens
    assert other.tokens["agent/m1"] == before.tokens["agent/m1"]


@pytest.mark.parametrize(("name", "role", "server"), [("w1", "manager", True), ("m1", "worker", False)])
def test_promoted_or_demoted_manager_gets_a_new_certificate(vault: Vault, name: str, role: Role, server: bool) -> None:
    before = vault.ensure(SMALL)
    after = vault.ensure(with_roles(SMALL, name, role))
    assert after.certs[name].names == certificate_dns_names(name, server, "dc1")
    assert after.certs[name].cert != before.certs[name].cert
    assert after.certs[name].issuer == before.authority.fingerprint
    (other,) = {"m1", "w1"} - {name}
    assert after.certs[other] == before.certs[other]


def test_rotation_state_survives_save_and_ensure(vault: Vault) -> None:
    first = vault.ensure(SMALL)
    rotating = replace(
        first, management="m", gossip_next=generate_gossip_key(), retired=("a", "b"), trusted=("old", *first.trusted)
    )
    vault.save(rotating)
    assert vault.load() == vault.ensure(SMALL) == rotating
    assert rotating.trust_bundle == "old" + first.authority.cert


@pytest.mark.parametrize("mask", [0o000, 0o022, 0o077])
def test_vault_is_private_regardless_of_umask(vault: Vault, mask: int, request: pytest.FixtureRequest) -> None:
    """It is also ignored by Git."""
    before = os.umask(mask)
    request.addfinalizer(lambda: os.umask(before))
    vault.save(SECRETS)
    vault.save(replace(SECRETS, management="m"))
    assert S_IMODE(vault.path.stat().st_mode) == 0o600
    assert S_IMODE(vault.path.parent.stat().st_mode) == 0o700
    assert (vault.path.parent.parent / ".gitignore").read_text() == "*\n"
    assert sorted(p.name for p in vault.path.parent.iterdir()) == [".lock", SECRETS_FILE]


def test_save_restricts_a_world_readable_file(vault: Vault) -> None:
    vault.save(SECRETS)
    vault.path.chmod(0o644)
    vault.save(replace(SECRETS, management="m"))
    assert S_IMODE(vault.path.stat().st_mode) == 0o600


def test_failed_write_keeps_the_old_secrets(vault: Vault, monkeypatch: pytest.MonkeyPatch) -> None:
    vault.save(SECRETS)

    def disk_full(handle: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(atomic_write.os, "fsync", disk_full)
    with pytest.raises(OSError, match="No space"):
        vault.save(replace(SECRETS, management="m"))
    assert vault.load() == SECRETS
    assert sorted(p.name for p in vault.path.parent.iterdir()) == [".lock", SECRETS_FILE]


@pytest.mark.parametrize("fraction", [0.0, 0.1, 0.5, 0.99])
def test_truncated_file_is_reported_and_left_unchanged(vault: Vault, fraction: float) -> None:
    """It must never be treated as a missing file."""
    vault.save(SECRETS)
    original = vault.path.read_bytes()
    vault.path.write_bytes(original[: int(len(original) * fraction)])
    truncated = vault.path.read_bytes()
    for access in (vault.load, lambda: vault.ensure(CLUSTER)):
        with pytest.raises(NexusError) as caught:
            access()
        assert str(vault.path) in caught.value.message
        assert "secrets.import" in caught.value.hint
    assert vault.path.read_bytes() == truncated


def serialized_with(**change: Any) -> bytes:
    return json.dumps({**asdict(SECRETS), **change}).encode()


INVALID_CONTENTS = {
    "bytes": b"\xff\xfe\x00",
    "null": b"null",
    "list": b"[]",
    "number": b"1",
    "empty object": b"{}",
    "string": b'"x"',
    "no tokens": json.dumps({k: v for k, v in asdict(SECRETS).items() if k != "tokens"}).encode(),
    "token without secret": serialized_with(tokens={"agent/m1": {"accessor": "a"}}),
    "authority is a string": serialized_with(authority="x"),
    "trusted is null": serialized_with(trusted=None),
    "token is a list": serialized_with(tokens={"agent/m1": ["a", "b"]}),
}


@pytest.mark.parametrize("content", INVALID_CONTENTS.values(), ids=INVALID_CONTENTS.keys())
def test_invalid_file_is_reported_without_its_content(vault: Vault, content: bytes) -> None:
    vault.save(SECRETS)
    vault.path.write_bytes(content)
    with pytest.raises(NexusError) as caught:
        vault.load()
    assert str(vault.path) in caught.value.message
    assert not [s for s in secret_values(SECRETS) if s and s in str(caught.value) + caught.value.hint]


@pytest.mark.parametrize("change", [{"certs": []}, {"tokens": []}, {"certs": None}])
def test_certs_and_tokens_must_be_mappings(vault: Vault, change: dict[str, Any]) -> None:
    vault.save(SECRETS)
    vault.path.write_bytes(serialized_with(**change))
    with pytest.raises(NexusError):
        vault.load()


def test_directory_in_place_of_the_file_is_reported(vault: Vault) -> None:
    """It must not cause new secrets to be generated."""
    vault.path.mkdir(parents=True)
    with pytest.raises(NexusError, match=SECRETS_FILE):
        vault.ensure(SMALL)


@pytest.mark.parametrize("render", [repr, str, "{}".format, "{!r}".format, lambda s: repr([s]), lambda s: repr({"a": (s,)})])
def test_repr_and_str_never_reveal_secrets(render: Any) -> None:
    """Accessors and certificates are public and may appear."""
    secrets = replace(SECRETS, management="management-token", gossip_next="the-next-key", snapshots="age-identity")
    outputs = [
        render(secrets),
        render(secrets.authority),
        *map(render, secrets.certs.values()),
        *map(render, secrets.tokens.values()),
    ]
    for secret in secret_values(secrets):
        assert not [s for s in outputs if secret.strip() in s or secret in s]
    assert "accessor agent/m1" in render(secrets)
    assert "SECRET" not in render(Token("a", "SECRET")) + render(KeyPair("c", "SECRET"))
