"""Tests for recording the placement of volumes found on workers, with real scripts over real SSH."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import RefusedError
from fabfile.config.services.parser import parse_services
from fabfile.storage.volumes.store import record_discovered_volumes
from nexus_agents.protocol import keys
from tests.support.hosts.volume_hosts import can_mount, volume_hosts

pytestmark = pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")
SERVICES = """services:
  a: {command: run, volumes: ["left:/srv/a"]}
  b: {command: run, volumes: ["twice:/srv/b"]}
  c: {command: run, volumes: ["barred:/srv/c"], labels: {host: w1}}
  d: {command: run, volumes: ["known:/srv/d"]}
  e: {command: run, volumes: ["new:/srv/e"]}
"""


def test_only_single_copy_on_eligible_worker_is_recorded(tmp_path: Path) -> None:
    """Other copies are refused unless their services run already, and an existing placement is kept."""
    with volume_hosts(tmp_path) as hosts:
        for host, name in (("w2", "left"), ("w1", "twice"), ("w2", "twice"), ("w2", "barred"), ("w2", "known")):
            hosts.volume_dir(host, name).mkdir(parents=True)
        hosts.consul.put(keys.VOLUMES.of("known"), {"host": "w1", "hold": None})
        store, workers = hosts.context().placements, [hosts.session["w1"], hosts.session["w2"]]
        services = parse_services(SERVICES, tmp_path / "services.yml")
        for in_use, name in (("twice", "barred"), ("barred", "twice")):
            with pytest.raises(RefusedError, match=f"the new volume {name} has data"):
                record_discovered_volumes(store, workers, services, lambda *_: None, in_use=[in_use])
        record_discovered_volumes(
            store, workers, services, lambda _, text: hosts.messages.append(text), in_use=["barred", "twice"]
        )
        assert {name: placement.host for name, placement in store.all().items()} == {"known": "w1", "left": "w2"}
        assert [text.split()[1] for text in hosts.messages if text.startswith("warning")] == ["barred", "twice"]


def test_volume_in_an_unmounted_standby_image_is_not_created_empty(tmp_path: Path) -> None:
    with volume_hosts(tmp_path) as hosts:
        link = hosts.volume_dir("w2", "left")
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(".standby/default/mnt/live/left")
        store, workers = hosts.context().placements, [hosts.session["w1"], hosts.session["w2"]]
        services = parse_services(SERVICES, tmp_path / "services.yml")
        with pytest.raises(RefusedError, match="cannot create left: w2 has not mounted the image"):
            record_discovered_volumes(store, workers, services, lambda *_: None)
        record_discovered_volumes(store, workers, services, lambda _, text: hosts.messages.append(text), only_warn=True)
        assert any(text.startswith("warning: left has no placement") for text in hosts.messages)
        hosts.volume_dir("w1", "left").mkdir(parents=True)
        record_discovered_volumes(store, workers, services, lambda *_: None)
        assert store.all()["left"].host == "w1"
