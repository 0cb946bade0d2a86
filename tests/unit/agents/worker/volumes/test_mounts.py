"""Test an instance's volume mounts in systemd and Docker."""

from __future__ import annotations

from typing import Any

import pytest

from nexus_agents.protocol.reports import InstanceState
from nexus_agents.protocol.spec import ServiceSpec, VolumeMount
from nexus_agents.worker.health import failure_reason
from nexus_agents.worker.health.failure_reason import FailureReasons
from nexus_agents.worker.lifecycle import NOT_STARTED_NOTE, Evaluation, InstanceHistory
from nexus_agents.worker.units.service import render_unit
from nexus_agents.worker.volumes.mounts import docker_mount_flags, persistent_user
from nexus_agents.worker.volumes.setup_unit import render_volumes_unit, stable_uid
from tests.support.messages import make_spec
from tests.unit.agents.worker.units.test_service import argv, required_binds, settings, values

DATA = VolumeMount(source="data", target="/srv/data")


def spec(*volumes: VolumeMount, **fields: Any) -> ServiceSpec:
    return make_spec(volumes=volumes, command=None if "image" in fields else ("/bin/run",), **fields)


def test_unit_without_volumes_has_no_volume_settings() -> None:
    """An extra setting would restart every instance that has no volumes."""
    text = render_unit(spec()) + render_unit(spec(image="x"))
    assert "olumes" not in text.replace("InaccessiblePaths=-/var/lib/nexus-volumes\n", "")
    assert render_volumes_unit(spec()) is None


def test_command_gets_bind_mounts_for_its_volumes() -> None:
    """A volume in a home directory leaves the other home directories hidden."""
    text = render_unit(
        spec(
            DATA,
            VolumeMount(source="/srv/media", target="/media", read_only=True),
            VolumeMount(source="/home/a/x", target="/home/a/x"),
        )
    )
    assert values(text, "BindPaths") == ["/var/lib/nexus-volumes/data:/srv/data", "/home/a/x:/home/a/x"]
    assert required_binds(text)[2:] == ["/srv/media:/media"]
    assert values(text, "ProtectHome")[-1] == "tmpfs"
    assert ("Unit", "RequiresMountsFor", "/home/a/x /srv/media /var/lib/nexus-volumes/data") in settings(text)
    assert ("Unit", "Requires", "nexus-volumes-web.service") in settings(text)
    assert values(render_unit(spec(DATA)), "ProtectHome") == ["yes"]


def test_named_volume_gets_persistent_user() -> None:
    """It replaces systemd's dynamic user. A user in services.yml takes precedence, and a host path needs none."""
    text = render_unit(spec(DATA))
    assert (values(text, "User"), values(text, "DynamicUser")[-1]) == (["nexus-svc-web"], "no")
    assert values(render_unit(spec(DATA, user="www-data")), "User") == ["www-data"]
    assert values(render_unit(spec(VolumeMount(source="/a", target="/a"))), "DynamicUser") == ["yes"]
    long_names = [persistent_user(spec(DATA, name="x" * 39 + end)) or "" for end in "ab"]
    assert len(set(long_names)) == 2
    assert {len(name) for name in long_names} == {31}


def test_container_gets_docker_volume_backed_by_managed_directory() -> None:
    """Docker initializes such a volume from the image. Shared volumes and host paths are plain bind mounts."""
    container = spec(
        DATA,
        VolumeMount(source="nfs", target="/n", shared=True),
        VolumeMount(source="/srv/a", target="/a", read_only=True),
        image="x",
    )
    assert docker_mount_flags(container) == [
        "--mount",
        "type=volume,source=nexus-data,volume-driver=local,volume-opt=type=none,volume-opt=o=bind,"
        "volume-opt=device=/var/lib/nexus-volumes/data,target=/srv/data",
        "--mount",
        "type=bind,source=/var/lib/nexus-volumes/nfs,target=/n",
        "--mount",
        "type=bind,source=/srv/a,target=/a,readonly",
    ]
    run = argv(values(render_unit(container), "ExecStart")[0])
    assert run[-1 - len(docker_mount_flags(container)) : -1] == docker_mount_flags(container)


def test_service_user_has_same_uid_on_every_host() -> None:
    """Moved data therefore needs no chown. Neither systemd nor useradd allocates UIDs in this range."""
    uids = {stable_uid(f"nexus-svc-{n}") for n in range(2000)}
    assert len(uids) > 1900
    assert min(uids) >= 65536
    assert max(uids) < 100_000
    assert stable_uid("nexus-svc-web") == 79141
    args = argv(values(render_volumes_unit(spec(DATA)) or "", "ExecStart")[0])
    assert args[4:] == [
        "nexus-svc-web",
        "79141",
        "nexus-svc-web:",
        "w",
        "/var/lib/nexus-volumes/data",
        "/run/nexus-worker/data.new-volume",
    ]


def test_volume_setup_failure_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """The reason is in the journal of the volumes unit, which is read only once."""
    entries = [{"SYSLOG_IDENTIFIER": "web", "MESSAGE": "/srv/media is not on this host"}]
    lookups: list[str] = []
    monkeypatch.setattr(failure_reason, "read_log", lambda service: lookups.append(service) or entries)
    reasons, evaluation = (
        FailureReasons(),
        Evaluation(InstanceHistory(), None, True, InstanceState.STARTING, NOT_STARTED_NOTE, not_started=True),
    )
    notes = {reasons.annotate(evaluation, "web", 0, "", now).note for now in (1.0, 2.0)}
    assert (notes, lookups) == ({f"{NOT_STARTED_NOTE}: /srv/media is not on this host"}, ["web"])
