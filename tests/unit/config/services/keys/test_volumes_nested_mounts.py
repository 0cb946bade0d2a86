"""Tests that no mount passes through a directory in which a service could create a symlink."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.service import Services
from fabfile.config.services import parser
from nexus_agents.protocol.root_access import find_root_access

WRITER = {"image": "x", "volumes": ["/srv/media:/m", "data:/d", "/home/app/site:/s"]}


def parse(**web: Any) -> Services:
    text = json.dumps({"services": {"writer": WRITER, "web": web if "image" in web else {"command": "run", **web}}})
    return parser.parse_services(text, Path("services.yml"), lambda _: b"content")


@pytest.mark.parametrize(
    ("web", "directory", "service"),
    [
        ({"image": "x", "volumes": ["/srv/media/tv:/tv:ro"]}, "/srv/media", "writer"),
        ({"image": "x", "volumes": ["/srv/a:/a", "/srv/a/b:/b"]}, "/srv/a", "web"),
        ({"image": "x", "volumes": ["/var/lib/nexus-volumes/data/x:/x:ro"]}, "/var/lib/nexus-volumes/data", "writer"),
        ({"image": "x", "volumes": ["/var/lib/nexus-svc-db/x:/x:ro"]}, "/var/lib/nexus-svc-db", "db"),
        ({"volumes": ["own:/srv/own", "cache:/srv/own/cache"]}, "/srv/own", "web"),
        ({"volumes": ["data:/srv/d:ro"], "files": ["a:/srv/d/conf/a"]}, "/srv/d", "writer"),
        ({"volumes": ["own:/srv/media/own"]}, "/srv/media", "writer"),
        ({"files": ["a:/var/lib/nexus-svc-web/a"]}, "/var/lib/nexus-svc-web", "web"),
        ({"volumes": ["own:/tmp/a/b"]}, "/tmp/a", "web"),
        ({"working_dir": "/home/app/site/src"}, "/home/app/site", "writer"),
        ({"command": "/home/app/site/venv/bin/run"}, "/home/app/site", "writer"),
    ],
)
def test_mount_inside_writable_directory_is_refused(web: dict[str, Any], directory: str, service: str) -> None:
    with pytest.raises(InputError) as caught:
        parse(**web)
    [error] = caught.value.problems
    assert error.startswith("services.yml:1: services.web.")
    assert f"is inside {directory}, where {service} could" in error


@pytest.mark.parametrize(
    "web",
    [
        {"volumes": ["/srv/media", "/srv/media2/tv", "own:/tmp/own"]},
        {"volumes": ["/srv:/all:ro", "/opt/a:/a:ro", "/opt/a/b:/a/b"]},
        {"volumes": ["/home/app/site"], "working_dir": "/home/app/site/src"},
        {"image": "x", "volumes": ["own:/app", "cache:/app/cache"], "files": ["a:/app/a"]},
    ],
)
def test_mount_without_symlink_risk_is_accepted(web: dict[str, Any]) -> None:
    assert len(parse(**web)) == 2


@pytest.mark.parametrize("source", ["/", "/var/lib/nexus-volumes", "/var/lib/private", "/var/lib/nexus-releases/web"])
def test_writable_mount_of_system_data_is_flagged_as_root_access(source: str) -> None:
    web = parse(image="x", volumes=[f"{source}:/x"]).service("web")
    assert [access.value for access in find_root_access(web)] == [source]
