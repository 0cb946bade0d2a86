"""Test the translation of container options to `docker run` flags."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from fabfile.config.services import parser
from fabfile.config.services.keys.container_options import CONTAINER_OPTION_KEYS
from nexus_agents.protocol.codec import from_data, to_data
from nexus_agents.protocol.spec import ContainerOptions, NetworkMode, ServiceSpec
from nexus_agents.worker import network
from nexus_agents.worker.units.docker_flags import option_flags

CASES: dict[str, tuple[Any, list[str]]] = {
    "cap_add": (["SYS_NICE", "net_admin"], ["--cap-add", "NET_ADMIN", "--cap-add", "SYS_NICE"]),
    "cap_drop": (["all"], ["--cap-drop", "ALL"]),
    "devices": (
        ["/dev/net/tun", "/dev/a:/dev/b:r"],
        ["--device", "/dev/a:/dev/b:r", "--device", "/dev/net/tun:/dev/net/tun:rwm"],
    ),
    "dns": (["192.0.2.9", "2001:db8::1", "192.0.2.1"], ["--dns", "192.0.2.9", "--dns", "2001:db8::1", "--dns", "192.0.2.1"]),
    "entrypoint": (["/run", "-x"], ["--entrypoint", "/run"]),
    "extra_hosts": (["printer:192.0.2.7"], ["--add-host", "printer:192.0.2.7"]),
    "group_add": (["video", 44], ["--group-add", "44", "--group-add", "video"]),
    "init": (False, []),
    "read_only": (True, ["--read-only"]),
    "shm_size": ("1G", ["--shm-size", "1024m"]),
    "stop_signal": ("quit", ["--stop-signal", "SIGQUIT"]),
    "sysctls": (
        {"net.core.somaxconn": 1024, "kernel.sem": "1 2 3 4"},
        ["--sysctl", "kernel.sem=1 2 3 4", "--sysctl", "net.core.somaxconn=1024"],
    ),
    "tmpfs": (["/tmp:size=64m", "/run"], ["--tmpfs", "/run", "--tmpfs", "/tmp:size=64m"]),
    "ulimits": (
        {"nofile": {"soft": 10, "hard": 20}, "memlock": -1},
        ["--ulimit", "memlock=-1:-1", "--ulimit", "nofile=10:20"],
    ),
}


def options(fields: dict[str, Any]) -> ContainerOptions:
    """Return the options as the worker receives them: validated by the parser and serialized as JSON."""
    services = parser.parse_services(json.dumps({"services": {"web": {"image": "x", **fields}}}), Path("services.yml"))
    return from_data(ServiceSpec, to_data(services.service("web").spec())).options


@pytest.mark.parametrize("name", CASES)
def test_option_is_translated_to_docker_flags(name: str) -> None:
    value, flags = CASES[name]
    if name in ("dns", "extra_hosts"):
        spec = ServiceSpec(name="web", revision="r1", image="x", options=options({name: value}))
        assert " ".join(flags) in " ".join(network.docker_flags(spec, "w1"))
        flags = []
    assert option_flags(options({name: value})) == ([] if name == "init" else ["--init"]) + flags


@pytest.mark.parametrize(
    ("mode", "added", "is_dropped"),
    [(NetworkMode.HOST, "KILL", True), (NetworkMode.HOST, "cap_net_raw", False), (NetworkMode.CLUSTER, "KILL", False)],
)
def test_raw_sockets_on_the_host_network_need_cap_add(mode: NetworkMode, added: str, is_dropped: bool) -> None:
    spec = ServiceSpec(name="web", revision="r1", image="x", network=mode, options=options({"cap_add": [added]}))
    assert ("--cap-drop NET_RAW" in " ".join(network.docker_flags(spec, "w1"))) == is_dropped


def test_every_container_option_has_a_test_case() -> None:
    assert {key.name for key in CONTAINER_OPTION_KEYS} == CASES.keys()


def test_default_options_give_only_init_flag() -> None:
    assert option_flags(ContainerOptions()) == ["--init"]
