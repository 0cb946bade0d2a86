"""Tests for generating the passwords of databases, and for protecting those of existing data."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.secrets import Secrets
from fabfile.config.model.service import Published, Services
from fabfile.deploy.delivery.file_contents import with_secret_digests
from fabfile.session.context import Session
from fabfile.session.workspace.vault.service_secrets import require_secrets, set_secret
from fabfile.session.workspace.vault.store import Vault
from fabfile.storage.postgres.passwords import plan_passwords, store_passwords, with_passwords
from tests.support.samples.cluster import CLUSTER, SECRETS, as_published
from tests.support.samples.plans import parse_application

SERVICES = parse_application("shop", db={"postgres": 17}, web={"image": "web", "database": "db"})
OWNER, ADMIN = "shop/DB_PASSWORD", "shop/DB_ADMIN_PASSWORD"


def plan(secrets: Secrets, deployed: Services | None = None) -> dict[str, str]:
    published = Published() if deployed is None else as_published(deployed, volume_hosts={"shop_db-data": "w1"})
    with Session(CLUSTER) as session:
        return plan_passwords(session, SERVICES, (), published, secrets)


def plain_database(**env: str) -> Services:
    return parse_application("shop", db={"image": "postgres:17", "volumes": ["db-data:/data"], "env": env})


def test_deploy_stores_what_any_plan_has_chosen(tmp_path: Path) -> None:
    cluster, vault = replace(CLUSTER, state=tmp_path), Vault(tmp_path)
    require_secrets(cluster, SERVICES)
    before = vault.ensure(cluster)
    planned = with_secret_digests(SERVICES, with_passwords(before, plan(before)))
    assert vault.load() == before
    store_passwords(cluster, plan(before))
    after = vault.ensure(cluster)
    assert with_secret_digests(SERVICES, after) == planned
    assert plan(after, SERVICES) == {}
    assert len({*plan(before).values(), *plan(SECRETS).values()}) == 4


def test_secret_that_was_set_since_the_plan_is_kept(tmp_path: Path) -> None:
    cluster = replace(CLUSTER, state=tmp_path)
    passwords = plan(Vault(tmp_path).ensure(cluster))
    set_secret(cluster, "DB_PASSWORD", "chosen", 1, "shop")
    store_passwords(cluster, passwords)
    assert Vault(tmp_path).ensure(cluster).app_values("shop")["DB_PASSWORD"] == "chosen"


@pytest.mark.parametrize("deployed", [SERVICES, Services()], ids=["deployed", "removed"])
@pytest.mark.parametrize(("present", "missing"), [(OWNER, "DB_ADMIN_PASSWORD"), (ADMIN, "DB_PASSWORD")])
def test_existing_data_never_gets_another_password(deployed: Services, present: str, missing: str) -> None:
    with pytest.raises(InputError, match=f"secrets.set {missing}"):
        plan(with_passwords(SECRETS, {present: "x"}), deployed)


def test_adopted_database_gains_only_the_superuser() -> None:
    assert list(plan(with_passwords(SECRETS, {OWNER: "x"}), plain_database(POSTGRES_USER="app"))) == [ADMIN]
    with pytest.raises(InputError, match="DB_PASSWORD"):
        plan(SECRETS, plain_database(POSTGRES_USER="app"))


def test_adopted_database_must_name_its_owner() -> None:
    with pytest.raises(InputError, match="POSTGRES_USER: postgres, POSTGRES_DB: shop"):
        plan(with_passwords(SECRETS, {OWNER: "x"}), plain_database(POSTGRES_DB="shop"))
