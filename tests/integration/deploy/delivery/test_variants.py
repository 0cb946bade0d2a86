"""Tests for versions with a build per architecture. The hosts' images and the operator's Docker are simulated."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.refusals import Refusal
from fabfile.config.model.ancestry import Ancestry
from fabfile.config.model.cluster import Host
from fabfile.config.model.service import Published
from fabfile.config.model.versions import build_rollback_spec
from fabfile.config.services.parser import parse_services
from fabfile.deploy.checkouts import record_without_changes
from fabfile.deploy.delivery import registry_images
from fabfile.deploy.delivery.application_build import build_application
from fabfile.deploy.delivery.plan import DeliveryPlan
from fabfile.deploy.delivery.planner import plan_delivery
from fabfile.deploy.delivery.variants import name_version, published_variants
from fabfile.deploy.plan.model import Supply
from fabfile.deploy.prepare_application import plan_application
from fabfile.session.context import Session
from nexus_agents.protocol.application_record import ApplicationRecord
from nexus_agents.protocol.call_messages import Lookup
from nexus_agents.protocol.codec import decode, encode
from nexus_agents.protocol.network import ClusterHost, DesiredHosts
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.protocol.versions import ServiceVersions
from tests.support.messages import make_spec
from tests.support.refusals import refused
from tests.support.samples.cluster import CLUSTER, SECRETS, bare_facts
from tests.support.samples.plans import no_databases

FACTS = {
    "x1": bare_facts(docker="ready"),
    "a1": bare_facts(docker="none", machine="aarch64", memory_kb=1 << 20),
    "a2": bare_facts(docker="ready", machine="aarch64", memory_kb=24 << 20),
}
BOTH = ("amd64", "arm64")
_DOCKER = """#!/bin/sh
cd "${0%/*}"
case "$1 $2" in
  "version --format") echo amd64 ;;
  "build --tag") echo "${7#*/}" >>builds; [ "$7" = linux/amd64 ] || [ -e emulation ] ;;
  "pull --quiet") cp registry base ;;
  "image inspect")
    [ "$4" != base:1 ] || exec cat base
    layer=$(cat code cache)
    printf '[{"Id":"1","Architecture":"%s","RootFS":{"Layers":["%s"]},"Config":{}}]' "$(tail -n 1 builds)" "$layer" ;;
esac
"""


class Project:
    """A project whose deploys record the published specs and the images of each host."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.published = directory, Published()
        self.stored: set[tuple[str, str]] = set()

    def deploy(
        self, *hosts: str, services: str = "web: {build: .}", app: str = "default", pull: bool = False
    ) -> tuple[ServiceSpec, DeliveryPlan]:
        """Deploy with these hosts reachable. Returns the spec of web and the plan."""
        cluster = replace(CLUSTER, hosts=tuple(Host(name, name, ("worker",)) for name in FACTS))
        parsed = parse_services(f"services: {{{services}}}", self.directory / "services.yml")
        facts = {name: FACTS[name] for name in hosts}
        build = build_application(
            Session(cluster), replace(parsed, app=app, pulled_at=int(pull)), facts, self.published, SECRETS
        )
        plan = plan_delivery(Session(cluster), hosts, facts, self.published, build)
        self.stored |= {(host, item.artifact.name) for item in plan.transfers for host in item.targets}
        digests = {
            item.artifact.build: {item.artifact.arch: f"by {item.builder}"} for item in plan.transfers if item.builder
        }
        resolved = build.with_build_digests(digests).services
        specs = {service.name: service.spec() for service in resolved}
        versions = ServiceVersions(active=tuple(specs.values()), previous=tuple(self.published.services.values()))
        planned = plan_application(
            cluster, build, no_databases(self.published, SECRETS), facts=facts, record=ApplicationRecord(), supply=Supply()
        )
        unchanged = record_without_changes(planned, Ancestry.CURRENT) or planned.before.record
        record = planned.after.record if planned.publishes else unchanged
        self.published = Published(
            services=specs, versions=versions, records={app: decode(ApplicationRecord, encode(record or {}))}
        )
        return specs["web"], plan

    def write(self, **files: str) -> None:
        """Write files. A new `cache` gives the next build other layers, and `base` describes the image base:1."""
        for name, text in files.items():
            (self.directory / name).write_text(text)

    def missing(self, _session: Session, required: dict[str, list[str]], _facts: Any) -> dict[str, set[str]]:
        return {host: {name for name in names if (host, name) not in self.stored} for host, names in required.items()}


