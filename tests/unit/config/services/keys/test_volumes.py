"""Tests for `volumes` in services.yml: syntax, validation, sharing between services and data loss warnings."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.common.errors import InputError
from fabfile.config.model.cluster import Cluster, Host
from fabfile.config.model.service import Published, Service
from fabfile.config.services import parser
from fabfile.config.services.keys.image import database_data_directory
from fabfile.config.services.warnings import (
    find_anonymous_volume_warnings,
    find_service_warnings,
)
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.spec import VolumeMount
from tests.support.messages import make_spec

IMAGE: dict[str, Any] = {"image": "x"}
RUN: dict[str, Any] = {"command": "run"}


def parse(**entries: Any) -> tuple[Service, ...]:
    return parser.parse_services(json.dumps({"services": entries}), Path("services.yml")).entries


def parse_errors(**entries: Any) -> list[str]:
    with pytest.raises(InputError) as caught:
        parse(**entries)
    return [error.removeprefix("services.yml:1: services.") for error in caught.value.problems]


@pytest.mark.parametrize(
    ("value", "volume"),
    [
        ("data:/var/lib/postgresql/data", VolumeMount(source="data", target="/var/lib/postgresql/data")),
        ("pg_data.1:/x/:ro", VolumeMount(source="pg_data.1", target="/x", read_only=True)),
        ("/srv/media/:/media:rw", VolumeMount(source="/srv/media", target="/media")),
        ("/:/host:ro", VolumeMount(source="/", target="/host", read_only=True)),
        ({"source": "media", "target": "/media", "shared": True}, VolumeMount(source="media", target="/media", shared=True)),
        ({"source": "/a", "target": "/b", "read_only": True}, VolumeMount(source="/a", target="/b", read_only=True)),
    ],
)
def test_named_volume_and_bind_mount_are_parsed(value: object, volume: VolumeMount) -> None:
    assert parse(db=IMAGE | {"volumes": [value]})[0].volumes == (volume,)


def test_single_path_is_bind_mount_only_for_command() -> None:
    """For a container it would be an anonymous volume, whose data is lost."""
    assert parse(app=RUN | {"volumes": ["/opt/app/media"]})[0].volumes == (
        VolumeMount(source="/opt/app/media", target="/opt/app/media"),
    )
    (error,) = parse_errors(app=IMAGE | {"volumes": ["/data"]})
    assert error.endswith("/data has no volume name, so its data is lost with the container; use app:/data")


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("./conf:/conf", "./conf:/conf is a local path, which the hosts do not have"),
        ("~/x:/y", "is a local path"),
        ("a/b:/y", "is a local path"),
        ("data", "data has no target path; use data:/srv/data"),
        ("data:x", "is not an absolute path"),
        ("data:/", "would hide the service's entire file system"),
        ("/a/../b:/c", "must not contain .."),
        ("/a:/b/./c", "must not contain .."),
        ("data:/x:ro:z", "is not a volume such as"),
        ("data:/x:z", "has the mode z; only ro and rw are supported; Docker's other mount options are not needed"),
        ("data:/x:no", "has the mode no; only ro and rw are supported"),
        ("-data:/x", "is not a valid volume name"),
        ("a,volume-driver=x:/x", "is not a valid volume name"),
        ("data:/x,readonly", "is not an absolute path"),
        ('data:/x"y', "is not an absolute path"),
        ("data:/a b", "is not an absolute path"),
        ("data:/%n", "is not an absolute path"),
        ("data:/$HOME", "is not an absolute path"),
        ({"source": "a"}, "target: is required"),
        ({"source": "a", "target": "/x", "share": True}, "did you mean shared?"),
        (7, 'write it in quotes: "7"'),
    ],
)
def test_invalid_volume_is_refused(value: object, expected: str) -> None:
    """This includes any value that systemd, Docker or a shell would interpret."""
    (error,) = parse_errors(db=IMAGE | {"volumes": [value]})
    assert error.startswith("db.volumes[0]")
    assert expected in error


@given(st.text("ab/.:,\"' ~%$\\-\n", max_size=14))
def test_accepted_volume_has_no_separators_or_parent_references(text: str) -> None:
    """systemd and Docker split their mount options at these characters."""
    try:
        (volume,) = parse(db=IMAGE | {"volumes": [text]})[0].volumes
    except InputError:
        return
    assert not set(volume.source + volume.target) & set(":,\"' %$\\\n")
    assert ".." not in (volume.source + "/" + volume.target).split("/")


def test_duplicate_volume_target_is_refused() -> None:
    assert parse_errors(db=IMAGE | {"volumes": ["a:/x", "b:/x/"]}) == [
        "db.volumes[1]: b:/x/ has the same target as another volume: /x"
    ]


@pytest.mark.parametrize("target", ["/etc", "/usr", "/proc/x", "/dev/shm", "/var/lib", "/lib64"])
def test_command_cannot_mount_over_system_directory(target: str) -> None:
    """A command needs the host's libraries and devices, whereas a container has its own."""
    (error,) = parse_errors(app=RUN | {"volumes": [f"data:{target}"]})
    assert "is a system directory" in error
    assert parse(app=IMAGE | {"volumes": [f"data:{target}"]})


def test_named_volume_limits_service_to_one_instance() -> None:
    """The exceptions are `replicas: all`, shared volumes and bind mounts."""
    data = {"volumes": ["data:/x"]}
    for replicas, count in ((2, 2), ({"min": 1, "max": 3, "cpu": 50}, 3)):
        (error,) = parse_errors(db=IMAGE | data | {"replicas": replicas})
        assert error.startswith(
            f"db.replicas: {count} instances cannot share the volume data, which is stored on one host; use 1"
        )
        assert "{source: data, target: /x, shared: true}" in error
    assert parse(db=IMAGE | data | {"replicas": "all"})[0].in_place
    shared = {"source": "data", "target": "/x", "shared": True}
    assert not parse(db=IMAGE | {"replicas": 2, "volumes": [shared, "/srv/media:/media"]})[0].pinned_volumes


