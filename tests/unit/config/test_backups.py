"""Test the backup settings of both files, and the policies, plan lines and warnings that follow from them."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.inventory.parser import parse_inventory
from fabfile.config.model.backups import backup_policies, diff_policies, with_repositories, with_volume_policies
from fabfile.config.model.cluster import BackupDestination, Cluster
from fabfile.config.model.service import Services, desired_services
from fabfile.config.services.parser import parse_services
from fabfile.config.services.warnings import find_backup_warnings
from fabfile.session.workspace.vault.backups import backup_master_key, keyring
from fabfile.session.workspace.vault.service_secrets import require_secrets, set_secret
from fabfile.session.workspace.vault.store import Vault
from nexus_agents.protocol.backups import BackupPolicies, BackupPolicy, S3Key
from tests.support.samples.cluster import SECRETS
from tests.support.samples.plans import parse_application, published_applications

S3 = {"s3": "https://s3.example.org/bucket/", "access_key": "ID", "secret_key": "KEY"}
POLICY = {"every": "10m", "keep": "30d"}
DUMP = {"backup": ["dump"], "restore": ["load"]}
PLAIN = {"image": "app:1", "volumes": ["data:/data"]}


def cluster(**backups: Any) -> Cluster:
    hosts = {"m1": {"ssh": "192.0.2.1", "roles": ["manager", "worker"]}, "w1": {"ssh": "192.0.2.2", "roles": ["worker"]}}
    text = json.dumps({"cluster": "c", "hosts": hosts, "backups": backups})
    return parse_inventory(text, Path("hosts.yml"), state_root=Path("/nonexistent"), home=Path("/"))[0]


def entry(backup: Any = POLICY, **volume: Any) -> dict[str, Any]:
    return {"image": "app:1", "volumes": [{"source": "data", "target": "/data", "backup": backup, **volume}]}


def services(**entries: Any) -> Services:
    return parse_services(json.dumps({"services": entries}), Path("services.yml"))


BOTH = cluster(nearby={"host": "w1", "max_size": "1.5G"}, offsite=S3)


def after_deploy(deployed: Services, before: BackupPolicies | None, now: float) -> BackupPolicies | None:
    return with_volume_policies(with_repositories(BOTH, before, now), deployed.app, backup_policies(BOTH, deployed), now)


ENDPOINTS = [
    "s3.amazonaws.com",
    "s3.eu-west-1.amazonaws.com",
    "s3-eu-west-1.amazonaws.com",
    "s3.dualstack.eu-west-1.amazonaws.com",
    "s3.cn-north-1.amazonaws.com.cn",
    "s3.us-west-004.backblazeb2.com",
    "s3.wasabisys.com",
    "s3.eu-central-1.wasabisys.com:443",
    "s3.fr-par.scw.cloud",
    "s3.gra.io.cloud.ovh.net",
    "fra1.digitaloceanspaces.com",
    "fsn1.your-objectstorage.com",
    "eu-central-1.linodeobjects.com",
    "storage.googleapis.com",
    f"{'0a' * 16}.r2.cloudflarestorage.com",
    f"{'0a' * 16}.eu.r2.cloudflarestorage.com",
    "tenancy.compat.objectstorage.eu-frankfurt-1.oraclecloud.com",
]


@pytest.mark.parametrize("endpoint", ENDPOINTS)
@pytest.mark.parametrize(
    ("bucket", "path", "corrected"),
    [("shop", "", "shop"), ("my.shop", "/shopping/", "my.shop/shopping"), ("s3-x", "/a", "s3-x/a"), ("a", "/a/b", "a/b")],
)
def test_bucket_in_the_host_name_is_refused_with_a_valid_url(endpoint: str, bucket: str, path: str, corrected: str) -> None:
    url = f"https://{endpoint}/{corrected}"
    with pytest.raises(InputError, match=re.escape(f"use {url}") + r"(\s|$)"):
        cluster(b=S3 | {"s3": f"https://{bucket}.{endpoint}{path}"})
    assert cluster(b=S3 | {"s3": url}).backups["b"].s3 == url


@pytest.mark.parametrize(
    "host", ["eu.s3.example.org", "bucket.vpce-1a2b-3c4d.s3.us-east-1.vpce.amazonaws.com", "[::1]:9000", "127.0.0.1"]
)
def test_other_endpoints_are_accepted(host: str) -> None:
    destination = cluster(b=S3 | {"s3": f"https://{host}/shop"}).backups["b"]
    assert (destination.s3, destination.region) == (f"https://{host}/shop", "")


@pytest.mark.parametrize("domain", ["oraclecloud.com", "oci.customer-oci.com"])
def test_region_comes_from_the_host_name_at_oracle(domain: str) -> None:
    oracle = S3 | {"s3": f"https://tenancy.compat.objectstorage.eu-frankfurt-1.{domain}/shop"}
    assert cluster(b=oracle).backups["b"].region == "eu-frankfurt-1"
    assert cluster(b=oracle | {"region": "other"}).backups["b"].region == "other"


def test_destinations_are_normalized() -> None:
    assert BOTH.backups["nearby"] == BackupDestination(host="w1", max_size=1536 << 20)
    assert BOTH.backups["offsite"].s3 == "https://s3.example.org/bucket"


@pytest.mark.parametrize(
    ("destination", "error"),
    [
        ({}, "b: requires either host or s3"),
        (None, "b: is empty"),
        (S3 | {"host": "w1"}, "not both"),
        ({"host": "w2"}, "did you mean w1?"),
        ({"host": "m1", "path": "/srv/other"}, "m1 is already used by a"),
        ({"host": "w1", "region": "eu"}, "region: applies only with s3"),
        ({"host": "w1", "max_size": 50}, "with a unit"),
        ({"host": "w1", "path": "/srv/../etc"}, "is not an absolute path"),
        ({"host": "w1", "path": "/var/lib/nexus-volumes/data"}, "cannot hold backups"),
        ({"host": "w1", "path": "/var/lib/"}, "cannot hold backups"),
        ({"host": "w1", "path": "/"}, "cannot hold backups"),
        ({"s3": S3["s3"]}, "requires secret_key"),
        (S3 | {"s3": "https://s3.example.org:90000/b"}, "out of range"),
        (S3 | {"s3": "https://s3..example.org/b"}, "is not an endpoint"),
        (S3 | {"worker_access_key": "ID", "worker_secret_key": "KEY"}, "create a second key"),
        (S3 | {"s3": "https://s3.example.org"}, "followed by a bucket"),
        (S3 | {"s3": "https://me:hunter2@s3.example.org/b"}, "must not contain credentials"),
        (S3 | {"secret_key": "hunter2/+"}, "the name of a secret"),
        (S3 | {"worker_access_key": "W"}, "requires worker_secret_key"),
    ],
)
def test_invalid_destination(destination: Any, error: str) -> None:
    with pytest.raises(InputError, match=re.escape(error)) as caught:
        cluster(a={"host": "m1"}, b=destination)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("service", "error"),
    [
        (entry(True), "is not false or a mapping"),
        (entry({"every": "1h"}), "keep: is required"),
        (entry(POLICY | {"keep": 30}), "with a unit"),
        (entry(POLICY | {"keep": "6m"}), "m is minutes"),
        (entry({"every": "2d", "keep": "1d"}), "is shorter than"),
        (entry(POLICY | {"to": []}), "must name repositories"),
        (entry(POLICY | {"to": ["a/b"]}), "to: must name repositories"),
        (entry(POLICY | {"dril": "1d"}), "did you mean drill?"),
        (entry(source="/srv/data"), "requires a named volume"),
        (entry(shared=True), "requires a named volume"),
        (entry() | {"replicas": "all"}, "separate data on every worker"),
        (entry(POLICY | {"live": True}) | DUMP, "the backup command of db"),
        (entry(source="other"), "is already set for other in first"),
        (PLAIN | {"backup": POLICY}, "a schedule belongs to a volume"),
    ],
)
def test_invalid_policy(service: Any, error: str) -> None:
    with pytest.raises(InputError, match=re.escape(error)):
        services(first=entry(False, source="other"), db=service)


@pytest.mark.parametrize(
    ("hosts", "to", "error"),
    [(cluster(), "a", "requires a repository"), (BOTH, "ofsite", "did you mean offsite"), (BOTH, "nearby", "ID is not set")],
)
def test_references_are_checked_before_a_deploy(hosts: Cluster, to: str, error: str) -> None:
    with pytest.raises(InputError, match=error):
        require_secrets(hosts, services(db=entry(POLICY | {"to": to})))


def test_enabling_backups_changes_no_spec() -> None:
    assert desired_services(services(db=entry() | DUMP)) == desired_services(services(db=PLAIN))


def test_policy_uses_the_dump_of_any_service_on_the_volume() -> None:
    both = services(reader=entry(POLICY | {"drill": "1w", "limit": "2M"}), db=PLAIN | DUMP)
    assert backup_policies(BOTH, both)["data"] == BackupPolicy(
        service="db",
        every=600,
        keep=30 * 86400,
        destinations=("nearby", "offsite"),
        to_all=True,
        dump=("dump",),
        load=("load",),
        drill_every=7 * 86400,
        limit_kib=2048,
    )


def test_new_destination_or_drill_is_not_overdue_at_once() -> None:
    nearby = POLICY | {"to": ["nearby"]}
    first = after_deploy(services(db=entry(nearby)), None, 1)
    for policy in (POLICY, nearby | {"drill": "1d"}):
        second = after_deploy(services(db=entry(policy)), first, 2)
        assert second
        assert (second.since, second.volumes["data"].since) == (1, 2)
    assert first
    extended = with_repositories(BOTH, replace(first, destinations=("nearby",)), 3)
    assert extended
    assert extended.since == 3


def test_plan_lines_and_start_times() -> None:
    first = after_deploy(services(db=entry()), None, 1)
    assert diff_policies(first, after_deploy(services(db=entry()), first, 2)) == ()
    second = after_deploy(services(db=entry(POLICY | {"keep": "7d"}), web=entry(source="new")), first, 2)
    assert second
    assert (second.since, second.volumes["data"].since, second.volumes["new"].since) == (1, 1, 2)
    assert diff_policies(first, second) == (
        "~ volume data: a short stop every 10m to nearby and offsite, retained for 7d",
        "+ volume new: a short stop every 10m to nearby and offsite, retained for 30d",
    )
    assert [line[0] for line in diff_policies(first, with_repositories(cluster(), first, 2))] == ["-"] * 3


def test_only_a_policy_without_to_follows_a_new_repository() -> None:
    """The cluster flow has no services.yml, so it must give the result that each application's next deploy would."""
    applications = parse_application("shop", db=entry()), parse_application("blog", db=entry(POLICY | {"to": "offsite"}))
    after = with_repositories(BOTH, published_applications(*applications, cluster=cluster(offsite=S3)).backups, 2)
    assert after
    assert {volume: (policy.destinations, policy.since) for volume, policy in after.volumes.items()} == {
        "shop_data": (("nearby", "offsite"), 2),
        "blog_data": (("offsite",), 1),
    }
    assert [after_deploy(application, after, 3) for application in applications] == [after, after]


