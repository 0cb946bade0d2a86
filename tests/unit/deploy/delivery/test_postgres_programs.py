"""Tests that only an edit of `image` or `--pull` gives a deployed database other programs."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.common.errors import RefusedError
from fabfile.common.resources import REMOTE_DIR
from fabfile.config.model.image import WorkerBuild
from fabfile.config.model.postgres import RECIPE, Layout, find_databases
from fabfile.config.model.service import Published
from fabfile.deploy.delivery import application_build, build_images, resolve_images
from fabfile.deploy.delivery.file_contents import service_files_of
from fabfile.deploy.delivery.planner import plan_delivery
from fabfile.session.context import Session
from fabfile.storage.postgres import server_scripts
from fabfile.storage.postgres.expand import choose_recipe, is_replaced, with_layouts, with_recipes
from fabfile.storage.postgres.passwords import with_passwords
from nexus_agents.protocol.call_messages import Lookup
from nexus_agents.protocol.network import ClusterHost, DesiredHosts
from nexus_agents.protocol.rollouts import Rollout, RolloutState
from nexus_agents.protocol.versions import ServiceVersions
from tests.support.samples.cluster import SECRETS, as_published, bare_facts, make_cluster
from tests.support.samples.plans import parse_application

HOSTS = ("w1", "w2", "w3")
STORED = with_passwords(SECRETS, {"DB_PASSWORD": "a", "DB_ADMIN_PASSWORD": "b"})


def build(image: str, members: int, published: Published, pulled_at: int = 0) -> application_build.ApplicationBuild:
    parsed = parse_application("", db={"postgres": 17, "image": image, "replicas": members})
    facts = dict.fromkeys(HOSTS, bare_facts(docker="ready") if pulled_at else bare_facts())
    services = with_layouts(replace(parsed, pulled_at=pulled_at), {"db": Layout(1, HOSTS)} if members > 1 else {})
    with Session(make_cluster(**dict.fromkeys(HOSTS, "worker"))) as session:
        return application_build.build_application(session, services, facts, published, STORED)


def test_proxy_and_members_share_one_build_on_a_worker() -> None:
    built = build("pgvector/pgvector:pg17", 3, Published())
    ((name, origin),) = built.images.origins.items()
    assert isinstance(origin, WorkerBuild)
    assert origin.settings.args == {"BASE": "pgvector/pgvector:pg17"}
    assert [service.image for service in built.services] == [name] * 4
    assert built.images.summary_lines == ("db: pgvector/pgvector:pg17 with Patroni, built on a worker",)


@pytest.mark.parametrize("members", [1, 3])
def test_upgrade_of_nexus_ops_restarts_nothing(members: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    published = as_published(build("postgres:17.5", members, Published()).services)
    shutil.copytree(REMOTE_DIR / "postgres", tmp_path / "postgres")
    (tmp_path / "postgres/server.sh").write_text("upgraded")
    for module in (server_scripts, build_images):
        monkeypatch.setattr(module, "REMOTE_DIR", tmp_path)

    same = build("postgres:17.5", members, published).services
    assert as_published(same) == published
    assert b"upgraded" not in service_files_of(same, STORED).values()

    edited = build("postgres:17.6", members, published).services
    assert all(service.image != published.services[service.name].image for service in edited)
    assert (b"upgraded" in service_files_of(edited, STORED).values()) == (members == 1)


@pytest.mark.parametrize("members", [1, 3])
def test_database_keeps_its_recipe_until_its_image_or_members_change(members: int) -> None:
    deployed = find_databases(as_published(build("postgres:17.5", members, Published()).services).services.values())["db"]

    def recipe(**changes: object) -> int:
        entry = {"postgres": 17, "image": "postgres:17.5", "replicas": members, **changes}
        return choose_recipe(parse_application("", db=entry).service("db"), deployed)

    assert (recipe(memory="1G"), recipe(image="postgres:17.6"), recipe(replicas=4 - members)) == (1, RECIPE, RECIPE)


def test_pull_rebuilds_the_members_once_a_day_and_later_deploys_keep_the_result(monkeypatch: pytest.MonkeyPatch) -> None:
    def deploy(published: Published, pulled_at: int = 0, digit: str = "1") -> Published:
        monkeypatch.setattr(resolve_images, "query_registry", lambda *_: Lookup(f"sha256:{digit * 64}"))
        return as_published(build("postgres:17", 3, published, pulled_at).services)

    first = deploy(Published())
    pulled = deploy(first, 1)
    assert first != pulled == deploy(pulled) == deploy(pulled, 86_399)
    assert deploy(pulled, 86_400) != pulled != deploy(pulled, 1, digit="2")
    entry = parse_application("", db={"postgres": 17, "image": "postgres:17", "replicas": 3}).service("db")
    assert not is_replaced(entry, find_databases(pulled.services.values())["db"])

    old, new = first.services["db-1"], pulled.services["db-1"]
    failed = Rollout(revision=new.revision, state=RolloutState.REVERTED, previous=old)
    assert deploy(replace(pulled, versions=ServiceVersions(active=(old,), rollouts={"db-1": failed}))) == first


def test_server_has_safe_defaults() -> None:
    server = with_recipes(parse_application("", db={"postgres": 17}), {"db": RECIPE}).service("db")
    assert (server.restart_after, server.options.shm_size) == (600, 256)


def test_only_a_members_host_builds_the_image() -> None:
    built, large = build("postgres:17", 3, Published()), {"ci": bare_facts(memory_kb=1 << 30)}
    with Session(make_cluster(**dict.fromkeys(("ci", *HOSTS), "worker"))) as session:
        facts = large | dict.fromkeys(HOSTS, bare_facts())
        [transfer] = plan_delivery(session, facts, facts, Published(), built).transfers
        assert (transfer.builder, transfer.targets[0]) == ("w1", "ci")
        hosts = dict.fromkeys(facts, ClusterHost(address="", roles=("worker",), architecture="amd64"))
        with pytest.raises(RefusedError):
            plan_delivery(session, large, large, Published(hosts=DesiredHosts(range="", hosts=hosts)), built)


@pytest.mark.parametrize(("recipe", "sysctls"), [(3, {}), (RECIPE, {"net.ipv4.tcp_retries2": "6"})])
def test_only_new_members_limit_their_retransmissions(recipe: int, sysctls: dict[str, str]) -> None:
    services = with_recipes(parse_application("", db={"postgres": 17, "replicas": 3}), {"db": recipe})
    assert with_layouts(services, {"db": Layout(1, HOSTS)}).service("db-1").options.sysctls == sysctls
