"""Tests for container options in services.yml: normalization, validation, published specs and warnings."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.service import Service, Services, desired_services
from fabfile.config.model.service_diff import diff_services
from fabfile.config.services import parser
from fabfile.config.services.warnings import _option_warnings
from nexus_agents.protocol.codec import from_data, to_data
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.worker.units.service import render_unit
from tests.support.samples.cluster import as_published


def parse(entry: Any) -> Services:
    return parser.parse_services(json.dumps({"services": {"web": entry}}), Path("services.yml"))


def web(entry: dict[str, Any]) -> Service:
    return parse({"image": "x", **entry}).service("web")


def parse_errors(entry: dict[str, Any]) -> list[str]:
    with pytest.raises(InputError) as caught:
        parse(entry)
    return [error.removeprefix("services.yml:1: services.web.") for error in caught.value.problems]


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ({}, {"init": True, "read_only": False, "cap_add": [], "tmpfs": [], "sysctls": {}, "ulimits": {}}),
        ({"cap_add": ["NET_RAW", "KILL"]}, {"cap_add": ["cap_kill", "net_raw", "KILL"]}),
        ({"tmpfs": "/run"}, {"tmpfs": ["/run/"]}),
        ({"ulimits": {"core": 0}}, {"ulimits": {"core": {"soft": 0, "hard": 0}}}),
        ({"sysctls": {"kernel.sem": "1 2", "net.ipv4.x": 1}}, {"sysctls": ["net.ipv4.x=1", "kernel.sem=1 2"]}),
        ({"devices": ["/dev/fuse"]}, {"devices": ["/dev/fuse:/dev/fuse:mrw"]}),
        ({"working_dir": "/srv"}, {"working_dir": "/srv/"}),
        ({"dns": "192.0.2.1"}, {"dns": ["192.0.2.1", "192.0.2.1"]}),
        ({"group_add": [44]}, {"group_add": ["44"]}),
        ({"extra_hosts": ["b:2001:db8::1", "a:host-gateway"]}, {"extra_hosts": ["a=host-gateway", "b=[2001:DB8:0::1]"]}),
    ],
)
def test_equivalent_options_parse_identically(one: dict[str, Any], other: dict[str, Any]) -> None:
    """Explicit defaults, a different order or a different spelling must not replace instances."""
    assert web(one) == web(other)


def test_unset_options_are_omitted_from_spec() -> None:
    """Otherwise upgrading Nexus Ops would change revisions and replace instances."""
    assert not {"options", "working_dir", "home_paths"} & to_data(web({}).spec()).keys()
    assert to_data(web({"read_only": True}).spec())["options"] == {"read_only": True}
    assert web({"read_only": True}).revision != web({}).revision


def test_published_options_produce_empty_diff() -> None:
    """Options must survive the JSON round trip through Consul."""
    services = parse(
        {"image": "x", "entrypoint": ["a", 1], "ulimits": {"core": 5}, "tmpfs": "/x", "sysctls": {"kernel.sem": 7}}
    )
    published = as_published(services)
    assert published.services == desired_services(services).services
    assert diff_services(published, services) == ()


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        ({"privileged": True}, "privileged: unsupported key: it gives a container control of its host; list what it needs"),
        ({"cap_add": ["ALL"]}, "cap_add[0]: ALL would give the container control of its host"),
        ({"cap_drop": ["NET"]}, "cap_drop[0]: NET is not a Linux capability"),
        ({"devices": ["/dev"]}, "devices[0]: /dev is not a device"),
        ({"devices": ["/dev/../etc/shadow"]}, "devices[0]: /dev/../etc/shadow is not a device"),
        ({"devices": ["/dev/a:/dev/b:x"]}, "devices[0]: /dev/a:/dev/b:x is not a device"),
        ({"devices": ["/etc/passwd:/dev/x"]}, "devices[0]: /etc/passwd:/dev/x is not a device"),
        ({"tmpfs": "/"}, "tmpfs: / is not a directory in the container"),
        ({"tmpfs": "/proc/x"}, "tmpfs: /proc/x is not a directory in the container"),
        ({"tmpfs": "/a/../proc"}, "tmpfs: /a/../proc must not contain a . or .. component"),
        ({"tmpfs": "/x:size=1m,suid"}, 'tmpfs: "/x:size=1m,suid" has an unsupported option'),
        ({"ulimits": {"nofiles": 5}}, "ulimits.nofiles: unknown limit; did you mean nofile?"),
        ({"ulimits": {"nofile": -1}}, "ulimits.nofile: cannot be -1: the kernel requires a limit"),
        ({"ulimits": {"core": {"soft": 2, "hard": 1}}}, "ulimits.core: the soft limit exceeds the hard limit"),
        ({"ulimits": {"core": {"soft": 2, "hard": -1}}}, "ulimits.core: if the hard limit is -1, the soft limit must be -1"),
        ({"ulimits": {"core": {"soft": 2}}}, "ulimits.core: must be a number or {soft: …, hard: …}"),
        ({"sysctls": {"kernel.core_pattern": "|/bin/sh"}}, "sysctls.kernel.core_pattern: applies to the whole host"),
        ({"sysctls": {"net.core.rmem_max": 1}}, "sysctls.net.core.rmem_max: applies to the whole host"),
        ({"sysctls": {"net/../kernel.x": 1}}, "sysctls.net/../kernel.x: is not a sysctl name"),
        ({"sysctls": ["net.ipv4.x"]}, "sysctls[0]: net.ipv4.x is not a setting"),
        ({"sysctls": {"net.ipv4.x": True}}, 'sysctls.net.ipv4.x: YAML reads true as true; write it in quotes: "true"'),
        ({"entrypoint": []}, "entrypoint: must name a program"),
        ({"entrypoint": ["a\nb"]}, 'entrypoint[0]: "a\\nb" contains a line break'),
        ({"stop_signal": "SIGSTOP"}, "stop_signal: SIGSTOP is not one of SIGTERM"),
        ({"dns": ["dns.example.org"]}, "dns[0]: dns.example.org is not the IP address of a DNS server"),
        ({"group_add": ["a b"]}, 'group_add[0]: "a b" is not a group'),
        ({"extra_hosts": ["printer"]}, "extra_hosts[0]: printer is not NAME:ADDRESS"),
        ({"extra_hosts": ["a:b"]}, "extra_hosts[0]: a:b is not NAME:ADDRESS"),
        ({"network": "container:db"}, "network: container:db is not host or none"),
        ({"network": "host", "port": 81, "target_port": 80}, "target_port: cannot be used with network: host"),
        (
            {"network": "host", "sysctls": {"net.ipv4.x": 1}},
            "sysctls: net.ipv4.x applies to the whole host with network: host",
        ),
        ({"working_dir": "srv"}, "working_dir: srv is not an absolute directory path"),
        ({"working_dir": "/a/../b"}, "working_dir: /a/../b must not contain a . or .. component"),
    ],
)
def test_invalid_or_unsafe_option_is_refused(entry: dict[str, Any], expected: str) -> None:
    [error] = parse_errors({"image": "x", **entry})
    assert error.startswith(expected)


HOSTILE = ["; touch x", "$(id)", "%n", "|x", "a,b", "a=b", "\u202ex", "a\nb", "x" * 9000, "", "Jörg", None, 1.5, {}]


@pytest.mark.parametrize("value", HOSTILE)
def test_hostile_values_are_refused(value: Any) -> None:
    """Every option has a strict pattern except `entrypoint`, which is passed on literally."""
    entry = {
        "cap_add": [value],
        "cap_drop": [value],
        "devices": [value],
        "tmpfs": [value],
        "ulimits": {"nofile": value},
        "sysctls": {"net.ipv4.x": value},
        "stop_signal": value,
        "network": value,
        "dns": [value],
        "group_add": [value],
        "extra_hosts": [value],
        "working_dir": value,
        "shm_size": value,
        "init": value,
        "read_only": value,
    }
    errors = parse_errors({"image": "x", **entry})
    assert {error.partition(":")[0].partition("[")[0].partition(".")[0] for error in errors} == entry.keys()
    assert all(error.isprintable() for error in errors)


def test_container_options_require_image() -> None:
    entry = {"read_only": True, "cap_drop": ["ALL"]}
    assert parse_errors({"command": "run", **entry}) == [f"{key}: requires image: it is a container option" for key in entry]


@pytest.mark.parametrize(
    ("entry", "warning"),
    [
        ({"cap_add": ["NET_ADMIN"], "user": "root:x"}, None),
        ({"cap_add": ["SYS_ADMIN"]}, "SYS_ADMIN lets the container act on its whole host"),
        ({"cap_add": ["NET_ADMIN"], "user": 1000}, "has no effect for the user 1000"),
        ({"devices": ["/dev/net/tun", "/dev/dri"]}, None),
        ({"devices": ["/dev/nvme0n1p2"]}, "/dev/nvme0n1p2 can give raw access to the host's disks"),
        ({"devices": ["/dev/ttyUSB0"]}, "/dev/ttyUSB0 must exist on all 2 eligible workers"),
        ({"devices": ["/dev/ttyUSB0"], "replicas": "all"}, None),
        ({"shm_size": "1G", "memory": "512M"}, "1024M exceeds the memory limit of 512M"),
        ({"ulimits": {"nofile": 2_000_000}}, "exceeds 1048576, which requires raising fs.nr_open on the host"),
        ({"entrypoint": ["run", "&&", "x"]}, "&& is passed to the program literally"),
        ({"entrypoint": ["sh", "-c"], "args": ["a && b"]}, None),
    ],
)
def test_suspicious_option_produces_warning(entry: dict[str, Any], warning: str | None) -> None:
    warnings = [message for _, message in _option_warnings(web(entry), eligible_workers=2)]
    assert len(warnings) == (warning is not None)
    assert all(message.startswith(str(warning)) for message in warnings)


def test_command_has_high_open_file_limit_and_accepts_ulimits() -> None:
    def limits(**settings: Any) -> list[str]:
        text = render_unit(from_data(ServiceSpec, to_data(parse({"command": "run", **settings}).service("web").spec())))
        return [line for line in text.splitlines() if line.startswith("Limit")]

    assert limits() == ["LimitNOFILE=65536:524288"]
    settings = {"nofile": {"soft": 10, "hard": 20}, "memlock": -1}
    assert limits(ulimits=settings) == ["LimitMEMLOCK=infinity:infinity", "LimitNOFILE=10:20"]
