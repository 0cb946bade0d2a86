"""Tests for service rollback: what is restored, what stays current, and how later deploys treat it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.config.model.resolved import as_resolved
from fabfile.config.model.routes import ServiceRoute
from fabfile.config.model.service import Published, Service, Services
from fabfile.config.model.service_diff import diff_services
from fabfile.config.model.versions import build_rollback_spec, changed_version_keys, find_rollback_blocker
from fabfile.deploy.delivery.model import rollback_warnings, with_rolled_back_versions
from nexus_agents.protocol.codec import decode, encode, from_data, to_data
from nexus_agents.protocol.rollouts import Rollout, RolloutState
from nexus_agents.protocol.spec import (
    CheckKind,
    ContainerOptions,
    FileMount,
    HealthCheck,
    NetworkMode,
    PortMapping,
    Replicas,
    Schedule,
    ServiceSpec,
    VolumeMount,
)
from nexus_agents.protocol.versions import ServiceVersions, with_current_settings, without_rollback_marker
from tests.support.messages import make_spec
from tests.support.samples.cluster import as_published
from tests.support.samples.plans import parse_application

OLD = Service(
    name="web",
    check=HealthCheck(kind=CheckKind.HTTP, path="/"),
    command=("./run",),
    port=80,
    source="dist",
    source_sha256="a" * 64,
    env={"A": "1"},
)
NEW = replace(OLD, source_sha256="b" * 64, env={"A": "2"}, replicas=Replicas(min=3, max=3), labels={"disk": "ssd"})


def services(service: Service) -> Services:
    return as_resolved(Services((service,), Path("/ops/services.yml")))


def published(service: Service) -> Published:
    return as_published(services(service))


def rolled_back(service: Service, previous: ServiceSpec) -> Published:
    """Return the published state after a rollback."""
    specs = {"web": decode(ServiceSpec, encode(build_rollback_spec(service.spec(), previous)))}
    return Published(services=specs)


PREVIOUS = without_rollback_marker(published(OLD).services["web"])


def test_rollback_restores_version_and_keeps_current_placement() -> None:
    """A bad version is no reason to run fewer instances."""
    spec = rolled_back(NEW, PREVIOUS).services["web"]
    assert (spec.revision, spec.source_sha256, spec.env) == (OLD.revision, "a" * 64, {"A": "1"})
    assert (spec.replicas.min, spec.labels) == (3, {"disk": "ssd"})


def test_rollback_survives_deploy_of_unchanged_file() -> None:
    """While services.yml still specifies the reverted version, a deploy warns and publishes nothing."""
    current = rolled_back(NEW, PREVIOUS)
    desired = with_rolled_back_versions(services(NEW), current)
    assert diff_services(current, desired) == ()
    assert [line.split()[0] for line in rollback_warnings(desired)] == ["web"]
    scaled = with_rolled_back_versions(services(replace(NEW, replicas=Replicas(min=1, max=1))), current)
    assert diff_services(current, scaled) == ("~ web (placement); changed: replicas",)


@pytest.mark.parametrize(("key", "lasts"), [("", True), ("ci 1", True), ("removed 2", False)])
def test_rollback_by_a_deploy_key_lasts_only_as_long_as_the_key(key: str, lasts: bool) -> None:
    current = rolled_back(NEW, PREVIOUS)
    spec = replace(current.services["web"], rolled_back_from=replace(current.services["web"].rolled_back_from, key=key))
    (service,) = with_rolled_back_versions(services(NEW), replace(current, services={"web": spec}), ["ci 1"])
    assert (service.rollback_spec is not None) is lasts


def test_new_version_ends_rollback() -> None:
    """Any change that replaces instances counts, including new source content."""
    current = rolled_back(NEW, PREVIOUS)
    for newer in (replace(NEW, source_sha256="c" * 64), replace(NEW, env={"A": "3"}), OLD):
        (service,) = with_rolled_back_versions(services(newer), current)
        assert service.rollback_spec is None


def test_second_rollback_restores_newer_version() -> None:
    """No rollback marker remains."""
    restored = rolled_back(NEW, PREVIOUS).services["web"]
    again = build_rollback_spec(restored, without_rollback_marker(published(NEW).services["web"]))
    assert again == published(NEW).services["web"]


def test_rollback_restores_env_template_and_its_secrets() -> None:
    templates = {"old": ("pg://", "DB", "@a"), "new": ("pg://", "DB:url", "@b"), "other": ("pg://", "PW", "@a")}
    old, new, other = (
        published(replace(NEW, secret_env={"URL": template})).services["web"] for template in templates.values()
    )
    assert (find_rollback_blocker(new, old), changed_version_keys(new, old)) == ("", ("env",))
    assert build_rollback_spec(new, old).secret_env == {"URL": templates["old"]}
    assert find_rollback_blocker(new, other) == find_rollback_blocker(new, PREVIOUS) == ""
    restored = build_rollback_spec(replace(new, secrets_digest="new"), replace(other, secrets_digest="own"))
    assert (restored.secrets_digest, restored.revision) == ("own", other.revision)


def test_rollback_keeps_current_secret_values() -> None:
    """A secret that changes later is also applied, without ending the rollback."""
    old, new = (replace(s, secrets={"DB": "DB"}, secrets_digest=d) for s, d in ((OLD, "one"), (NEW, "two")))
    current = rolled_back(new, without_rollback_marker(published(old).services["web"]))
    assert current.services["web"].secrets_digest == "two"
    assert current.services["web"].revision not in (old.revision, new.revision)
    (later,) = with_rolled_back_versions(services(replace(new, secrets_digest="three")), current)
    assert (later.spec().secrets_digest, later.spec().env) == ("three", {"A": "1"})
    assert later.spec().revision != current.services["web"].revision


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"env": {}}, ""),
        ({"port": 81}, "it used a different port"),
        ({"ports": (PortMapping(host=90, container=90),)}, "it used different ports"),
        ({"https_ports": (80,)}, "it used a different scheme"),
        ({"secret_files": ("X",)}, ""),
        ({"check": HealthCheck(kind=CheckKind.HTTP, path="/up")}, ""),
        ({"files": (FileMount(source="a", target="/a", sha256="1"),)}, ""),
    ],
)
def test_changed_host_ports_block_rollback(changes: dict[str, Any], reason: str) -> None:
    """Hosts no longer have the old ports open, so such a change must be reverted in services.yml."""
    previous = replace(PREVIOUS, network=NetworkMode.HOST)
    assert find_rollback_blocker(replace(previous, **changes), previous) == reason


def test_changed_file_or_cluster_port_allows_rollback() -> None:
    old, new = (
        published(replace(OLD, files=(FileMount(source="a", target="/a", sha256=digest),))).services["web"]
        for digest in "12"
    )
    assert find_rollback_blocker(new, old) == ""
    old = replace(old, network=NetworkMode.CLUSTER)
    assert find_rollback_blocker(replace(old, port=81), old) == ""


def test_changed_keys_use_services_yml_names() -> None:
    assert changed_version_keys(published(NEW).services["web"], PREVIOUS) == ("env", "source")


def test_rollback_keeps_current_schedule() -> None:
    """A previous version without a schedule would otherwise get the job's zero replicas and never run."""
    job = make_spec(replicas=Replicas(min=0, max=0), schedule=Schedule(text="@daily"), revision="r2")
    assert with_current_settings(make_spec(), job) == replace(job, revision="r1")
    hourly = replace(job, schedule=Schedule(text="@hourly"), revision="r1")
    assert with_current_settings(hourly, job) == replace(job, revision="r1")


