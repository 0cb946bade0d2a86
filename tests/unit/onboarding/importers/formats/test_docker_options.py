"""Import of the `docker run` options in a Kamal file."""

from __future__ import annotations

from typing import Any

import pytest

from fabfile.config.yaml.interpolation import VariableLookup
from fabfile.onboarding.importers.formats.docker_options import read_docker_options
from fabfile.onboarding.importers.model import ProjectFiles, ServiceDraft


def unset(_: str) -> None:
    """Look up a variable in an empty environment."""


def read(options: dict[str, Any], lookup: VariableLookup = unset) -> ServiceDraft:
    draft = ServiceDraft("web")
    read_docker_options(draft, options, ProjectFiles(), lookup, "web")
    return draft


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"ulimit": ["nofile=1024:2048", "core=0"]}, {"ulimits": {"nofile": {"soft": "1024", "hard": "2048"}, "core": "0"}}),
        ({"volume": "/srv/media:/media:ro"}, {"volumes": ["/srv/media:/media:ro"]}),
        ({"cap-drop": "ALL", "read-only": "true"}, {"cap_drop": ["ALL"], "read_only": True}),
        ({"sysctl": "net.core.somaxconn=1024"}, {"sysctls": {"net.core.somaxconn": "1024"}}),
        ({"memory": "1073741824"}, {"memory": "1024M"}),
        (
            {"add-host": "db:192.0.2.1", "group-add": "video", "dns": ["192.0.2.53"]},
            {"extra_hosts": ["db:192.0.2.1"], "group_add": ["video"], "dns": ["192.0.2.53"]},
        ),
        (
            {"health-cmd": "bin/well || exit 1", "health-interval": "9s", "health-retries": "3"},
            {"check": {"exec": ["sh", "-c", "bin/well || exit 1"], "interval": "9s", "timeout": "30s"}},
        ),
    ],
)
def test_supported_option_maps_to_service_key(options: dict[str, Any], expected: dict[str, Any]) -> None:
    assert read(options).keys == expected


def test_unsupported_option_is_reported_with_reason() -> None:
    """The reason is the same as for the equivalent Compose key."""
    [note] = read({"device-cgroup-rule": "c 1:3 mr"}).notes
    assert (note.kind, note.key) == ("lost", "options.device-cgroup-rule")
    assert "under devices" in note.text
