"""Test the permissions of each Consul token, and the planning of ACL changes."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.config.model.cluster import ROLES, Cluster, Host
from fabfile.config.model.secrets import Secrets, Token
from fabfile.session.consul_client import acl_policies
from fabfile.session.consul_client.acl_policies import (
    DNS_POLICY,
    MANAGED_PREFIX,
    AclChanges,
    DesiredAcls,
    acl_digest,
    clients_without_acls,
    desired_acls,
    plan_acl_changes,
    policy_name,
)
from fabfile.session.workspace.vault.credentials import token_names
from nexus_agents.protocol import keys
from tests.support.samples.cluster import CLUSTER, SECRETS, make_cluster

DESIRED = desired_acls(CLUSTER, SECRETS)
MANAGERS = [h.name for h in CLUSTER.hosts_with_role("manager")]


def rules(name: str) -> Mapping[str, Any]:
    return acl_policies.token_rules(name, MANAGERS)


NO_CHANGES = AclChanges((), (), (), ())
Entries = list[dict[str, Any]]
BUILT_IN: Entries = [{"ID": "00000000-0000-0000-0000-000000000001", "Name": "global-management", "Rules": "acl=..."}]
MANAGEMENT = {
    "AccessorID": "boot",
    "Description": "Bootstrap Token (Global Management)",
    "Policies": [{"ID": "1", "Name": "global-management"}],
}
ANONYMOUS = {"AccessorID": "anon", "Description": "Anonymous Token", "Policies": [{"ID": "2", "Name": DNS_POLICY}]}


def secrets_for(cluster: Cluster) -> Secrets:
    tokens = {n: Token(f"accessor {n}", f"token-of-{n}") for h in cluster.hosts for n in token_names(h)}
    return replace(SECRETS, tokens=tokens)


def desired_for(cluster: Cluster) -> DesiredAcls:
    return desired_acls(cluster, secrets_for(cluster))


def consul_entries(desired: DesiredAcls) -> tuple[Entries, Entries]:
    """Return the policies and tokens that Consul lists once `desired` has been applied."""
    policies = [
        {"ID": f"id of {p.name}", "Name": p.name, "Rules": p.rules, "Description": MANAGED_PREFIX} for p in desired.policies
    ]
    tokens = [
        {
            "AccessorID": g.accessor,
            "Description": MANAGED_PREFIX + g.name,
            "Policies": [{"ID": f"id of {g.policy}", "Name": g.policy}],
        }
        for g in desired.tokens
    ]
    return BUILT_IN + policies, [ANONYMOUS, MANAGEMENT, *tokens]


def access(kind: str, key: str, rule: Mapping[str, Any]) -> str:
    """Evaluate rules as Consul does: an exact match first, then the longest prefix, otherwise deny."""
    if key in rule.get(kind, {}):
        return str(rule[kind][key]["policy"])
    prefixes = [p for p in rule.get(f"{kind}_prefix", {}) if key.startswith(p)]
    return str(rule[f"{kind}_prefix"][max(prefixes, key=len)]["policy"]) if prefixes else "deny"


role_sets = st.sets(st.sampled_from(ROLES), min_size=1).map(lambda roles: " ".join(r for r in ROLES if r in roles))
clusters = st.dictionaries(st.sampled_from(["a", "b", "c-1", "c"]), role_sets, min_size=1).map(lambda d: make_cluster(**d))


@pytest.mark.parametrize(
    ("host", "names"),
    [
        ("m1", ["agent/m1", "orchestrator/m1", "metrics/m1", "gate/m1", "snapshot/m1", "files/m1"]),
        ("w1", ["agent/w1", "worker/w1", "metrics/w1", "gate/w1", "router/w1", "delivery/w1"]),
        ("lb1", ["agent/lb1", "balancer/lb1", "metrics/lb1", "gate/lb1", "router/lb1", "delivery/lb1"]),
        (
            "all1",
            [
                "agent/all1",
                "orchestrator/all1",
                "worker/all1",
                "balancer/all1",
                "metrics/all1",
                "gate/all1",
                "router/all1",
                "delivery/all1",
                "snapshot/all1",
                "files/all1",
            ],
        ),
    ],
)
def test_host_has_exactly_the_tokens_of_its_roles(host: str, names: list[str]) -> None:
    assert list(token_names(CLUSTER.host(host))) == names


def test_every_grant_has_its_own_policy_and_token() -> None:
    names = {p.name for p in DESIRED.policies}
    assert len({g.policy for g in DESIRED.tokens}) == len({g.accessor for g in DESIRED.tokens}) == len(DESIRED.tokens)
    assert {g.policy for g in DESIRED.tokens} == names - {DNS_POLICY}
    assert all(g.accessor == SECRETS.tokens[g.name].accessor for g in DESIRED.tokens)


@given(clusters)
def test_policy_names_are_unique_and_valid(cluster: Cluster) -> None:
    names = [p.name for p in desired_for(cluster).policies]
    assert len(set(names)) == len(names)
    assert all(len(n) <= 128 and n.replace("-", "").replace("_", "").isalnum() for n in names)


@given(clusters)
def test_applied_acls_need_no_changes(cluster: Cluster) -> None:
    desired = desired_for(cluster)
    assert plan_acl_changes(desired, *consul_entries(desired)) == NO_CHANGES


def test_new_consul_gets_all_acls_and_keeps_built_in_ones() -> None:
    changes = plan_acl_changes(DESIRED, BUILT_IN, [ANONYMOUS, MANAGEMENT])
    assert changes == AclChanges(tuple((p, None) for p in DESIRED.policies), DESIRED.tokens, (), ())


@given(clusters, clusters)
def test_applying_changes_once_converges(before: Cluster, after: Cluster) -> None:
    desired = desired_for(after)
    policies, tokens = consul_entries(desired_for(before))
    changes = plan_acl_changes(desired, policies, tokens)
    put = {p.name for p, _ in changes.put_policies}
    unchanged_policies = [p for p in policies if p["ID"] not in changes.drop_policies and p["Name"] not in put]
    written_policies = [
        {"ID": policy_id or "new", "Name": p.name, "Rules": p.rules, "Description": MANAGED_PREFIX}
        for p, policy_id in changes.put_policies
    ]
    renewed = {g.accessor for g in changes.put_tokens}
    unchanged_tokens = [t for t in tokens if t["AccessorID"] not in {*changes.drop_tokens, *renewed}]
    written_tokens = [
        {"AccessorID": g.accessor, "Description": MANAGED_PREFIX + g.name, "Policies": [{"ID": "x", "Name": g.policy}]}
        for g in changes.put_tokens
    ]
    assert plan_acl_changes(desired, unchanged_policies + written_policies, unchanged_tokens + written_tokens) == NO_CHANGES


def test_edited_policy_is_rewritten_under_its_existing_id() -> None:
    policies, tokens = consul_entries(DESIRED)
    policies[-1] |= {"Rules": "{}"}
    changes = plan_acl_changes(DESIRED, policies, tokens)
    assert changes == replace(NO_CHANGES, put_policies=((DESIRED.policies[-1], policies[-1]["ID"]),))


@pytest.mark.parametrize("attached", [None, [], [{"ID": "1", "Name": "global-management"}], "more"])
def test_token_with_wrong_policies_is_rewritten(attached: Any) -> None:
    policies, tokens = consul_entries(DESIRED)
    tokens[-1]["Policies"] = [*tokens[-1]["Policies"], {"ID": "9", "Name": "extra"}] if attached == "more" else attached
    changes = plan_acl_changes(DESIRED, policies, tokens)
    assert changes == replace(NO_CHANGES, put_tokens=(DESIRED.tokens[-1],))


@pytest.mark.parametrize("description", ["", "an operator's own", "nexus", "about Nexus Ops: x", None])
def test_unmanaged_tokens_are_never_dropped(description: str | None) -> None:
    policies, tokens = consul_entries(DESIRED)
    custom = {"AccessorID": "theirs", "Description": description, "Policies": [{"ID": "1", "Name": "nexus-dns"}]}
    assert plan_acl_changes(DESIRED, policies, [*tokens, custom, {"AccessorID": "bare"}]) == NO_CHANGES


def test_unmanaged_policies_are_never_dropped() -> None:
    policies, tokens = consul_entries(DESIRED)
    assert plan_acl_changes(DESIRED, [*policies, {"ID": "p", "Name": "backup", "Rules": ""}], tokens) == NO_CHANGES


def test_management_token_is_never_dropped() -> None:
    """This includes one with the managed prefix, which a rotation creates."""
    policies, tokens = consul_entries(DESIRED)
    policy = {"ID": "1", "Name": "global-management"}
    managed = {"AccessorID": "m", "Description": MANAGED_PREFIX + "management", "Policies": [policy]}
    assert plan_acl_changes(DESIRED, policies, [*tokens, managed]) == NO_CHANGES


def without(name: str) -> Cluster:
    return replace(CLUSTER, hosts=tuple(h for h in CLUSTER.hosts if h.name != name))


@pytest.mark.parametrize("removed", [h.name for h in CLUSTER.hosts])
def test_removed_host_loses_its_tokens_and_policies(removed: str) -> None:
    """The remaining orchestrators also lose the permission to destroy its sessions."""
    names = token_names(CLUSTER.host(removed))
    changes = plan_acl_changes(desired_acls(without(removed), SECRETS), *consul_entries(DESIRED))
    assert changes.put_tokens == ()
    assert {p.name for p, _ in changes.put_policies} == {
        policy_name(f"{kind}/{m}")
        for kind in ("orchestrator", "gate")
        for m in MANAGERS
        if m != removed and removed in MANAGERS
    }
    assert not any(f'"{removed}"' in p.rules for p, _ in changes.put_policies)
    assert set(changes.drop_tokens) == {SECRETS.tokens[n].accessor for n in names}
    assert set(changes.drop_policies) == {f"id of {policy_name(n)}" for n in names}


def test_removed_role_loses_only_its_tokens() -> None:
    hosts = tuple(replace(h, roles=("manager",)) if h.name == "mw1" else h for h in CLUSTER.hosts)
    changes = plan_acl_changes(desired_acls(replace(CLUSTER, hosts=hosts), SECRETS), *consul_entries(DESIRED))
    assert changes == AclChanges(
        (),
        (),
        ("accessor delivery/mw1", "accessor router/mw1", "accessor worker/mw1"),
        ("id of nexus-delivery-mw1", "id of nexus-router-mw1", "id of nexus-worker-mw1"),
    )


def test_rules_are_canonical_json() -> None:
    for grant in DESIRED.tokens:
        (policy,) = (p for p in DESIRED.policies if p.name == grant.policy)
        assert json.loads(policy.rules) == rules(grant.name)
        assert policy.rules == json.dumps(json.loads(policy.rules), sort_keys=True)


@pytest.mark.parametrize("name", ["", "agent", "server/m1", "management"])
def test_unknown_token_kind_has_no_rules(name: str) -> None:
    """An unknown kind is a programming error. `agent` without a host matches no node."""
    if name == "agent":
        assert "node" not in rules(name)
    else:
        with pytest.raises(KeyError):
            rules(name)


@pytest.mark.parametrize(
    ("key", "expected"),
    [
        (keys.PRIMARY_LOCK, "deny"),
        (keys.ROOT, "deny"),
        (keys.ROUTING + "web", "deny"),
        (keys.ASSIGNMENTS.prefix("w2") + "web", "deny"),
        (keys.ASSIGNMENTS + "w1", "deny"),
        (keys.ASSIGNMENTS.prefix("w11") + "web", "deny"),
        (keys.REPORTS.prefix("w2") + "web", "deny"),
        ("other", "deny"),
        (keys.ASSIGNMENTS.prefix("w1") + "web", "read"),
        (keys.REPORTS.prefix("w1") + "web", "write"),
    ],
)
def test_worker_accesses_only_its_own_assignment_and_report(key: str, expected: str) -> None:
    assert access("key", key, rules("worker/w1")) == expected


def test_worker_has_an_explicit_deny_rule() -> None:
    """The restriction must also hold while the cluster's default policy is still allow."""
    assert rules("worker/w1")["key_prefix"][keys.ROOT] == {"policy": "deny"}


