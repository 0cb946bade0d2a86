"""Resolving the service and volume names of a command line."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.service import Published
from fabfile.session.console import names
from fabfile.session.console.names import NameScope, project_app, spell_name
from nexus_agents.protocol.application_record import ApplicationRecord
from tests.support.samples.cluster import CLUSTER

OWNERS = {
    "web": "default",
    "pg_data": "default",
    "shop_cache": "default",
    "shop_web": "shop",
    "shop_blog_feed": "shop",
    "shop_shop_data": "shop",
    "shop-staging_web": "shop-staging",
    "blog_web": "blog",
    "blog_feed": "blog",
    "wiki_data": "",
}


@pytest.mark.parametrize(
    ("app", "name", "expected"),
    [
        ("default", "web", "web"),
        ("default", "shop_web", "shop_web"),
        ("shop", "web", "shop_web"),
        ("shop", "shop_web", "shop_web"),
        ("shop", "blog_web", "blog_web"),
        ("shop", "shop-staging_web", "shop-staging_web"),
        ("shop", "default_web", "web"),
        ("shop", "pg_data", "shop_pg_data"),
        ("shop", "blog_feed", "shop_blog_feed"),
        ("shop", "shop_data", "shop_shop_data"),
        ("shop", "wiki_data", "wiki_data"),
        ("shop", "blog_removed", "blog_removed"),
        ("new", "web", "new_web"),
        ("new", "new_web", "new_web"),
    ],
)
def test_short_name_selects_the_projects_application(app: str, name: str, expected: str) -> None:
    assert NameScope(app, OWNERS).resolve(name) == expected


@pytest.mark.parametrize("name", ["web", "shop_web", "blog_web", "default_web", "wiki_data", "shop-staging_web"])
def test_environment_never_selects_another_application(name: str) -> None:
    assert NameScope("shop-staging", OWNERS, is_environment=True).resolve(name).startswith("shop-staging_")


def test_plain_name_that_looks_qualified_is_not_taken_from_the_default_application() -> None:
    with pytest.raises(InputError, match="shop_cache belongs to the application default") as caught:
        NameScope("shop", OWNERS).resolve("cache")
    assert "default_shop_cache" in caught.value.hint


def test_retained_volume_stays_with_its_application(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    retained = ("pg_data", "shop_cache")
    records = {"default": ApplicationRecord(volumes=retained)}
    published = Published(volume_hosts=dict.fromkeys(retained, "w1"), records=records)
    monkeypatch.setattr(names, "read_published_services", lambda *_, **__: published)
    (tmp_path / "services.yml").write_text("app: shop")
    cluster = replace(CLUSTER, source=tmp_path / "hosts.yml")
    assert names.resolve_volume(cluster, "pg_data") == "shop_pg_data"
    with pytest.raises(InputError, match="belongs to the application default"):
        names.resolve_volume(cluster, "cache")


def test_miss_suggests_names_that_work_in_this_project() -> None:
    assert NameScope("new", OWNERS).suggest("web") == "did you mean blog_web, shop-staging_web, shop_web, default_web?"
    assert NameScope("default", OWNERS).suggest("feed") == "did you mean blog_feed?"
    assert NameScope("default", OWNERS).suggest("data") == ""
    for name, owner in OWNERS.items():
        assert NameScope("new", OWNERS).resolve(spell_name("new", owner, name)) == name


@pytest.mark.parametrize(
    ("text", "env", "expected"),
    [
        (None, "", "default"),
        ("services: {app: [x]}\n", "", "default"),
        ("services:\n  app: [x\n", "", "default"),
        ("app: shop\nservices: {web: {prot: 1}}\n", "", "shop"),
        ("services: {web: [\napp: 'shop'  # a comment\n", "", "shop"),
        ("app: shop\nenvironments: {pr-12: {}}\n", "pr-12", "shop-pr-12"),
    ],
)
def test_application_is_read_from_an_invalid_file(tmp_path: Path, text: str | None, env: str, expected: str) -> None:
    if text is not None:
        (tmp_path / "services.yml").write_text(text)
    assert project_app(replace(CLUSTER, source=tmp_path / "hosts.yml"), env) == expected


@pytest.mark.parametrize(("text", "env"), [("app: a_b", ""), ("app: [shop", ""), ("app:", ""), ("app: shop", "A=1")])
def test_invalid_application_does_not_fall_back_to_the_default(tmp_path: Path, text: str, env: str) -> None:
    (tmp_path / "services.yml").write_text(text)
    with pytest.raises(InputError):
        project_app(replace(CLUSTER, source=tmp_path / "hosts.yml"), env)
