"""Test that a service's source is mounted in its unit, and that a start waits until the source is uploaded."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.worker.files import source
from nexus_agents.worker.files.staging import start_blocker
from nexus_agents.worker.units.one_off import render_one_off_unit
from nexus_agents.worker.units.service import render_unit
from tests.support.messages import make_spec

CHECKSUM = "ab" * 32


def spec(**fields: Any) -> ServiceSpec:
    return make_spec(command=("/run/source/serve",), working_dir="/run/source", **fields)


def test_command_mounts_its_source_version_at_fixed_path() -> None:
    lines = render_unit(spec(source_sha256=CHECKSUM)).splitlines()
    assert f"BindReadOnlyPaths=/var/lib/nexus-releases/web/{CHECKSUM}:/run/source" in lines
    assert "WorkingDirectory=/run/source" in lines
    assert "nexus-releases/" not in render_unit(spec())


def test_one_off_run_mounts_same_source() -> None:
    """The source belongs to the service, although a one-off run has a different name."""
    text = render_one_off_unit(spec(source_sha256=CHECKSUM), "web.release", ["/run/source/migrate"], "w1", ())
    assert f"BindReadOnlyPaths=/var/lib/nexus-releases/web/{CHECKSUM}:/run/source" in text.splitlines()


@pytest.mark.parametrize("target", ["", "/usr/share/nginx/html"])
def test_container_mounts_source_read_only_at_target(target: str) -> None:
    container = spec(source_sha256=CHECKSUM, image="nginx", source_target=target)
    mount = f"type=bind,source=/var/lib/nexus-releases/web/{CHECKSUM},target={target or '/run/source'},readonly"
    assert f'"--mount" "{mount}"' in render_unit(container)
    assert f'"--mount" "{mount}"' in render_one_off_unit(container, "web.run-7", ["sh"], "w1", ())


def test_start_is_blocked_until_source_exists(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(source, "SOURCES_DIR", str(tmp_path))
    assert (
        start_blocker(spec(source_sha256=CHECKSUM), str(tmp_path))
        == "source not found on this host; if this lasts, run inv deploy"
    )
    (tmp_path / "web" / CHECKSUM).mkdir(parents=True)
    assert start_blocker(spec(source_sha256=CHECKSUM), str(tmp_path)) == ""
    assert start_blocker(spec(), str(tmp_path)) == ""
