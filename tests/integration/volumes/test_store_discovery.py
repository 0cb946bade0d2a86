"""Tests for recording the placement of volumes found on workers, with real scripts over real SSH."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.config.services.parser import parse_services
from fabfile.volumes.store import record_discovered_volumes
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
    """Other copies cause a warning, and an existing placement is kept."""
    with volume_hosts(tmp_path) as hosts:
        for host, name in (("w2", "left"), ("w1", "twice"), ("w2", "twice"), ("w2", "barred"), ("w2", "known")):
            hosts.volume_dir(host, name).mkdir(parents=True)
        hosts.consul.put(keys.volume_key("known"), {"host": "w1", "hold": None})
        store, workers = hosts.context().placements, [hosts.fleet["w1"], hosts.fleet["w2"]]
        record_discovered_volumes(
            store, workers, parse_services(SERVICES, tmp_path / "services.yml"), lambda _, text: hosts.messages.append(text)
        )
        assert {name: placement.host for name, placement in store.all().items()} == {"known": "w1", "left": "w2"}
        assert [text.split()[1] for text in hosts.messages if text.startswith("warning")] == ["barred", "twice"]