def builds(plan: DeliveryPlan) -> list[str]:
    return [transfer.description for transfer in plan.transfers if transfer.build]


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Project:
    for name, text in {
        "docker": _DOCKER,
        "Dockerfile": "COPY code /",
        "code": "one",
        "cache": "",
        "builds": "amd64\n",
    }.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "docker").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    project = Project(tmp_path)
    monkeypatch.setattr("fabfile.deploy.delivery.planner.find_missing_images", project.missing)
    monkeypatch.setattr("fabfile.deploy.delivery.resolve_images.pin_tags", lambda _session, services, *_: (services, ()))
    monkeypatch.setattr("fabfile.deploy.delivery.resolve_images.find_missing_images", project.missing)
    return project


def test_each_host_gets_its_own_build_under_one_name(project: Project) -> None:
    (project.directory / "emulation").touch()
    spec, plan = project.deploy("x1", "a1")
    assert (spec.architectures, builds(plan)) == (BOTH, [])
    assert {(t.artifact.name, t.artifact.arch, *t.targets) for t in plan.transfers} == {
        (spec.image, "amd64", "x1"),
        (spec.image, "arm64", "a1"),
    }


def test_largest_worker_builds_once_what_this_machine_cannot(project: Project) -> None:
    spec, plan = project.deploy(*FACTS)
    assert builds(plan) == [f"{spec.image}: build for arm64 on a2, copy to a1"]
    again, plan = project.deploy(*FACTS)
    assert (again, plan.has_work) == (spec, False)
    assert (project.directory / "builds").read_text().count("arm64") == 1


def test_workers_build_everything_without_a_local_docker(project: Project) -> None:
    (project.directory / "docker").write_text("#!/bin/sh\nexit 1")
    spec, plan = project.deploy("x1", "a1")
    assert {transfer.builder for transfer in plan.transfers} == {"x1", "a1"}
    (project.directory / "docker").write_text(_DOCKER)  # a second operator has Docker
    assert project.deploy("x1", "a1")[0] == spec


@pytest.mark.parametrize("is_upgrade", [False, True])
def test_new_or_unreachable_architecture_creates_no_version(project: Project, is_upgrade: bool) -> None:
    first, _ = project.deploy("x1")
    if is_upgrade:
        project.published = Published(services={"web": replace(first, architectures=(), variants={})})
    spec, _ = project.deploy("x1", "a1")
    assert (spec.revision, spec.architectures) == (first.revision, BOTH)
    for reachable in (["x1"], ["a1"], []):
        assert project.deploy(*reachable)[0] == spec


def test_version_has_only_the_architectures_that_were_built(project: Project) -> None:
    old, _ = project.deploy("x1", "a1")
    (project.directory / "code").write_text("two")
    new, _ = project.deploy("x1")
    assert new.architectures == ("amd64",)
    rolled_back = build_rollback_spec(new, old)
    assert (rolled_back.architectures, rolled_back.variants) == (BOTH, old.variants)


def test_new_worker_gets_the_build_from_its_peer(project: Project) -> None:
    spec, _ = project.deploy("a1")
    [transfer] = project.deploy("a1", "a2")[1].transfers
    assert (transfer.holders, transfer.targets, transfer.builder) == (("a1",), ("a2",), "")
    assert (transfer.artifact.name, transfer.artifact.digest) == (spec.image, "by a1")


