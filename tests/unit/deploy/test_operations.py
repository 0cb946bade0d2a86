"""Tests for the order of the steps that prepare a deploy."""

from __future__ import annotations

import socket
from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.common.errors import InputError, MultipleErrors
from fabfile.config.model.cluster import Host
from fabfile.config.model.service import Published
from fabfile.config.services.parser import parse_services
from fabfile.deploy.operations import DeployRequest, run_deploy, unknown_state_warnings
from fabfile.deploy.plan.model import Observation
from tests.support.samples.cluster import CLUSTER
from tests.support.samples.plans import cluster_plan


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


def test_plan_warns_only_if_the_services_of_a_deployed_cluster_are_unknown() -> None:
    deployed = cluster_plan({}, {}, deployed_hosts=frozenset({"m1"}))
    assert unknown_state_warnings(Observation({}), deployed)
    assert not unknown_state_warnings(Observation({}, published=Published()), deployed)
    assert not unknown_state_warnings(Observation({}), cluster_plan({}, {}))