def test_rollback_restores_and_reports_unknown_field() -> None:
    old, new = (from_data(ServiceSpec, {**to_data(PREVIOUS), "future": value}) for value in (1, 2))
    assert changed_version_keys(new, old) == ("future",)
    assert build_rollback_spec(new, old).unknown_fields == {"future": 1}


def test_different_named_volumes_block_rollback() -> None:
    """With the current replicas, the old version could start on empty volumes. Bind mounts do not pin a service."""
    named, path = (replace(PREVIOUS, volumes=(VolumeMount(source=source, target="/x"),)) for source in ("data", "/srv"))
    assert (
        find_rollback_blocker(PREVIOUS, named) == find_rollback_blocker(named, PREVIOUS) == "it used different named volumes"
    )
    assert find_rollback_blocker(named, named) == find_rollback_blocker(PREVIOUS, path) == ""


def test_diff_after_rollback_omits_the_marker() -> None:
    current = rolled_back(NEW, PREVIOUS)
    (fixed,) = diff_services(current, services(replace(NEW, env=OLD.env, source_sha256="c" * 64)))
    assert "; changed: source; the rollback ends" in fixed
    reverted = services(replace(NEW, env=OLD.env, source_sha256=OLD.source_sha256))
    assert diff_services(current, reverted) == ("~ web (the rollback ends: services.yml describes the running version)",)


def test_diff_omits_paths_derived_from_the_command() -> None:
    (line,) = diff_services(published(OLD), services(replace(OLD, command=("/home/a/run",), home_paths=("/home/a",))))
    assert line.endswith("; changed: command")


def test_diff_reports_aliases_as_domain() -> None:
    before, after = (replace(OLD, route=ServiceRoute(domain="a.test", aliases=names)) for names in (("b.test",), ()))
    current = replace(published(before), routes=tuple(before.route_entries()))
    assert diff_services(current, services(after)) == ("~ route a.test/ of web: domain changed",)


def test_changed_keys_name_each_container_option() -> None:
    assert changed_version_keys(replace(PREVIOUS, options=ContainerOptions(read_only=True)), PREVIOUS) == ("read_only",)


@pytest.mark.parametrize("state", list(RolloutState))
def test_previous_version_is_new_unless_a_revert_has_restored_it(state: RolloutState) -> None:
    good, bad = (parse_application("", web={"command": command}) for command in ("good", "bad"))
    failed = bad.service("web").spec()
    record = Rollout(revision=failed.revision, state=state, previous=good.service("web").spec())
    [line] = diff_services(Published(services={"web": failed}, versions=ServiceVersions(rollouts={"web": record})), good)
    assert ("new version" in line) is (state is not RolloutState.REVERTED)
