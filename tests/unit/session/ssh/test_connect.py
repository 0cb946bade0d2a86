"""Test creating connections from many threads at once."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from fabric import Config

from fabfile.config.model.cluster import Cluster, Host, SshDefaults
from fabfile.session.ssh.connect import new_connection, new_fabric_connection


def test_new_connection_does_not_modify_the_shared_config() -> None:
    """Fabric would merge it again, and other threads would briefly see it empty."""
    config = Config()
    merged = config._config
    assert new_fabric_connection("192.0.2.1", user="root", config=config).inline_ssh_env is True
    assert config._config is merged


@pytest.mark.slow  # a stress test of the property that the previous test checks directly
def test_threads_can_share_one_config(tmp_path: Path) -> None:
    """Threads switch as often as possible, and no connection may see an empty configuration."""
    hosts = tuple(Host(f"h{n}", f"192.0.2.{n}", ("worker",)) for n in range(1, 200))
    ssh = SshDefaults(known_hosts=tmp_path / "known_hosts", use_config=False)
    cluster = Cluster("prod", hosts, tmp_path / "hosts.yml", tmp_path / "state", "dc1", ssh=ssh)
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        with ThreadPoolExecutor(16) as pool:
            ports = list(pool.map(lambda host: new_connection(cluster, host).port, hosts * 5))
    finally:
        sys.setswitchinterval(before)
    assert set(ports) == {22}