@pytest.mark.parametrize("key", [keys.PRIMARY_LOCK, keys.ASSIGNMENTS.prefix("w1") + "web", keys.ROUTING + "web"])
def test_only_orchestrators_write_cluster_state(key: str) -> None:
    writers = {g.name for g in DESIRED.tokens if access("key", key, rules(g.name)) == "write"}
    assert writers == {f"{kind}/{manager}" for kind in ("orchestrator", "gate") for manager in MANAGERS}


def test_only_orchestrators_write_sessions_on_managers() -> None:
    """A standby must be able to destroy the session of an unresponsive primary."""
    for grant in DESIRED.tokens:
        writable = {h.name for h in CLUSTER.hosts if access("session", h.name, rules(grant.name)) == "write"}
        kind, _, host = grant.name.partition("/")
        assert writable == (set(MANAGERS) if kind in ("orchestrator", "gate") and host in MANAGERS else set())


def test_only_a_managers_agent_writes_its_node() -> None:
    """m11 checks that the rule is not a prefix match."""
    for grant in DESIRED.tokens:
        writable = {n for n in ("m1", "m11", "w1", "lb1", "mw1", "all1") if access("node", n, rules(grant.name)) == "write"}
        kind, _, host = grant.name.partition("/")
        assert writable == ({host} if kind == "agent" and host in MANAGERS else set())