def test_lost_build_gets_a_new_digest_but_no_new_revision(project: Project) -> None:
    first, second = project.deploy("a1")[0], project.deploy("a2")[0]
    assert (second.revision, second.build_digests) == (first.revision, {first.image: {"arm64": "by a2"}})


def test_digest_is_recorded_after_an_interrupted_deploy(project: Project) -> None:
    first, _ = project.deploy("a1", "a2")
    project.published = Published()
    second, plan = project.deploy("a1", "a2")
    assert (second, plan.has_work) == (first, False)


def test_unreachable_worker_is_awaited_only_for_a_single_copy(project: Project) -> None:
    hosts = {"a1": ClusterHost(address="198.19.1.1", roles=("worker",), architecture="arm64")}
    project.published = Published(hosts=DesiredHosts(range="198.19.0.0/16", hosts=hosts))
    assert [need.host for need in project.deploy("x1", "a2")[1].second_copies] == ["a1"]
    assert not project.deploy("a1", "a2")[1].second_copies


def test_applications_do_not_share_the_name_of_an_image(project: Project) -> None:
    """Otherwise one could prune an image on which the plan of the other relies."""
    web = "web: {image: app, local: true}"
    assert str(project.deploy("x1", services=web)[0].image).startswith("nexus.invalid/app:")
    assert str(project.deploy("x1", services=web, app="shop")[0].image).startswith("nexus.invalid/apps/shop/app:")


def test_local_image_has_one_architecture_unless_another_service_builds_it(project: Project) -> None:
    web = "web: {image: app, local: true}"
    spec, plan = project.deploy(*FACTS, services=web)
    assert (spec.architectures, [t.targets for t in plan.transfers]) == (("amd64",), [("x1",)])
    assert project.deploy(*FACTS, services=f"{web}, app: {{build: .}}")[0].architectures == BOTH


def test_change_to_one_build_is_a_new_version() -> None:
    """The previous version has the same image, but from before arm64 was added."""
    previous = make_spec(image="a:1", variants={"a:1": {"amd64": "a:1"}})
    current = replace(previous, variants={"a:1": {"amd64": "a:1", "arm64": "a:2"}})
    known = published_variants(Published(services={"web": current}, versions=ServiceVersions(previous=(previous,))))
    assert name_version({"amd64": "a:1", "arm64": "a:3"}, known.items())[0] != "a:1"


@pytest.mark.parametrize("answer", [Lookup("sha256:1", architectures=("amd64",)), Lookup(error="timeout")])
def test_registry_is_queried_once_and_only_for_mixed_workers(
    project: Project, monkeypatch: pytest.MonkeyPatch, answer: Lookup
) -> None:
    answers, web = [answer], "web: {image: nginx}"
    monkeypatch.setattr(registry_images, "query_registry", lambda *_: answers.pop())
    first, _ = project.deploy("x1", services=web)
    assert answers
    for hosts in (FACTS, FACTS, ["x1"]):
        spec, _ = project.deploy(*hosts, services=web)
        assert (spec.revision, spec.architectures) == (first.revision, answer.architectures)


def test_release_image_needs_a_common_architecture(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry_images, "query_registry", lambda _f, _h, image: Lookup(architectures=(image,)))
    with refused(Refusal.ARCHITECTURE_MISMATCH, naming=("web", *BOTH)):
        project.deploy(*FACTS, services="web: {image: amd64, release: [up], release_image: arm64}")


def test_worker_cannot_supply_a_new_version_by_claiming_to_have_it(project: Project) -> None:
    spec, _ = project.deploy(*FACTS)
    project.published, project.stored = Published(), {("a1", str(spec.image))}
    assert builds(project.deploy(*FACTS)[1]) == [f"{spec.image}: build for arm64 on a2"]


