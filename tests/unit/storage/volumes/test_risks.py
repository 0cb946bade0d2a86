"""Which edits of services.yml and hosts.yml are data risks, and which are not."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.cluster import Cluster
from fabfile.config.model.service import Services, desired_services
from fabfile.storage.volumes.risks import DataRisk, find_data_risks, parse_data_state, with_cluster, with_services
from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.network import ClusterHost, DesiredHosts
from nexus_agents.protocol.volumes import VolumePlacement
from tests.support.kv_views import kv_view
from tests.support.samples.plans import parse_application, published_applications
from tests.unit.config.test_backups import BOTH, POLICY, S3, cluster, entry, services
from tests.unit.onboarding.importers.test_convert import import_services, parse_result


def app(*volumes: Any, on: str = "", **settings: Any) -> dict[str, Any]:
    return {"image": "app:1", "volumes": list(volumes), **({"labels": {"host": on}} if on else {}), **settings}


def data(**settings: Any) -> dict[str, Any]:
    return {"source": "data", "target": "/d", **settings}


def stored(deployed: Services, inventory: Cluster = BOTH) -> dict[str, bytes]:
    """Return the KV store of a cluster that has these services and their volumes on w1."""
    hosts = {h.name: ClusterHost(address="10.77.0.1", roles=h.roles, labels=h.labels) for h in inventory.hosts}
    running = {s.name: s.spec() for s in deployed if s.replicas.all or s.replicas.max}
    messages = {
        keys.DESIRED_SERVICES: desired_services(deployed),
        keys.DESIRED_HOSTS: DesiredHosts(range="10.77.0.0/16", hosts=hosts),
        keys.BACKUP_POLICIES: published_applications(deployed, cluster=inventory).backups,
        keys.ASSIGNMENTS.of("w1"): Assignment(epoch=1, services=running),
        **{keys.VOLUMES.of(v): VolumePlacement(host="w1") for s in deployed if not s.replicas.all for v in s.pinned_volumes},
    }
    return {key: encode(message) for key, message in messages.items()}


def risks(values: dict[str, bytes], desired: Services, inventory: Cluster = BOTH) -> dict[str, DataRisk]:
    current = parse_data_state(kv_view(values))
    after = with_cluster(current, inventory)
    after = with_services(after, inventory, desired) if desired.source else after
    return {risk.id: risk for risk in find_data_risks(current, after)}


DB, PATH, JOB = app("data:/d"), "/srv/a:/d", {"schedule": "0 3 * * *"}
EDITS = {  # of the service db: before, after, risks
    "renamed volume": (DB, app("new:/d"), "detach:db:data"),
    "other target": (DB, app("data:/e"), "detach:db:data"),
    "deleted line": (DB, app(), "detach:db:data"),
    "swapped": (app("a:/a", "b:/b"), app("b:/a", "a:/b"), "detach:db:a detach:db:b"),
    "to host path": (DB, app(PATH), "detach:db:data"),
    "from host path": (app(PATH), DB, "detach:db:/srv/a"),
    "other host path": (app(PATH), app("/srv/b:/d"), "detach:db:/srv/a"),
    "hidden by volume": (DB, app("data:/d", "new:/d/sub"), "detach:db:data"),
    "hidden by tmpfs": (DB, DB | {"tmpfs": ["/d/sub"]}, "detach:db:data"),
    "to shared": (DB, app(data(shared=True)), "detach:db:data"),
    "to every worker": (DB, DB | {"replicas": "all"}, "detach:db:data"),
    "from every worker": (DB | {"replicas": "all"}, DB, "detach:db:data"),
    "seeded volume": (app("data:/d:ro"), app("new:/d:ro"), "detach:db:data"),
    "stopped": (DB | {"replicas": 0}, app("new:/d", replicas=0), "detach:db:data"),
    "host path left": (app(PATH, on="w1"), app(PATH, on="m1"), "detach:db:/srv/a"),
    "pinned elsewhere": (app(PATH), app(PATH, on="m1"), "detach:db:/srv/a"),
    "job unpinned": (app(PATH, on="w1") | JOB, app(PATH) | JOB, "detach:db:/srv/a"),
    "start-first": (DB, DB | {"update": "start-first"}, "share:data"),
    "backup off": (entry(), entry(False), "backup-off:data"),
    "shorter keep": (entry(), entry(POLICY | {"keep": "1h"}), "backup-keep:data"),
    "longer interval": (entry(), entry(POLICY | {"every": "1d"}), "backup-every:data"),
    "fewer repositories": (entry(), entry(POLICY | {"to": "nearby"}), "backup-to:data"),
    "more backups": (entry(POLICY | {"to": "nearby"}), entry({"every": "1m", "keep": "90d"}), ""),
    "declared start-first": (DB, app(data(writers=["db"]), update="start-first"), ""),
    "new version": (DB, DB | {"image": "app:2", "env": {"A": "b"}}, ""),
    "added and reordered": (DB, app("new:/dd", data(target="/d/")), ""),
    "read-only": (DB, app("data:/d:ro"), ""),
    "every worker is one": (DB, app("data:/d", on="w1", replicas="all"), ""),
    "stop": (DB | {"replicas": "all"}, DB | {"replicas": 0}, ""),
    "scaled on shared storage": (app(data(shared=True)), app(data(shared=True), replicas=3), ""),
    "stays with its volume": (app("data:/e", PATH, on="w1"), app("data:/e", PATH, on="m1"), ""),
    "pinned where it runs": (app(PATH), app(PATH, on="w1"), ""),
    "no data": (app(f"{PATH}:ro", "/var/run/docker.sock:/s", "/etc/localtime:/t"), app(), ""),
}
DECLARED = app(data(writers=["db", "b"]))
CHANGES = {name: ({"db": before}, {"db": after}, ids) for name, (before, after, ids) in EDITS.items()} | {
    "copied line": ({"db": DB}, {"db": DB, "b": DB}, "share:data"),
    "two new services": ({}, {"db": DB, "b": DB}, "share:data"),
    "job writes": ({"db": DB}, {"db": DB, "b": DB | JOB}, "share:data"),
    "reader writes": ({"db": DB, "b": app("data:/d:ro")}, {"db": DB, "b": DB}, "share:data"),
    "same host path": ({}, {"db": app(PATH), "b": app(PATH)}, "share:/srv/a"),
    "volume by its path": ({"db": DB}, {"db": DB, "x": app("/var/lib/nexus-volumes/data:/d")}, "share:data"),
    "copied shared line": ({}, dict.fromkeys("ab", app(data(shared=True))), "share:data"),
    "copied declaration": ({"db": DECLARED, "b": DB}, {"db": DECLARED, "b": DB, "c": DECLARED}, "share:data"),
    "database without a volume": ({}, {"db": app(image="mariadb:11", args=["--skip-name-resolve"])}, "no-volume:db"),
    "disposable database": ({}, {"db": app(image="mongo:8", tmpfs=["/data/db:size=1g"])}, ""),
    "cache and client": ({}, {"a": app(image="redis:7"), "b": app(image="postgres:17", args=["psql"])}, ""),
    "removed": ({"db": DB}, {}, "remove:db"),
    "removed job": ({"db": app(PATH) | JOB}, {}, "remove:db"),
    "renamed while running": ({"db": DB}, {"b": DB}, "remove:db"),
    "renamed with its volume": ({"db": DB | {"replicas": 0}}, {"b": app("b:/d")}, "remove:db"),
    "renamed while stopped": ({"db": DB | {"replicas": 0}}, {"b": DB}, ""),
    "declared": ({"db": DB}, {"db": DECLARED, "b": DB}, ""),
    "reader added": ({"db": DB}, {"db": DB, "b": app("data:/d:ro")}, ""),
    "reader and stateless removed": ({"db": DB, "b": app("data:/d:ro"), "c": app()}, {"db": DB}, ""),
    "same path on other hosts": ({}, {"db": app(PATH, on="w1"), "b": app(PATH, on="m1")}, ""),
}


@pytest.mark.parametrize("name", CHANGES)
def test_service_changes(name: str) -> None:
    before, after, expected = CHANGES[name]
    assert list(risks(stored(services(**before)), services(**after))) == expected.split()
    assert not risks(stored(services(**after)), services(**after))


@pytest.mark.parametrize("desired", [services(db=entry()), Services()], ids=["with services.yml", "without"])
@pytest.mark.parametrize(
    ("backups", "expected"),
    [
        ({"renamed": {"host": "w1"}, "offsite": S3 | {"access_key": "NEW"}, "added": {"host": "m1"}}, ""),
        ({"offsite": S3}, "repository:nearby"),
        ({"nearby": {"host": "m1"}, "offsite": S3}, "repository:nearby"),
        ({"nearby": {"host": "w1", "path": "/srv/b"}, "offsite": S3}, "repository:nearby"),
        ({"nearby": {"host": "w1"}, "offsite": S3 | {"s3": "https://s3.example.org/other"}}, "repository:offsite"),
        ({}, "repository:nearby repository:offsite backup-off:data"),
    ],
)
def test_repository_changes(backups: dict[str, Any], expected: str, desired: Services) -> None:
    if desired.source and not backups:
        desired = services(db=entry(False))  # a policy requires a repository
    assert list(risks(stored(services(db=entry())), desired, cluster(**backups))) == expected.split()


@pytest.mark.parametrize("other", ["blog", ""])
def test_other_applications_are_never_at_risk(other: str) -> None:
    """Their services are not removed, their backups do not end, and their shared writes need no declaration here."""
    shop = parse_application("shop", db=entry(), a=app(data(source="uploads", writers=["a", "b"])), b=app("uploads:/d"))
    values = stored(shop)
    assert not risks(values, parse_application(other))
    assert not risks(values, parse_application(other, db=entry()))
    assert set(risks(values, parse_application("shop"))) >= {"remove:shop_db", "remove:shop_a"}


def test_label_that_moves_to_another_host_leaves_a_host_path() -> None:
    def label(name: str) -> Cluster:
        return replace(BOTH, hosts=tuple(replace(h, labels={"disk": "ssd"} if h.name == name else {}) for h in BOTH.hosts))

    values = stored(services(db=app(PATH, labels={"disk": "ssd"})), label("w1"))
    assert list(risks(values, Services(), label("m1"))) == ["detach:db:/srv/a"]


def test_volume_without_a_record_has_no_data() -> None:
    values = stored(services(db=DB))
    del values[keys.VOLUMES.of("data")]
    assert not risks(values, services())


def test_stopped_service_may_have_data_on_every_worker() -> None:
    values = stored(services(db=DB | {"replicas": 0}))
    del values[keys.VOLUMES.of("data")]
    assert list(risks(values, services())) == ["remove:db"]
    assert not risks(values, services(db=DB | {"replicas": "all"}))


@pytest.mark.parametrize("key", [keys.VOLUMES.of("data"), keys.DESIRED_SERVICES])
@pytest.mark.parametrize("value", [b"corrupt", json.dumps({"services": {"db": 1}}).encode()])
def test_corrupt_record_hides_no_risk(key: str, value: bytes) -> None:
    assert list(risks(stored(services(db=DB)) | {key: value}, services())) == ["remove:db"]


def test_rename_is_suggested_only_for_an_unused_name() -> None:
    values = stored(services(db=app("a:/a", "b:/b")))
    assert "volume.rename a new" in risks(values, services(db=app("new:/a", "b:/b")))["detach:db:a"].hint
    assert not risks(values, services(db=app("b:/a")))["detach:db:a"].hint


@pytest.mark.parametrize("writers", [True, [], "db", [["db"]], ["db", "unknown"]])
def test_writers_must_name_services(writers: Any) -> None:
    with pytest.raises(InputError, match="writers"):
        services(db=app(data(writers=writers)))


def test_declaring_writers_restarts_nothing() -> None:
    assert desired_services(services(db=DECLARED, b=DB)) == desired_services(services(db=DB, b=DB))


def test_import_declares_the_sharing_of_a_compose_file() -> None:
    writer = app("data:/d", "/srv/a:/a", "./uploads:/u", "${MEDIA:-/srv/m}:/m")
    imported = parse_result(import_services(web=writer, jobs=writer, reader=app("data:/d:ro")))
    assert list(imported.declared_writers().values()) == [{"web", "jobs"}] * 4
    assert not risks({}, imported)


def test_host_path_that_exists_nowhere_has_no_data() -> None:
    current = parse_data_state(kv_view(stored(parse_application("", db=app(PATH)))))
    after = with_services(current, BOTH, parse_application("", db=DB))
    assert find_data_risks(current, after)
    assert not find_data_risks(replace(current, absent_paths=frozenset({"/srv/a"})), after)
