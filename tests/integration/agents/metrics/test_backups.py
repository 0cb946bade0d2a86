"""The backup metrics, read from a real Consul."""

from __future__ import annotations

import time
from pathlib import Path

from nexus_agents.common.consul import Consul
from nexus_agents.metrics.agent import MetricsCollector
from nexus_agents.protocol.codec import to_data
from tests.support.consul.real_api import real_consul
from tests.support.local_servers import TIMEOUT
from tests.support.samples.backup_health import failing_values


def test_manager_exports_the_last_backup_and_restore(tmp_path: Path) -> None:
    now, settings = int(time.time()), {"host": "m1", "version": "1", "agents": [], "stats_dir": tmp_path}
    with real_consul(tmp_path) as server:
        consul = Consul(None, f"127.0.0.1:{server.port}", TIMEOUT)
        manager = MetricsCollector({**settings, "backups": True}, consul)
        assert "nexus_backup" not in manager.render()
        for key, value in failing_values(now).items():
            server.call("PUT", f"/v1/kv/{key}", to_data(value))
        assert "nexus_backup" not in MetricsCollector(settings, consul).render()
        assert set(manager.render().splitlines()) >= {
            'nexus_backup_healthy{volume="data",destination="nearby"} 0',
            'nexus_backup_healthy{volume="data",destination="offsite"} 1',
            f'nexus_backup_last_success_timestamp_seconds{{volume="data",destination="nearby"}} {now - 240}',
            'nexus_backup_drill_healthy{volume="data"} 0',
            f'nexus_backup_drill_last_success_timestamp_seconds{{volume="data"}} {now - 5 * 3600}',
        }