def test_registry_is_queried_for_an_unreachable_worker(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry_images, "query_registry", lambda *_: Lookup(architectures=("amd64",)))
    hosts = {"a1": ClusterHost(address="198.19.1.1", roles=("worker",), architecture="arm64")}
    project.published = Published(hosts=DesiredHosts(range="198.19.0.0/16", hosts=hosts))
    assert project.deploy("x1", services="web: {image: nginx}")[0].architectures == ("amd64",)


def test_targets_of_one_build_are_linked_without_a_restart(project: Project) -> None:
    (project.directory / "Dockerfile").write_text("FROM scratch AS queue\nCOPY code /\nFROM queue\n")
    alone, _ = project.deploy("a2")
    services = "web: {build: .}, queue: {build: {context: ., target: queue}}, other: {build: {context: ., args: {A: b}}}"
    web, _ = project.deploy("a2", services=services)
    queue, other = (project.published.services[name] for name in ("queue", "other"))
    assert web.shared_build == queue.shared_build != other.shared_build == alone.shared_build == ""
    assert web.revision == alone.revision
    (project.directory / "code").write_text("two")
    assert project.deploy("a2", services=services)[0].shared_build != web.shared_build


def base_image(layer: str, **config: Any) -> str:
    return json.dumps([{"Architecture": "amd64", "RootFS": {"Layers": [layer]}, "Config": config, "RepoDigests": [layer]}])


@pytest.mark.parametrize("reachable", [("x1", "a2"), ("a2",), ()])
@pytest.mark.parametrize("machine", [{}, {"base": ""}, {"docker": "#!/bin/sh\nexit 1"}])
def test_unchanged_inputs_keep_the_version(project: Project, machine: dict[str, str], reachable: tuple[str, ...]) -> None:
    web = "web: {build: ., release: [up], release_target: tools}"
    project.write(Dockerfile="FROM base:1 AS web\nFROM web AS tools\nCOPY code /", base=base_image("1"), emulation="")
    first, _ = project.deploy("x1", "a2", services=web)
    project.write(cache="empty", **machine)
    again, plan = project.deploy(*reachable, services=web)
    assert (again, plan.has_work, plan.unavailable) == (first, False, ())


@pytest.mark.parametrize(
    ("dockerfile", "change"),
    [
        ("COPY code /", {"code": "two"}),
        ("FROM base:1", {"base": base_image("2")}),
        ('ARG TAG="1"\nFROM --platform=linux/amd64 base:${TAG} AS base', {"base": base_image("1", User="app")}),
        ("COPY --from=base:1 /a /a", {"base": base_image("2")}),
        ("RUN --mount=type=bind,from=base:1,target=/a make", {"base": base_image("2")}),
        ("FROM base:$BUILDARCH", {}),
        ('ADD ["https://example.org/a", "/a"]', {}),
    ],
)
def test_changed_or_unknown_inputs_are_a_new_version(project: Project, dockerfile: str, change: dict[str, str]) -> None:
    project.write(Dockerfile=f"{dockerfile}\nCOPY code /", base=base_image("1"))
    first, _ = project.deploy("x1")
    project.write(cache="missed", **change)
    assert project.deploy("x1")[0].revision != first.revision


@pytest.mark.parametrize("first_base", ["1", "2"])
def test_older_base_image_of_another_machine_does_not_undo_a_pull(project: Project, first_base: str) -> None:
    project.write(Dockerfile="FROM base:1\nCOPY code /", base=base_image(first_base), registry=base_image("2"))
    first, _ = project.deploy("x1")
    project.write(cache="missed")
    pulled, _ = project.deploy("x1", pull=True)
    assert (pulled != first) == (first_base == "1")
    project.write(cache="colleague", base=base_image("1"))
    assert project.deploy("x1")[0] == pulled
    assert project.deploy("x1", pull=True)[0] == pulled
    project.write(registry=base_image("3"))
    assert project.deploy("x1", pull=True)[0] != pulled