def test_services_sharing_volume_need_compatible_placement() -> None:
    """Their labels, `replicas: all` and `shared` must agree."""
    data = {"volumes": ["data:/x"]}
    (error,) = parse_errors(
        a=IMAGE | data | {"labels": {"disk": "ssd"}}, b=RUN | data | {"labels": {"disk": "hdd", "z": "1"}}
    )
    assert error.startswith("b.labels: conflict with the labels of a (disk: hdd and disk: ssd); both use the volume data")
    (error,) = parse_errors(a=IMAGE | data, b=RUN | data | {"replicas": "all"})
    assert error.startswith("b.volumes[0]: data is also used by a; set `replicas: all` on both services or on neither")
    (error,) = parse_errors(a=IMAGE | data, b=RUN | {"volumes": [{"source": "data", "target": "/x", "shared": True}]})
    assert error == "b.volumes[0]: data is shared here, but not in a"
    assert len(parse(a=IMAGE | data | {"labels": {"disk": "ssd"}}, b=RUN | data | {"labels": {"z": "1"}})) == 2


def test_volume_is_published_and_changes_revision() -> None:
    plain, with_volume = parse(a=IMAGE, b=IMAGE | {"volumes": ["data:/x:ro"]})
    assert "volumes" not in to_data(plain.spec())
    assert "in_place" not in to_data(plain.spec())
    assert to_data(with_volume.spec())["volumes"] == [{"source": "data", "target": "/x", "read_only": True, "shared": False}]
    assert with_volume.spec().in_place is False  # it is read-only
    assert with_volume.revision != plain.revision


@pytest.mark.parametrize(
    ("image", "directory"),
    [
        ("postgres:16-alpine", "/var/lib/postgresql/data"),
        ("docker.io/library/postgres:18.1", "/var/lib/postgresql"),
        ("postgres", "/var/lib/postgresql"),
        ("pgvector/pgvector:pg17", "/var/lib/postgresql/data"),
        ("localhost:5000/mariadb@sha256:" + "a" * 64, "/var/lib/mysql"),
        ("redis:7", "/data"),
        ("example.org/redis/app:1", None),
        ("nginx", None),
    ],
)
def test_database_data_directory_is_derived_from_image(image: str, directory: str | None) -> None:
    """Only the last part of the repository counts. PostgreSQL 18 moved its data directory."""
    assert database_data_directory(image) == directory


def warnings_for(**entries: Any) -> tuple[str, ...]:
    cluster = Cluster("c", (Host("w1", "w1", ("worker",)),), Path("/h.yml"), Path("/s"), "c")
    return find_service_warnings(parser.parse_services(json.dumps({"services": entries}), Path("services.yml")), cluster)


def test_database_without_volume_produces_warning() -> None:
    (warning,) = warnings_for(db={"image": "postgres:16"})
    assert warning.startswith("services.yml:1: services.db.image: its data is stored in the container")
    assert warning.endswith("volumes: [db:/var/lib/postgresql/data]")
    assert warnings_for(db={"image": "postgres:16", "volumes": ["db:/var/lib/postgresql/data"]}) == ()
    assert warnings_for(db={"image": "postgres:16", "tmpfs": ["/var/lib/postgresql/data:size=1m"]}) == ()
    assert warnings_for(db={"image": "postgres:16", "tmpfs": ["/tmp"]}) == (warning,)
    assert warnings_for(dump={"image": "postgres:16", "schedule": "0 3 * * *", "command": "pg_dumpall"}) == ()


def test_anonymous_image_volume_produces_warning() -> None:
    """The local Docker or a worker running the same image reports the volumes. A tmpfs marks data as disposable."""

    def parse_wiki(**settings: Any) -> parser.Services:
        return parser.parse_services(
            json.dumps({"services": {"wiki": {"image": "wiki:1", **settings}}}), Path("services.yml")
        )

    (warning,) = find_anonymous_volume_warnings(parse_wiki(), Published(), {"wiki": ["/data"]})
    assert warning.startswith(
        "services.yml:1: services.wiki.image: the image stores data in /data, which is lost on every restart"
    )
    assert find_anonymous_volume_warnings(parse_wiki(volumes=["wiki:/data"]), Published(), {"wiki": ["/data"]}) == ()
    assert find_anonymous_volume_warnings(parse_wiki(tmpfs=["/data"]), Published(), {"wiki": ["/data"]}) == ()
    assert find_anonymous_volume_warnings(parse_wiki(schedule="0 3 * * *"), Published(), {"wiki": ["/data"]}) == ()
    assert (
        find_anonymous_volume_warnings(parse_wiki(image="redis:7"), Published(), {"wiki": ["/data"]}) == ()
    )  # reported as a database
    published = Published(
        services={"wiki": make_spec("wiki", image="wiki:1")}, anonymous_volumes={"wiki": ("/data",), "gone": ("/x",)}
    )
    assert find_anonymous_volume_warnings(parse_wiki(), published, {}) == (warning,)
    assert find_anonymous_volume_warnings(parse_wiki(), published, {"wiki": ["/data"]}) == (warning,)  # once for both
    assert find_anonymous_volume_warnings(parse_wiki(image="wiki:2"), published, {}) == ()
    assert find_anonymous_volume_warnings(parse_wiki(), Published(), {}) == ()
