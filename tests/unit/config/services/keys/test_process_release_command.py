"""Tests for parsing `release` and publishing it to workers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from fabfile.common.errors import InputError
from fabfile.config.inventory.registries import used_registries
from fabfile.config.model.service import Service
from fabfile.config.model.service_diff import diff_services
from fabfile.config.services.parser import parse_services
from nexus_agents.protocol.codec import to_data
from tests.support.samples.cluster import as_published


def service(**entry: Any) -> Service:
    [parsed] = parse_services(yaml.safe_dump({"services": {"web": entry}}, sort_keys=False), Path("services.yml"))
    return parsed


@pytest.mark.parametrize(
    ("entry", "argv"),
    [
        ({"image": "x", "release": ["bin/rails", "db:migrate"]}, ("bin/rails", "db:migrate")),
        ({"image": "x", "release": "bin/rails 'db:migrate up'"}, ("bin/rails", "db:migrate up")),
        ({"command": "/bin/run", "release": ["/bin/migrate", 7, "$HOME", ""]}, ("/bin/migrate", "7", "$HOME", "")),
    ],
)
def test_release_arguments_are_published_literally(entry: dict[str, Any], argv: tuple[str, ...]) -> None:
    parsed = service(**entry)
    assert (parsed.release, to_data(parsed.spec())["release"]) == (argv, list(argv))
    assert "release_timeout" not in to_data(parsed.spec())
    assert service(**entry, release_timeout="1m30s").spec().release_timeout == 90


def test_changed_release_command_changes_revision() -> None:
    """A service without `release` omits the key, so it keeps the revision it had before the key existed."""
    plain, one, two = ({"image": "x", **entry} for entry in ({}, {"release": ["a"]}, {"release": ["b"]}))
    assert len({service(**entry).revision for entry in (plain, one, two)}) == 3
    assert "release" not in to_data(service(**plain).spec())
    [line] = diff_services(
        as_published(parse_services(yaml.safe_dump({"services": {"web": plain}}), Path("s"))),
        parse_services(yaml.safe_dump({"services": {"web": one}}), Path("s")),
    )
    assert line == "~ web (new version: its release command runs, then start-first); changed: release"


def test_release_image_registry_counts_as_used() -> None:
    assert used_registries([service(build=".", release=["up"], release_image="r.test/migrate:1")]) == {"r.test"}


def test_release_program_in_home_is_exposed() -> None:
    parsed = service(command="/home/app/web/bin/serve", release=["/home/app/tools/bin/migrate"])
    assert parsed.home_paths == ("/home/app/web", "/home/app/tools")


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        ({"image": "x", "release": []}, "release: must name a program"),
        ({"image": "x", "release": " "}, "release: must name a program"),
        ({"image": "x", "release": "a && b"}, "contains &&, but is not run by a shell"),
        ({"image": "x", "release": ["a\nb"]}, "release[0]: "),
        ({"command": "/bin/run", "release": ["bin/migrate"]}, "is not an absolute path to a program"),
        ({"image": "x", "release_timeout": 5}, "release_timeout: requires release"),
        ({"image": "x", "release": ["a"], "release_timeout": 0}, "release_timeout: 0 is not a duration"),
        ({"image": "x", "release_image": "y"}, "release_image: requires release"),
        ({"command": "run", "release": ["a"], "release_image": "y"}, "release_image: requires image"),
        ({"image": "x", "release": ["a"], "release_image": "--privileged"}, "is not an image"),
        ({"image": "x", "release": ["a"], "release_target": "y"}, "release_target: requires an image build"),
        ({"build": ".", "release": ["a"], "release_target": "y", "release_image": "z"}, "cannot be used with release_image"),
        ({"image": "x", "pre_deploy": ["a"]}, "pre_deploy: unknown key; use release"),
    ],
)
def test_invalid_release_setting_is_refused(entry: dict[str, Any], expected: str) -> None:
    with pytest.raises(InputError) as caught:
        service(**entry)
    [error] = caught.value.problems
    assert expected in error