def test_only_orchestrators_register_services() -> None:
    permissions: dict[str, set[str]] = {}
    for grant in DESIRED.tokens:
        permissions.setdefault(grant.name.partition("/")[0], set()).add(access("service", "web", rules(grant.name)))
    assert permissions == {
        "delivery": {"deny"},
        "agent": {"read"},
        "orchestrator": {"write"},
        "worker": {"deny"},
        "balancer": {"deny"},
        "router": {"deny"},
        "snapshot": {"deny"},
        "files": {"deny"},
        "gate": {"deny"},
        "metrics": {"deny"},
    }


def test_only_snapshot_tokens_of_managers_have_acl_access() -> None:
    """Taking a snapshot requires acl:write, because a snapshot contains all tokens."""
    assert {g.name for g in DESIRED.tokens if "acl" in rules(g.name)} == {f"snapshot/{name}" for name in MANAGERS}


def test_balancer_reads_routes_but_no_assignments() -> None:
    granted_rules = rules("balancer/lb1")
    assert access("key", keys.ROUTING + "web", granted_rules) == "read"
    assert {access("key", k, granted_rules) for k in (keys.PRIMARY_LOCK, keys.ASSIGNMENTS.prefix("w1") + "web", "x")} == {
        "deny"
    }


def test_metrics_token_accesses_only_its_own_history_and_agent() -> None:
    """The metrics agent is unprivileged on the host, and its token must be too."""
    granted_rules = rules("metrics/w1")
    probed = (
        keys.METRICS.of("w1"),
        keys.METRICS.of("w11"),
        keys.METRICS.of("w1") + "/x",
        keys.PRIMARY_LOCK,
        keys.DESIRED_SERVICES,
    )
    assert [access("key", key, granted_rules) for key in probed] == ["write", "deny", "deny", "deny", "deny"]
    assert [access("agent", host, granted_rules) for host in ("w1", "w2")] == ["read", "deny"]


