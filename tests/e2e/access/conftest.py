"""One cluster with the application `shop`, its environment `staging`, and the default application beside them."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from typing import Any

import pytest

from tests.e2e.support.built_images import create_context
from tests.e2e.support.cluster_state import WORKERS
from tests.e2e.support.lab import Lab
from tests.e2e.support.postgres import lab_docker
from tests.e2e.support.postgres_image import VERSION, provide_substitute
from tests.e2e.support.repositories import ENTRY_POINTS, Repository

SECRET = "a-secret-of-shop"
_SERVE = ["sh", "-c", "exec busybox httpd -f -p $PORT"]


def shop_definition(**changes: dict[str, Any]) -> dict[str, Any]:
    """Return services.yml: a built image, a source with a release command, a static site, and what a key cannot change."""
    services = {
        "web": {
            "build": "image",
            "port": 8093,
            "replicas": 2,
            "domain": "shop.lab.test",
            "env": {"GREETING": "one"},
            "secrets": ["TOKEN"],
        },
        "api": {
            "source": "api",
            "command": _SERVE,
            "release": ["sh", "migrate.sh"],
            "port": 8080,
            "domain": "api.shop.lab.test",
            "basic_auth": {"admin": "TOKEN"},
        },
        "site": {"static": "site", "domain": "site.shop.lab.test"},
        "store": {"command": _SERVE, "port": 8080, "volumes": ["data:/srv/data"], "database": "db"},
        "edge": {"command": _SERVE, "port": 8099, "network": "host", "labels": {"host": "w2"}},
        "db": {"postgres": VERSION},
    }
    merged = {name: {**services.get(name, {}), **changes.get(name, {})} for name in {**services, **changes}}
    staging = {name: {"domain": f"staging.{merged[name]['domain']}"} for name in ("web", "api", "site")}
    return {"app": "shop", "cluster": ENTRY_POINTS, "services": merged, "environments": {"staging": staging}}


@pytest.fixture(scope="module")
def operator(services_lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Repository]:
    """The operator's checkout of `shop`, which is deployed."""
    for node in WORKERS:
        provide_substitute(lab_docker(), node)
    shop = Repository.create(tmp_path_factory.mktemp("operator") / "shop")
    shutil.move(create_context(services_lab, "image"), shop.directory / "image")
    files = {"api/index.html": "one", "api/migrate.sh": "echo migrated one", "site/index.html": "one"}
    shop.commit({"services.yml": shop_definition(), **files})
    (shop.home / "token").write_text(SECRET)
    shop.inv_ok("secrets.set", "TOKEN", "--file", str(shop.home / "token"))
    shop.inv_ok("deploy", "--yes")
    yield shop
    assert shop.delete_application("shop") == 0
    assert "there are no deploy keys" in shop.inv_ok("access.list")