@pytest.mark.parametrize("services", ["web: {build: .}", "web: {build: .}, base: {build: ., image: 'base:1'}"])
def test_pull_never_replaces_a_base_image_that_was_built_here(project: Project, services: str) -> None:
    own = base_image("1") if "base" in services else base_image("1").replace("RepoDigests", "Other")
    project.write(Dockerfile="FROM base:1\nCOPY code /", base=own.replace("{", '{"Id": "1", ', 1), registry=base_image("2"))
    project.deploy("x1", services=services, pull=True)
    assert '"2"' not in (project.directory / "base").read_text()


def test_pull_rebuilds_on_a_worker_only_if_the_base_image_has_moved(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = (f"sha256:{digit * 64}" for digit in "12")
    answers = [Lookup(old), Lookup(old), Lookup(error="timed out"), Lookup(new)]
    monkeypatch.setattr("fabfile.deploy.delivery.resolve_images.query_registry", lambda *_: answers.pop(0))
    project.write(Dockerfile="FROM base:1\nCOPY code /", base=base_image("1"), registry=base_image("1"))
    first, _ = project.deploy("a2")
    pulled, plan = project.deploy("a2", pull=True)
    assert (pulled.image != first.image, [t.build.bases for t in plan.transfers if t.build]) == (True, [(f"base:1@{old}",)])
    for pull in (False, True, True):
        again, plan = project.deploy("a2", pull=pull)
        assert (again, plan.has_work) == (pulled, False)
    moved, _ = project.deploy("a2", pull=True)
    assert moved.image != pulled.image
    rolled_back = build_rollback_spec(moved, pulled)
    project.published = replace(project.published, services={"web": rolled_back})
    assert project.deploy("a2")[0] == rolled_back


@pytest.mark.parametrize(
    ("services", "pull", "count"),
    [
        ("web: {build: .}", False, 0),
        ("web: {build: .}", True, 1),
        ("web: {build: .}, base: {build: b, image: 'base:1'}", False, 1),
    ],
    ids=["unchanged", "--pull", "only the base of another build"],
)
def test_unchanged_build_is_skipped(project: Project, services: str, pull: bool, count: int) -> None:
    (project.directory / "b").mkdir()
    base = base_image("1").replace("{", '{"Id": "1", ', 1)
    project.write(**{"Dockerfile": "FROM base:1\nCOPY code /", "b/Dockerfile": "FROM scratch"}, base=base, registry=base)
    first, _ = project.deploy("x1", services=services)
    project.write(builds="amd64\n")
    assert project.deploy("x1", services=services, pull=pull)[0] == first
    assert (project.directory / "builds").read_text().count("\n") - 1 == count


def test_triggers_of_a_base_image_may_copy_any_file(project: Project) -> None:
    project.write(Dockerfile="FROM base:1\nCOPY Dockerfile /", base=base_image("1", OnBuild=["COPY code /"]))
    first, _ = project.deploy("x1")
    project.write(code="two")
    assert project.deploy("x1")[0].revision != first.revision


def test_image_that_every_host_has_lost_is_replaced(project: Project) -> None:
    first, _ = project.deploy("x1")
    project.stored.clear()
    project.write(cache="empty")
    assert project.deploy("x1")[0].revision != first.revision


def test_deploy_without_changes_records_the_inputs_after_an_upgrade(project: Project) -> None:
    first, _ = project.deploy("x1")
    project.published = replace(project.published, records={"default": ApplicationRecord()})
    assert project.deploy("x1")[0] == first
    project.write(cache="empty")
    assert project.deploy("x1")[0] == first


def test_rollback_outlasts_a_deploy_from_another_machine(project: Project) -> None:
    old, _ = project.deploy("x1")
    project.write(code="two")
    new, _ = project.deploy("x1")
    specs = {"web": build_rollback_spec(new, old)}
    project.published = replace(project.published, services=specs, versions=ServiceVersions(previous=(new,)))
    project.write(cache="empty")
    assert project.deploy("x1")[0].revision == old.revision