@pytest.mark.parametrize("kind", ["agent", "orchestrator", "worker", "balancer", "router", "metrics"])
def test_agent_tokens_cannot_access_acls_operator_api_or_all_keys(kind: str) -> None:
    granted_rules = rules(f"{kind}/x")
    assert not set(granted_rules) & {"acl", "operator", "keyring", "mesh", "peering", "query_prefix", "event_prefix"}
    assert "" not in granted_rules.get("key_prefix", {})


def test_digest_changes_with_hosts_and_accessors() -> None:
    grown = replace(CLUSTER, hosts=(*CLUSTER.hosts, Host("w2", "192.0.2.9", ("worker",))))
    tokens = {**SECRETS.tokens, "agent/w1": Token("new accessor", "s")}
    digests = {
        acl_digest(DESIRED),
        acl_digest(desired_acls(without("w1"), SECRETS)),
        acl_digest(desired_for(grown)),
        acl_digest(desired_acls(CLUSTER, replace(SECRETS, tokens=tokens))),
    }
    assert len(digests) == 4
    assert acl_digest(desired_acls(CLUSTER, SECRETS)) == acl_digest(DESIRED)


def test_digest_is_the_same_on_every_machine() -> None:
    """Operators compare it, so it must not depend on the process."""
    assert acl_digest(DesiredAcls((), ())) == hashlib.sha256(b'{"policies":[],"tokens":[]}').hexdigest()[:16]


@pytest.mark.parametrize("change", [{"management": "m"}, {"gossip": "other"}, {"retired": ("a",)}])
def test_digest_ignores_unrelated_secrets(change: Mapping[str, Any]) -> None:
    assert acl_digest(desired_acls(CLUSTER, replace(SECRETS, **change))) == acl_digest(DESIRED)


def test_digest_ignores_host_order() -> None:
    assert acl_digest(desired_acls(replace(CLUSTER, hosts=CLUSTER.hosts[::-1]), SECRETS)) == acl_digest(DESIRED)


def test_desired_acls_contain_no_secrets() -> None:
    """They are compared, hashed and printed, so they hold only accessors."""
    secrets: Sequence[str] = [t.secret for t in SECRETS.tokens.values()]
    assert not [s for s in secrets if s in repr(DESIRED)]