def test_volumes_keep_their_policies_without_a_services_file() -> None:
    before = after_deploy(services(db=entry(POLICY | {"to": "nearby"})), None, 1)
    assert with_repositories(BOTH, before, 2) == before
    after = with_repositories(cluster(offsite=S3), before, 2)
    assert after
    assert after.volumes["data"].destinations == ("offsite",)


@pytest.mark.parametrize(
    ("service", "host", "warning"),
    [
        (PLAIN, "m1", "has no backup"),
        (entry(False), "m1", ""),
        (entry(), "w1", ""),
        (entry(POLICY | {"to": "nearby"}), "m1", ""),
        (entry(POLICY | {"to": "nearby"}), "w1", "is on w1, which also has its only backups; to survive"),
        (entry(POLICY | {"to": "nearby"}), "", "may be placed on w1"),
        (entry(POLICY | {"live": True}) | {"image": "postgres:17"}, "m1", "may be corrupt"),
    ],
)
def test_one_warning_per_volume(service: Any, host: str, warning: str) -> None:
    warnings = find_backup_warnings(services(reader=PLAIN, db=service), BOTH, {"data": host})
    assert [warning in text for text in warnings] == ([True] if warning else [])


def test_master_key_never_changes() -> None:
    assert (
        backup_master_key(replace(SECRETS, snapshots="identity"))
        == "400cac4fd0e8e833f7c9e23bebe938eafb7b10596908a137652fe4f36e56d0f9"
    )


def test_vault_from_before_backups_has_their_key(tmp_path: Path) -> None:
    hosts, before = replace(BOTH, state=tmp_path), Vault(tmp_path).ensure(cluster())
    set_secret(hosts, "ID", "id", 1)
    set_secret(hosts, "KEY", "key\n", 1)
    after = Vault(tmp_path).ensure(hosts)
    assert after.tokens.keys() - before.tokens.keys() == {"backup/m1", "backup/w1", "backup-manager/m1"}
    assert keyring(hosts, after).master_key == backup_master_key(before)
    assert keyring(hosts, after).destinations["offsite"].key == S3Key(access_key="id", secret_key="key")
