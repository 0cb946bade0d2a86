"""Tests for host identity checks: hosts of other clusters, missing or outdated secrets, and unsafe rollbacks."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.common.refusals import Refusal
from fabfile.session.facts.identity import (
    HostIdentity,
    check_host_names,
    check_rollback,
    check_secrets_current,
    read_identities,
    resolve_cluster_id,
)
from fabfile.session.facts.manifest import Manifest, text_file
from fabfile.session.facts.model import Facts, FileFact
from fabfile.session.facts.paths import IDENTITY_FILE
from tests.support.hosts.script_host import sha256_hex
from tests.support.refusals import refused
from tests.support.samples.cluster import CLUSTER, bare_facts, desired_manifest, facts_for

THIS_CLUSTER, OTHER_CLUSTER = HostIdentity("prod", "aaaa"), HostIdentity("prod", "bbbb")


def with_identity(content: bytes | None) -> Facts:
    file = FileFact(sha256_hex(content or b""), "0644", "root", "root", len(content or b""), content)
    return bare_facts(files={IDENTITY_FILE: file})


def test_identity_written_by_deploy_is_read_back() -> None:
    assert read_identities({"m1": facts_for(desired_manifest("m1")), "new": bare_facts()}) == {
        "m1": HostIdentity("prod", "0123456789abcdef", 1, ("manager",), "m1", "10.77.0.0/16", "lan")
    }


@pytest.mark.parametrize("content", [None, b"", b"{", b"[]", b"null", b"{}", b'{"cluster": "x"}', b"\xff\xfe"])
def test_unreadable_identity_is_ignored(content: bytes | None) -> None:
    """A corrupt identity file must not block the deploy that replaces it."""
    assert read_identities({"m1": with_identity(content)}) == {}


def test_new_cluster_has_no_id() -> None:
    assert resolve_cluster_id(CLUSTER, None, {}) is None


def test_hosts_with_matching_or_no_identity_are_accepted() -> None:
    assert resolve_cluster_id(CLUSTER, "aaaa", {"m1": THIS_CLUSTER}) == "aaaa"
    assert resolve_cluster_id(CLUSTER, "aaaa", {}) == "aaaa"


@pytest.mark.parametrize(
    ("deployed_names", "naming", "hint"),
    [
        ({"w1": "w1", "m1": ""}, (), ""),
        (
            {"w1": "old"},
            ("192.0.2.2", "w1", "old"),
            "inv host.remove old, then inv host.add 192.0.2.2 --name w1",
        ),
        ({"w1": "m1"}, ("w1", "m1"), "check `ssh:` of w1 and m1"),
        ({"w1": "m1", "m1": "m1"}, ("w1", "m1"), "a clone of m1's disk"),
    ],
)
def test_host_deployed_under_another_name_is_refused(
    deployed_names: dict[str, str], naming: tuple[str, ...], hint: str
) -> None:
    """A rename in hosts.yml, a wrong address and a cloned disk each get a different hint."""
    identities = {name: replace(THIS_CLUSTER, host=deployed_name) for name, deployed_name in deployed_names.items()}
    if not naming:
        check_host_names(CLUSTER, identities)
        return
    with refused(Refusal.HOST_RENAMED, naming=naming) as caught:
        check_host_names(CLUSTER, identities)
    assert hint in caught.value.hint


def test_host_of_another_cluster_is_refused() -> None:
    with refused(Refusal.OTHER_CLUSTER, naming=("w1", "prod (id bbbb)", "prod (id aaaa)")) as caught:
        resolve_cluster_id(CLUSTER, "aaaa", {"m1": THIS_CLUSTER, "w1": OTHER_CLUSTER})
    assert "w1" in caught.value.hint


def test_running_cluster_without_state_is_refused() -> None:
    with refused(Refusal.UNKNOWN_CLUSTER, naming="m1") as caught:
        resolve_cluster_id(CLUSTER, None, {"m1": THIS_CLUSTER})
    assert "secrets.import" in caught.value.hint


def test_mixed_or_differently_named_clusters_are_refused() -> None:
    with refused(Refusal.OTHER_CLUSTER):
        resolve_cluster_id(CLUSTER, None, {"m1": THIS_CLUSTER, "w1": OTHER_CLUSTER})
    with refused(Refusal.OTHER_CLUSTER):
        resolve_cluster_id(CLUSTER, None, {"m1": HostIdentity("stage", "cccc")})


def test_renamed_cluster_gets_the_hint_to_restore_its_name() -> None:
    deployed = {"m1": HostIdentity("stage", "cccc")}
    with refused(Refusal.OTHER_CLUSTER) as deploy:
        resolve_cluster_id(CLUSTER, "aaaa", deployed)
    with refused(Refusal.SECRETS_MISSING) as status:
        check_secrets_current(CLUSTER, deployed, serial=None)
    with refused(Refusal.OTHER_CLUSTER) as stray_host:
        resolve_cluster_id(CLUSTER, "aaaa", deployed | {"w1": THIS_CLUSTER})
    assert ["back to stage" in caught.value.hint for caught in (deploy, status, stray_host)] == [True, True, False]


def test_new_cluster_needs_no_secrets() -> None:
    check_secrets_current(CLUSTER, {}, serial=None)


def test_missing_secrets_of_running_cluster_are_refused() -> None:
    """One deployed host is enough. Lost secrets must never be regenerated."""
    with refused(Refusal.SECRETS_MISSING, naming=("m1", str(CLUSTER.state))) as caught:
        check_secrets_current(CLUSTER, {"m1": THIS_CLUSTER}, serial=None)
    assert "secrets.import" in caught.value.hint


def test_rollback_to_rotated_secrets_is_refused() -> None:
    before = desired_manifest("m1")
    check_rollback("m1", before, None)
    check_rollback("m1", before, replace(THIS_CLUSTER, secrets_serial=1))
    with refused(Refusal.ROLLBACK_RESTORES_OLD_SECRETS):
        check_rollback("m1", before, replace(THIS_CLUSTER, secrets_serial=2))


@pytest.mark.parametrize("text", [None, "{", "[]"])
def test_missing_or_corrupt_identity_in_previous_generation_blocks_rollback(text: str | None) -> None:
    files = (text_file(IDENTITY_FILE, text),) if text else ()
    with refused(Refusal.ROLLBACK_INCOMPLETE):
        check_rollback("m1", Manifest(files=files), THIS_CLUSTER)


def test_outdated_secrets_are_refused() -> None:
    """Local secrets must be at least as new as those on every host."""
    identities = {
        "m1": HostIdentity("prod", "a", 3),
        "w1": HostIdentity("prod", "a", 2),
    }
    with refused(Refusal.SECRETS_ROTATED, naming="m1") as caught:
        check_secrets_current(CLUSTER, identities, serial=2)
    assert "secrets.import" in caught.value.hint
    check_secrets_current(CLUSTER, identities, serial=3)
    check_secrets_current(CLUSTER, identities, serial=4)
