"""Environments neither delay nor displace production, and can start from its backups."""

from __future__ import annotations

import json
import re
import shlex
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from nexus_agents.protocol import keys
from tests.e2e.support.backups import REPOSITORIES, VOLUMES, backup_health, write_project
from tests.e2e.support.baseline import Baseline
from tests.e2e.support.lab import Lab, eventually, service_host, service_hosts
from tests.e2e.support.security_checks import assert_no_secrets_on_disk

_GUIDE = Path(__file__).parents[3] / "docs/guides/recovery.md"
_IDLE = {"command": ["sleep", "infinity"], "replicas": 1, "memory": "32M"}
# It crashes unless it can write to an existing, private file.
_WRITER = "set -e; umask 077; cd /srv/data; mkdir -p db; echo $NEXUS_APP >>db/rows; exec sleep infinity"


def _stateful(volume: str) -> dict[str, Any]:
    mount = {"source": volume, "target": "/srv/data", "backup": {"every": "1d", "keep": "7d"}}
    return {**_IDLE, "command": ["sh", "-c", _WRITER], "volumes": [mount], "labels": {"host": "w1"}}


_DUMPED = {**_stateful("dumped"), "backup": ["cat", "/srv/data/db/rows"], "restore": ["tee", "/srv/data/db/rows"]}
_SHOP = {
    "app": "shop",
    "services": {"files": _stateful("data"), "db": _DUMPED},
    "environments": {
        "staging": {},
        "slow": {"db": None, "files": {"release": ["sh", "-c", "until [ -e /srv/data/go ]; do sleep 1; done"]}},
    },
}


def write_services(lab: Lab, document: dict[str, Any]) -> None:
    lab.inventory.with_name("services.yml").write_text(json.dumps(document, indent=2))


@pytest.fixture(scope="module")
def cluster(baseline: Baseline) -> Lab:
    """A project with a hosts.yml, whose application and staging environment are deployed."""
    lab, roles = baseline.new_nodes(), {"m1": ["manager"], "w1": ["worker"], "w2": ["worker"]}
    write_project(lab, roles=roles, backups={"nearby": {"host": "m1", "path": REPOSITORIES}}, services={})
    write_services(lab, _SHOP)
    lab.deploy()
    lab.inv_ok("deploy", "--env", "staging", "--yes")
    eventually(lambda: all(health["last_backup"] for health in backup_health(lab).values()), 120, lambda: backup_health(lab))
    lab.wait_healthy()  # the backups have stopped services
    return lab


def test_fresh_clone_retains_no_secrets(cluster: Lab, tmp_path: Path) -> None:
    """As in a CI job, which has hosts.yml but changes only applications."""
    project = shutil.copytree(cluster.inventory.parent, tmp_path / "clone", ignore=shutil.ignore_patterns(".nexus"))
    clone = Lab(project / "hosts.yml")
    env = dict.fromkeys(("HOME", "TMPDIR"), str(tmp_path))
    (token := tmp_path / "token").write_text("a value for staging")
    clone.inv_ok("service.list", "--env", "staging", env=env)
    clone.inv_ok("secrets.set", "FROM_CI", "--file", str(token), "--env", "staging", env=env)
    clone.inv_ok("deploy", "--env", "staging", "--yes", env=env)
    clone.inv_ok("status", env=env)
    assert "nothing changed" in clone.inv_ok("deploy", "--yes")
    assert cluster.secrets()["management"] in clone.inv_ok("consul", "--", "acl", "token", "read", "-self", env=env)
    assert "FROM_CI" in cluster.inv_ok("secrets.list", "--env", "staging")
    assert_no_secrets_on_disk(tmp_path, cluster.secrets())


@pytest.mark.parametrize("volume", ["data", "dumped"])
def test_guide_restores_production_into_staging(cluster: Lab, volume: str, tmp_path: Path) -> None:
    def production() -> tuple[str, str]:
        files = cluster.run("w1", f"find {VOLUMES}/shop_{volume}* -printf '%p %U:%G %C@\\n'")
        return files, cluster.inv_ok("volume.backups", volume, "--json")

    def writers() -> list[str]:
        return cluster.run("w1", f"uniq {VOLUMES}/shop-staging_{volume}/db/rows").split()

    before, values = production(), {"data": volume, "production.gz": str(tmp_path / "production.gz")}
    section = _GUIDE.read_text().split("\n## Restore into staging\n")[1].partition("\n## ")[0]
    for line in re.findall(r"^nexus (volume.*)", section, re.M):
        arguments = [values.get(word, word) for word in shlex.split(line)]
        is_stopping = arguments[:2] == ["volume.backup", "data"]  # a dump stops nothing, and so must not prompt
        confirmation = ["--yes"] if is_stopping or "volume.restore" in arguments else []
        print(cluster.inv_ok(*arguments, *confirmation))
        if is_stopping:  # production's service has started again, and so has written a row
            before = (production()[0], before[1])
    eventually(lambda: writers() == ["shop", "shop-staging"], 30, writers)
    assert production() == before


def test_slow_environment_delays_no_other_application(cluster: Lab, tmp_path: Path) -> None:
    last_cluster_lock = cluster.run("m1", "cat /run/nexus/lock")
    (token := tmp_path / "token").write_text("a value for staging")
    with ThreadPoolExecutor() as pool:
        slow = pool.submit(cluster.inv_ok, "deploy", "--env", "slow", "--yes")
        try:
            cluster.eventually("w1", f"test -d {VOLUMES}/shop-slow_data")
            cluster.inv_ok("secrets.set", "TOKEN", "--file", str(token), "--env", "staging")
            cluster.inv_ok("app.remove", "shop-staging", "--volumes", "--yes")
            cluster.inv_ok("service.stop", "files", "--yes")
            assert not slow.done()
        finally:
            cluster.run("w1", f"touch {VOLUMES}/shop-slow_data/go", check=False)
        slow.result()
    assert cluster.run("m1", "cat /run/nexus/lock") == last_cluster_lock


def test_production_gets_the_last_free_memory_after_a_failure(cluster: Lab) -> None:
    """Each worker has two instances and space for a third. By name, the preview would be first."""
    size = json.loads(cluster.consul("m1", f"kv get {keys.DESIRED_HOSTS}"))["hosts"]["w1"]["allocatable_mb"]
    large = {**_IDLE, "memory": f"{size * 28 // 100}M"}
    write_services(cluster, {"app": "blog", "services": {"web": large}, "environments": {"pr": {"a": large, "b": large}}})
    cluster.inv_ok("service.deploy", "--yes")
    cluster.inv_ok("deploy", "--env", "pr", "--yes")
    failed = service_host(cluster, "blog_web")
    previews = {name: service_host(cluster, name) for name in ("blog-pr_a", "blog-pr_b", "blog-pr_web")}
    first, second = (name for name, host in previews.items() if host != failed)
    cluster.run(failed, "systemctl stop nexus-worker consul 'nexus-svc-*'")
    eventually(lambda: service_hosts(cluster, "blog_web") == [previews[first]], 90, cluster.status)
    assert service_host(cluster, first) == service_host(cluster, second) == previews[first]