@pytest.mark.parametrize(
    ("tags", "expected"),
    [
        ({"role": "node", "acls": "3"}, True),
        ({"role": "node", "acls": "2"}, True),
        ({"role": "node", "acls": "1"}, False),
        ({"role": "node", "acls": "0"}, False),
        ({"role": "node"}, False),
        ({"role": "consul", "acls": "3"}, False),
    ],
)
def test_clients_without_acls_are_found_by_gossip_tag(tags: dict[str, str], expected: bool) -> None:
    """Only old Consul versions set the tag. Servers are ignored."""
    assert clients_without_acls([{"Name": "w1", "Tags": tags}]) == ({"w1"} if expected else set())


def synced_entries() -> tuple[Entries, Entries]:
    policies, tokens = consul_entries(DESIRED)
    real_anonymous = {**ANONYMOUS, "AccessorID": acl_policies.ANONYMOUS_ACCESSOR}
    return policies, [real_anonymous, *(t for t in tokens if t != ANONYMOUS)]


def test_synced_acls_have_no_drift() -> None:
    assert acl_policies.describe_acl_drift(DESIRED, *synced_entries()) == ()


def test_deleted_token_is_drift() -> None:
    """It may have been deleted manually, or be missing from a restored snapshot."""
    policies, tokens = synced_entries()
    remaining = [t for t in tokens if t["Description"] != MANAGED_PREFIX + "worker/w1"]
    assert acl_policies.describe_acl_drift(DESIRED, policies, remaining) == ("+ token worker/w1",)


def test_changed_missing_and_extra_entries_are_drift() -> None:
    policies, tokens = synced_entries()
    other = [{**p, "Rules": "{}"} if p["Name"] == "nexus-worker-w1" else p for p in policies]
    assert acl_policies.describe_acl_drift(DESIRED, other, tokens) == ("~ policy nexus-worker-w1",)
    assert acl_policies.describe_acl_drift(DESIRED, [p for p in policies if p["Name"] != DNS_POLICY], tokens) == (
        f"+ policy {DNS_POLICY}",
    )
    managed = {"ID": "x", "Name": "nexus-old", "Rules": "{}", "Description": MANAGED_PREFIX}
    assert acl_policies.describe_acl_drift(DESIRED, [*policies, managed], tokens) == ("- policy nexus-old",)
    bare = [{**t, "Policies": None} if t["Description"] == MANAGED_PREFIX + "worker/w1" else t for t in tokens]
    assert acl_policies.describe_acl_drift(DESIRED, policies, bare) == ("~ token worker/w1",)
    no_dns = [{**t, "Policies": None} if t["AccessorID"] == acl_policies.ANONYMOUS_ACCESSOR else t for t in tokens]
    assert acl_policies.describe_acl_drift(DESIRED, policies, no_dns) == ("~ the anonymous token",)


def test_retired_tokens_are_not_drift_during_a_rotation() -> None:
    """The rotation deletes them itself."""
    policies, tokens = synced_entries()
    old = {
        "AccessorID": "old",
        "Description": MANAGED_PREFIX + "worker/w1",
        "Policies": [{"ID": "1", "Name": "nexus-worker-w1"}],
    }
    assert acl_policies.describe_acl_drift(DESIRED, policies, [*tokens, old]) == ("- token worker/w1",)
    assert acl_policies.describe_acl_drift(DESIRED, policies, [*tokens, old], retired=("old",)) == ()


def test_policy_hash_matches_consuls() -> None:
    """The expected value comes from Consul 1.8.7. A matching hash saves one request per policy."""
    policy = acl_policies.Policy("p1", '{"key_prefix": {"a": {"policy": "read"}}}')
    assert acl_policies.policy_hash(policy) == "U5KQbPBL5OmkCSdmYvKULI4SOrrTbmo9lfgg7AvXP58="
    desired = DesiredAcls((policy,), ())
    assert acl_policies.rules_from_hash(desired, {"Name": "p1", "Hash": acl_policies.policy_hash(policy)}) == policy.rules
    assert acl_policies.rules_from_hash(desired, {"Name": "p1", "Hash": "other"}) is None
    assert acl_policies.rules_from_hash(desired, {"Name": "p2", "Hash": acl_policies.policy_hash(policy)}) is None


@pytest.mark.parametrize("kind", ["agent", "orchestrator", "worker", "router", "balancer", "alerts", "records", "metrics"])
def test_no_other_agent_can_read_the_stored_service_files(kind: str) -> None:
    for name in (f"{kind}/m1", f"{kind}/w1", "backup/w1", "backup-manager/m1"):
        assert all(prefix.startswith(keys.ROOT) for prefix in rules(name).get("key_prefix", ()))
    assert not keys.SERVICE_FILES.startswith(keys.ROOT)
