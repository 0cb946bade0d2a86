"""Test which host paths a command's unit hides.

tests/e2e/services/test_service_options.py checks the same paths under systemd.
"""

from __future__ import annotations

from pathlib import PurePosixPath

import pytest

from nexus_agents.worker.units.one_off import render_one_off_unit
from nexus_agents.worker.units.sandbox import sandbox_lines
from nexus_agents.worker.units.service import render_unit
from tests.unit.agents.worker.units.test_service import spec, values

SOCKETS = ("/run/systemd/private", "/run/dbus/system_bus_socket", "/run/docker.sock", "/run/consul/a", "/run/nexus-consul/a")
DIRECTORIES = (
    "/etc/nexus",
    "/etc/consul.d",
    "/run/nexus-worker",
    "/var/lib/nexus",
    "/var/lib/nexus-router",
    "/var/lib/nexus-volumes",
)


def is_below(path: str, settings: list[str]) -> bool:
    return any(PurePosixPath(path).is_relative_to(setting.lstrip("-").partition(":")[0]) for setting in settings)


@pytest.mark.parametrize("user", [None, "app", "root", "0:0"])
def test_sandbox_hides_toolkit_files_and_control_sockets(user: str | None) -> None:
    for text in (render_unit(spec(user=user)), render_one_off_unit(spec(user=user), "web.release", ["/bin/true"], "w1", ())):
        replaced, inaccessible = values(text, "TemporaryFileSystem"), values(text, "InaccessiblePaths")
        visible = values(text, "BindReadOnlyPaths")
        assert all(is_below(path, replaced) and not is_below(path, visible) for path in SOCKETS)
        assert all(is_below(path, replaced + inaccessible) and not is_below(path, visible) for path in DIRECTORIES)
        assert all(path.startswith("-") for path in inaccessible), "a missing path must not prevent the start"
        assert not is_below("/run/systemd/resolve/io.systemd.Resolve", visible)


def test_service_keeps_its_own_mounts_at_hidden_paths() -> None:
    lines = sandbox_lines("", {"/etc/caddy/Caddyfile", "/var/lib/caddy", "/run/postgresql"})
    matching = [line for line in lines if line.endswith(("/etc/caddy", "/etc/caddy:ro", "/lib/caddy", "/postgresql"))]
    assert matching == ["TemporaryFileSystem=/etc/caddy:ro"]
