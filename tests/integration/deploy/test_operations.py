"""Tests for the order of the steps that prepare a deploy.

These cases need a real server. The others are in tests/unit.
"""

from __future__ import annotations

import socket
from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.common.errors import InputError, MultipleErrors
from fabfile.config.model.cluster import Host
from fabfile.config.services.parser import parse_services
from fabfile.deploy.operations import DeployRequest, run_deploy
from tests.support.samples.cluster import CLUSTER


@pytest.mark.parametrize(("secrets", "error"), [("", MultipleErrors), ("UNSET", InputError)])
def test_unreachable_host_or_missing_secret_prevents_the_build(tmp_path: Path, secrets: str, error: type[Exception]) -> None:
    service = f"web: {{source: dist, build: [mkdir, dist], command: [sleep, '9'], secrets: [{secrets}]}}"
    services = parse_services(f"services: {{{service}}}", tmp_path / "services.yml")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        hosts = (Host("m1", "127.0.0.1", ("manager", "worker"), port=closed.getsockname()[1]),)
        cluster = replace(CLUSTER, hosts=hosts, state=tmp_path / ".nexus/c")
        with pytest.raises(error):
            run_deploy(cluster, DeployRequest(command="deploy", hosts=hosts, services=services))
    assert not (tmp_path / "dist").exists()
