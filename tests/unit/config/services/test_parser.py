"""Tests for parsing and validating services.yml, and for the specs, routes and warnings that result."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from fabfile.common.errors import InputError
from fabfile.common.resources import RESOURCES_DIR
from fabfile.config.model.cluster import Cluster, Host
from fabfile.config.model.routes import ServiceRoute
from fabfile.config.model.service import Service, Services, desired_routes, desired_services
from fabfile.config.services import parser
from fabfile.config.services.keys.table import SERVICE_KEYS
from fabfile.config.services.warnings import find_service_warnings
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.spec import CheckKind, HealthCheck, NetworkMode, Replicas

EXAMPLE = RESOURCES_DIR / "docs/examples/services.yml"
SOURCE = Path("/ops/services.yml")
RUN = {"command": ["run"]}
HTTP = RUN | {"port": 8080, "check": "/health"}
SITE = HTTP | {"domain": "example.org"}


def parse(text: str) -> Services:
    return parser.parse_services(text, SOURCE)


def service(entry: Any) -> Service:
    """Parse `entry` as the service `web`."""
    return parse(json.dumps({"services": {"web": entry}})).service("web")


def parse_errors(text: str) -> list[str]:
    with pytest.raises(InputError) as caught:
        parse(text)
    return list(caught.value.problems)


def web_errors(entry: Any) -> list[str]:
    """Return the errors for the service `web`, without the file, line and service prefix."""
    errors = parse_errors(json.dumps({"services": {"web": entry}}))
    return [error.removeprefix("services.yml:1: services.web").removeprefix(".") for error in errors]


def cluster(**workers: Mapping[str, str]) -> Cluster:
    """Return a cluster with one manager and these workers, given as name=labels."""
    hosts = [Host(name, name, ("worker",), labels=labels) for name, labels in workers.items()]
    return Cluster("c", (Host("m1", "m1", ("manager",)), *hosts), Path("/ops/hosts.yml"), Path("/s"), "c")


def known_keys() -> set[str]:
    """Return all service keys, including those nested one level down."""
    return {k.name for k in SERVICE_KEYS} | {sub.name for k in SERVICE_KEYS for sub in k.keys}


def test_example_file_is_valid_and_uses_every_key() -> None:
    text = EXAMPLE.read_text()
    services = parser.parse_services(text, EXAMPLE, lambda name: (EXAMPLE.parent / name).read_bytes())
    inventory = cluster(w1={"disk": "ssd"}, w2={"disk": "ssd"}, **{f"w{n}": {} for n in range(3, 7)})
    balancer = Host("lb1", "lb1", ("loadbalancer",))
    [warning] = find_service_warnings(services, replace(inventory, hosts=(*inventory.hosts, balancer)))
    assert "hello-world, discovery, node-exporter can connect" in warning  # they show the host's network
    assert len(known_keys()) == 101
    assert [key for key in sorted(known_keys()) if f"{key}:" not in text] == []
    used = set().union(*(entry for entry in yaml.safe_load(text)["services"].values() if isinstance(entry, dict)))
    assert used == {key.name for key in SERVICE_KEYS}


def test_argv_shorthand_gets_documented_defaults() -> None:
    web = service(["python3", "-m", "http.server", 8080])
    assert web == Service(
        name="web",
        check=HealthCheck(kind=CheckKind.TTL),
        has_default_check=True,
        command=("python3", "-m", "http.server", "8080"),
        network=NetworkMode.HOST,
    )
    assert to_data(web.spec()) == {
        "name": "web",
        "command": ["python3", "-m", "http.server", "8080"],
        "image": None,
        "port": None,
        "target_port": None,
        "check": {"kind": "ttl", "path": "", "interval": 2.0, "timeout": 1.0},
        "env": {},
        "user": None,
        "memory_mb": None,
        "cpu": None,
        "stop_timeout": 10.0,
        "revision": web.revision,
        "replicas": {"all": False, "min": 1, "max": 1, "cpu": None},
        "labels": {},
        "network": "host",
        "in_place": True,
    }


def test_values_are_normalized() -> None:
    """Durations become seconds, memory becomes MiB, domains are lowercased and trailing slashes are removed."""
    web = service(
        {
            "image": "r.test/a/b:1",
            "args": ["-v", 2],
            "port": 8080,
            "target_port": 80,
            "user": "www-data",
            "memory": "1G",
            "check": {"http": "/up/?a=1", "interval": "1m", "timeout": "500ms"},
            "replicas": {"min": 1, "max": 3, "cpu": 70},
            "env": {"A": "x=$Y %n 'q'", "B": 1},
            "cpu": 2,
            "stop_timeout": 30,
            "domain": "App.Example.ORG",
            "path": "/api/",
            "headers": {"X-A": "default-src 'self'; x", "X-B": None, "X-C": 0},
            "timeout": "1.5s",
            "labels": {"disk": "ssd"},
        }
    )
    assert web == Service(
        name="web",
        check=HealthCheck(kind=CheckKind.HTTP, path="/up/?a=1", interval=60.0, timeout=0.5),
        command=("-v", "2"),
        image="r.test/a/b:1",
        port=8080,
        target_port=80,
        network=NetworkMode.CLUSTER,
        networks=("default",),
        replicas=Replicas(min=1, max=3, cpu=70),
        env={"A": "x=$Y %n 'q'", "B": "1"},
        user="www-data",
        memory_mb=1024,
        cpu=2.0,
        stop_timeout=30.0,
        route=ServiceRoute(
            domain="app.example.org",
            path="/api",
            headers={"X-A": "default-src 'self'; x", "X-B": None, "X-C": "0"},
            timeout=1.5,
        ),
        labels={"disk": "ssd"},
    )
    assert web.line == 1


def test_numbers_in_argv_and_env_keep_their_spelling() -> None:
    services = parse(
        "services:\n"
        "  a: [xargs, -0, -5, 8080]\n"
        "  b: &b {command: [xargs, -0], env: {V: 1.10, N: 007x, M: -0}}\n"
        "  c: {image: x, args: [-0], env: *e}\n".replace("*e", "{V: 2.0}")
        + "  d: *b\n"
    )
    assert services.service("a").command == ("xargs", "-0", "-5", "8080")
    assert services.service("b").env == {"V": "1.10", "N": "007x", "M": "-0"}
    assert (services.service("c").command, services.service("c").env) == (("-0",), {"V": "2.0"})
    assert replace(services.service("d"), name="b") == services.service("b")


@pytest.mark.parametrize(
    ("text", "argv"),
    [
        ("python3 -m http.server 8080", ("python3", "-m", "http.server", "8080")),
        ("sh -c 'a && b | c'", ("sh", "-c", "a && b | c")),
        ("/srv/run --name \"a b\" '' x\\ y", ("/srv/run", "--name", "a b", "", "x y")),
        ("run 'a|b' \\$x '$y' \"c;d\" e\\&f 10$ x=$1", ("run", "a|b", "$x", "$y", "c;d", "e&f", "10$", "x=$1")),
        ("run '#no comment' # none", ("run", "#no comment", "#", "none")),
    ],
)
def test_command_string_is_split_like_a_shell(text: str, argv: tuple[str, ...]) -> None:
    """Quotes and backslashes group words, but nothing is expanded."""
    assert service({"command": text}).command == argv


@pytest.mark.parametrize(
    ("settings", "check"),
    [
        ({}, HealthCheck(kind=CheckKind.TTL)),
        ({"port": 1}, HealthCheck(kind=CheckKind.TCP)),
        ({"check": "ttl"}, HealthCheck(kind=CheckKind.TTL)),
        ({"port": 1, "check": "ttl"}, HealthCheck(kind=CheckKind.TTL)),
        ({"port": 1, "check": "tcp"}, HealthCheck(kind=CheckKind.TCP)),
        ({"port": 1, "check": "/"}, HealthCheck(kind=CheckKind.HTTP, path="/")),
        ({"port": 1, "check": {"http": "/a/"}}, HealthCheck(kind=CheckKind.HTTP, path="/a/")),
        ({"port": 1, "check": {"tcp": True, "interval": 10}}, HealthCheck(kind=CheckKind.TCP, interval=10.0)),
        (
            {"check": {"ttl": True, "interval": "5s", "timeout": "1m"}},
            HealthCheck(kind=CheckKind.TTL, path="", interval=5.0, timeout=60.0),
        ),
    ],
)
def test_every_check_syntax_is_parsed(settings: dict[str, Any], check: HealthCheck) -> None:
    """The default is tcp for a service with a port, and ttl otherwise."""
    assert service(RUN | settings).check == check


@pytest.mark.parametrize(
    ("value", "seconds"),
    [(1, 1.0), (1.5, 1.5), ("2s", 2.0), ("1500ms", 1.5), ("0.5m", 30.0), ("1h", 3600.0), ("1.0005s", 1.0), ("60m", 3600.0)],
)
def test_durations_are_converted_to_seconds(value: object, seconds: float) -> None:
    """A bare number means seconds. The resolution is one millisecond."""
    assert service(RUN | {"stop_timeout": value}).stop_timeout == seconds


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (0, Replicas(min=0, max=0)),
        (3, Replicas(min=3, max=3)),
        ("all", Replicas(all=True, min=0, max=0)),
        ({"min": 2, "max": 2, "cpu": 250}, Replicas(min=2, max=2, cpu=250)),
    ],
)
def test_every_replicas_syntax_is_parsed(value: object, expected: Replicas) -> None:
    assert service(RUN | {"replicas": value}).replicas == expected


@pytest.mark.parametrize(("value", "mb"), [(6, 6), ("256M", 256), ("2G", 2048)])
def test_memory_is_converted_to_mebibytes(value: object, mb: int) -> None:
    assert service(RUN | {"memory": value}).memory_mb == mb


@pytest.mark.parametrize(
    "image",
    ["nginx", "nginx:1.27-alpine", "library/a__b", "localhost:5000/x/y.z:T_1", "r.example.org/a@sha256:" + "0a" * 32],
)
def test_valid_image_references_are_accepted(image: str) -> None:
    """`target_port` defaults to `port`."""
    web = service({"image": image, "port": 8080})
    assert (web.image, web.target_port, web.command) == (image, 8080, None)


@pytest.mark.parametrize(
    ("value", "user"),
    [("1000", "1000"), ("1000:1000", "1000:1000"), ('"0"', "0"), ("app:app", "app:app"), ("app", "app"), ("app:7", "app:7")],
)
def test_container_user_accepts_ids_and_groups(value: str, user: str) -> None:
    assert parse(f"services: {{a: {{image: x, user: {value}}}}}").service("a").user == user


def test_all_errors_are_reported_together_in_file_order() -> None:
    text = """\
services:
  hello.world: [python3, -m, http.server, yes]
  web:
    comand: run
    publish: [8500]
    check: {http: health, interval: 100ms}
    env: {DEBUG: no, "A B": x}
  web: [run]
  api:
    image: nginx
    command: [run]
    publish: [8080]
    memory: 1TB
    replicas: {min: 3, mx: 2}
  db: {command: run, port: 8080, path: /x, network: host}
version: 3
"""
    assert parse_errors(text) == [
        'services.yml:2: services.hello.world[3]: YAML reads yes as true; write it in quotes: "yes"',
        "services.yml:2: services.hello.world: hello.world is not a valid service name (lower-case letters a-z, digits and"
        " inner hyphens); use hello-world",
        "services.yml:3: services.web: requires command or image",
        "services.yml:4: services.web.comand: unknown key; did you mean command?",
        "services.yml:5: services.web.publish[0]: port 8500 of the hosts is reserved for Consul (HTTP API);"
        " choose another port",
        "services.yml:6: services.web.check.http: health is not a path such as /api"
        " (a leading /, then letters, digits, . _ ~ - and /)",
        "services.yml:6: services.web.check.interval: 100ms is not a duration from 1s to 1h (seconds, or with a unit:"
        " 500ms, 10s, 1m)",
        "services.yml:6: services.web.check: requires port; without one, use an exec or ttl check",
        'services.yml:7: services.web.env.DEBUG: YAML reads no as false; write it in quotes: "no"',
        'services.yml:7: services.web.env."A B": the name is not a valid variable name (letters, digits and _,'
        " not starting with a digit)",
        "services.yml:8: services.web: duplicate key, on lines 3 and 8",
        "services.yml:13: services.api.memory: 1TB is not a memory size of at least 6M, such as 256M, 1G, or a number of"
        " MiB",
        "services.yml:14: services.api.replicas.mx: unknown key; did you mean max?",
        "services.yml:14: services.api.replicas.cpu: is required: the target CPU usage per instance"
        " in percent of one core, such as 60",
        "services.yml:14: services.api.replicas.max: is required: the maximum number of instances",
        "services.yml:15: services.db.path: requires domain",
        "services.yml:15: services.db.port: 8080 is already used by api; both services could run on the same host",
        "services.yml:16: version: unsupported key: remove it",
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "services.yml: is empty; use `services: {}` for no services"),
        ("# nothing\n", "services.yml: is empty"),
        ("- web\n", "services.yml:1: must be a mapping (services: …), not a list"),
        ("{}", "services.yml:1: services: is required: a mapping of names to services"),
        ("services:\n", "services.yml:1: services: is empty; use {} for no services"),
        ("services: [web]", "services.yml:1: services: must be a mapping, not a list"),
        ("services: {web: }", "services.yml:1: services.web: is empty and is not a mapping or a command such as [python3"),
        ("services: {web: 7}", "services.yml:1: services.web: 7 is not a mapping or a command such as [python3, -m,"),
        ("services: {1: [a]}", 'services.yml:1: services.1: YAML reads this name as the number 1; write it in quotes: "1"'),
        ("services: {a: !!python/name:os.system x}", "services.yml:1: services.a: the tag"),
        ("services:\n\ta: [b]", "services.yml:2: this line is indented with a tab"),
    ],
)
def test_malformed_file_has_specific_error(text: str, expected: str) -> None:
    assert parse_errors(text)[0].startswith(expected)


def test_empty_services_mapping_is_valid() -> None:
    assert parse("services: {}") == Services((), SOURCE)


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        ([], ": is empty; list the program, then its arguments"),
        ([""], '[0]: "" must name a program'),
        (["run", 1.5], '[1]: YAML reads 1.5 as the number 1.5; write it in quotes: "1.5"'),
        (["run", None], '[1]: is empty; must be a string (for the literal word, use quotes: "null")'),
        (["run", ["a"]], "[1]: must be a string, not a list"),
        (["run", 10**30], "[1]: YAML reads 1000000000000000000000000000000 as the number"),
        (["-x"], "[0]: -x starts with -, which systemd treats as a special prefix; use the program's path"),
        (["@run"], '[0]: "@run" starts with @, which systemd'),
        (["./run"], "[0]: ./run is not an absolute path to a program, or a name to look up in PATH"),
        (["~/run"], "[0]: ~/run is not an absolute path to a program"),
        (["/srv/"], "[0]: /srv/ is not an absolute path to a program"),
        (["python3 -m x"], '[0]: "python3 -m x" contains spaces; each list item must be one argument'),
        ({"command": ""}, 'command: "" must name a program'),
        ({"command": 7}, "command: 7 is not a command; use a list such as"),
        ({"command": {"a": 1}}, "command: a mapping is not a command"),
        ({"command": "run 'x"}, 'command: "run \'x" cannot be split into arguments: no closing quotation'),
        (
            {"command": "cd /srv && run"},
            'command: "cd /srv && run" contains &&, but is not run by a shell; quote it, or use',
        ),
        ({"command": "run > log"}, 'command: "run > log" contains >, but is not run by a shell'),
        ({"command": "run >log 2>&1"}, 'command: "run >log 2>&1" contains >, but is not run by a shell'),
        ({"command": "a|b"}, 'command: "a|b" contains |, but is not run by a shell'),
        ({"command": "cd /srv; run"}, 'command: "cd /srv; run" contains ;, but is not run by a shell'),
        ({"command": 'run "$PORT"'}, 'command: "run \\"$PORT\\"" contains $PORT, but is not run by a shell'),
        ({"command": "run ${PORT}"}, "command: PORT is not set; set it in your environment or in .env next to this file"),
        ({"command": "run `id`"}, 'command: "run `id`" contains `, but is not run by a shell'),
        ({"command": "PORT=1 run"}, 'command: "PORT=1 run" starts with the variable PORT; set it under env'),
        (
            {"command": "run\nit"},
            'command: "run\\nit" contains a line break, control character or invisible character (U+000A)',
        ),
        ({"image": "Nginx"}, "image: Nginx is not an image such as nginx:1.27"),
        ({"image": "x", "args": 5}, "args: 5 is not a list of arguments, such as [serve"),
        ({"image": "x", "args": "a | b"}, 'args: "a | b" contains |, but is not run by a shell'),
        (
            {"image": "x", "args": ["a"], "command": ["b"]},
            "command: cannot be used with args; for an image they are the same",
        ),
        (RUN | {"args": ["x"]}, "args: requires image; for a command, add the arguments to its list"),
        (RUN | {"port": 80, "target_port": 8080}, "target_port: requires image; a command listens directly on port"),
        ({"image": "x", "target_port": 80}, "target_port: requires port: the port that clients use"),
        (RUN | {"port": "80800"}, "port: 80800 is not a port (1-65535)"),
        ({"image": "x", "backup": ["a"]}, "backup: requires restore: the command that loads the backup"),
        (RUN | {"port": 0}, "port: 0 is not a port (1-65535)"),
        (RUN | {"check": "tcp"}, "check: requires port; without one, use an exec or ttl check"),
        (RUN | {"check": "/h"}, "check: requires port; without one"),
        (RUN | {"check": {"http": "/h"}}, "check: requires port; without one"),
        (RUN | {"check": "http"}, "check: http is not a check; use a path such as /health, tcp, ttl, or a mapping with"),
        (RUN | {"check": True}, "check: true is not a check"),
        (RUN | {"check": ["ttl"]}, "check: a list is not a check"),
        (RUN | {"check": {"ttl": True, "tcp": True}, "port": 1}, "check: has tcp and ttl; use only one"),
        (RUN | {"check": {"ttl": False}}, "check.ttl: false is not supported; use true, or remove the key"),
        (RUN | {"check": {"ttl": True, "intervall": 1}}, "check.intervall: unknown key; did you mean interval?"),
        (RUN | {"check": {"ttl": True, "timeout": "1 s"}}, 'check.timeout: "1 s" is not a duration from 100ms to 5m'),
        (RUN | {"check": {"ttl": True, "interval": 10**400}}, "check.interval: "),
        (HTTP | {"check": "/a?b c"}, 'check: "/a?b c" is not a path with a simple query, such as /health?deep=1'),
        (RUN | {"replicas": -1}, "replicas: -1 is not a number of instances (0-1000), all, or {min, max, cpu}"),
        (RUN | {"replicas": 1001}, "replicas: 1001 is not a number of instances (0-1000)"),
        (RUN | {"replicas": 1.5}, "replicas: 1.5 is not a number of instances"),
        (RUN | {"replicas": True}, "replicas: true is not a number of instances"),
        (RUN | {"replicas": "-2"}, "replicas: -2 is not a number of instances (0-1000), all, or {min, max, cpu}"),
        (RUN | {"replicas": "al"}, "replicas: al is not a number of instances"),
        (RUN | {"replicas": {"min": 3, "max": 2, "cpu": 5}}, "replicas: min 3 is greater than max 2"),
        (
            RUN | {"replicas": {"min": 0, "max": 2, "cpu": 5}},
            "replicas.min: 0 is not a valid minimum number of instances (1",
        ),
        (RUN | {"replicas": {"min": 1, "max": 2, "cpu": 0}}, "replicas.cpu: 0 is not a percentage of one core (1-10000)"),
        (RUN | {"env": "A=b"}, "env: must be a mapping, not a string"),
        (RUN | {"check": None}, "check: is empty and is not a check; use a path such as /health, tcp, ttl, or a mapping"),
        (RUN | {"env": {"A": None}}, 'env.A: is empty; must be a string (for the literal word, use quotes: "null")'),
        (RUN | {"env": {"A": True}}, 'env.A: YAML reads true as true; write it in quotes: "true"'),
        (RUN | {"env": {"A": []}}, "env.A: must be a string, not a list"),
        (RUN | {"env": {"1A": "x"}}, "env.1A: the name is not a valid variable name"),
        (RUN | {"env": {"A": "x" * 9000}}, "env.A: "),
        ({"image": "x", "user": "9a"}, "user: 9a is not a user name"),
        ({"image": "x", "user": "a:b:c"}, "user: a:b:c is not a user name"),
        ({"image": "x", "user": -1}, "user: -1 is not a user name"),
        (RUN | {"user": 1000}, "user: 1000 is numeric, which requires image; a command needs a user name on the host"),
        (RUN | {"user": "app:33"}, "user: app:33 is numeric, which requires image"),
        (RUN | {"memory": "5M"}, "memory: 5M is not a memory size of at least 6M"),
        (RUN | {"memory": True}, "memory: true is not a memory size"),
        (RUN | {"pids_limit": 5}, "pids_limit: 5 is not a number of processes and threads (16-4194304)"),
        (RUN | {"pids_limit": -1}, "pids_limit: -1 is not a number of processes"),
        (RUN | {"cpu": 0}, "cpu: 0 is not a number of cores (0.01-1024)"),
        (RUN | {"cpu": "1,5"}, 'cpu: "1,5" is not a number of cores (0.01-1024)'),
        (RUN | {"cpu": True}, "cpu: true is not a number of cores"),
        (RUN | {"stop_timeout": 0}, "stop_timeout: 0 is not a duration from 1s to 1h"),
        (RUN | {"stop_timeout": False}, "stop_timeout: false is not a duration"),
        (RUN | {"domain": "example.org"}, "domain: requires port: the load balancer needs a port to forward requests to"),
        (SITE | {"domain": "localhost"}, "domain: localhost is not a DNS name"),
        (SITE | {"path": "api"}, "path: api is not a path such as /api"),
        (SITE | {"path": "/a/../b"}, "path: /a/../b must not contain .., // or a . component"),
        (SITE | {"path": "//a"}, "path: //a must not contain .."),
        (SITE | {"path": "/./a"}, "path: /./a must not contain .."),
        (SITE | {"path": "/a*"}, 'path: "/a*" is not a path such as /api'),
        (HTTP | {"headers": {"X-A": "b"}}, "headers: requires domain: the load balancer sets these headers"),
        (HTTP | {"timeout": 5}, "timeout: requires domain: the load balancer applies this timeout"),
        (SITE | {"headers": {"X A": "b"}}, 'headers."X A": the name is not a valid header name'),
        (SITE | {"headers": {"Content-Length": 5}}, "headers.Content-Length: the name can only be set by the load balancer"),
        (SITE | {"headers": {"X-A": "{env.HOME}"}}, 'headers.X-A: "{env.HOME}" is not a valid header value (ASCII without'),
        (SITE | {"headers": {"X-A": ""}}, 'headers.X-A: "" is not a valid header value'),
        (SITE | {"headers": {"X-A": True}}, 'headers.X-A: YAML reads true as true; write it in quotes: "true"'),
        (SITE | {"headers": {"X-A": "1", "x-a": "2"}}, "headers.x-a: is the same header as X-A"),
        (SITE | {"timeout": 0}, "timeout: 0 is not a duration from 100ms to 168h"),
        (SITE | {"timeout": "61m"}, "timeout: must be at most 1h, except for a job"),
        (RUN | {"labels": {"a": 1}}, 'labels.a: YAML reads 1 as the number 1; write it in quotes: "1"'),
        (RUN | {"labels": {"a b": "x"}}, 'labels."a b": the name is not a valid label'),
        (RUN | {"zzz": 1}, "zzz: unknown key"),
        ({"port": 8080}, ": requires command or image"),
    ],
)
def test_invalid_value_has_specific_error(entry: Any, expected: str) -> None:
    errors = web_errors(entry)
    assert any(error.startswith(expected) for error in errors), errors
    assert len(errors) <= 2


@pytest.mark.parametrize("name", ["consul", "host", "localhost", "nexus-orchestrator", "nexus-x", "nexus-"])
def test_reserved_service_name_is_refused(name: str) -> None:
    """Nexus Ops registers its own services in Consul under such names."""
    errors = parse_errors(json.dumps({"services": {name: ["run"]}}))
    reserved = "consul, host, localhost, nexus-…"
    assert f"services.{name}: {name} is a reserved name ({reserved})" in errors[-1]


@pytest.mark.parametrize("name", ["a", "7", "a-b", "nexus", "a" * 40])
def test_dns_label_is_valid_service_name(name: str) -> None:
    assert [s.name for s in parse(json.dumps({"services": {name: ["run"]}}))] == [name]


def test_duplicate_route_is_refused() -> None:
    """Routes are compared after normalization. Services may share a domain if their paths differ."""
    a = RUN | {"port": 8001, "domain": "Example.org", "path": "/x/"}
    b = RUN | {"port": 8002, "domain": "example.org", "path": "/x"}
    (error,) = parse_errors(json.dumps({"services": {"a": a, "b": b}}))
    assert error.endswith("services.b.path: example.org/x is already routed to a")
    (error,) = parse_errors(json.dumps({"services": {"a": a, "b": b | {"path": "/X"}}}))
    assert error.endswith("services.b.path: example.org/x is already routed to a (paths are case-insensitive)")
    both = parse(json.dumps({"services": {"a": a, "b": b | {"path": "/"}}}))
    assert [(r["service"], r["path"]) for r in to_data(desired_routes(both))["routes"]] == [("b", "/"), ("a", "/x")]


HOSTILE = [
    "a\nb",
    "a\r",
    "a\x00b",
    "\x1b[31m",
    "\u202ex",
    "a\u2028b",
    "\ud7ff\u0085",
    "x" * 9000,
]
INVALID_IN_STRICT_KEYS = [
    *HOSTILE,
    "; touch x",
    "$(id)",
    "`id`",
    "%n",
    "-x y",
    "{{ x }}",
    "${x}",
    "a'b",
    'a"b',
    "a|b",
    "",
    "a b",
    "Jörg",
    "é/",
]


@pytest.mark.parametrize("value", HOSTILE)
def test_control_characters_are_refused_in_free_text(value: str) -> None:
    entry = {"image": "x", "port": 1, "domain": "a.b", "args": [value], "env": {"A": value}, "headers": {"A": value}}
    errors = parse_errors(json.dumps({"services": {"a": ["run", value], "b": RUN | {"command": value}, "c": entry}}))
    assert len(errors) == (3 if value == "a\nb" else 5)  # a variable, or an argument after the first, can have several lines
    assert all(error.isprintable() for error in errors)


@pytest.mark.parametrize("value", INVALID_IN_STRICT_KEYS)
def test_hostile_values_are_refused_in_strict_keys(value: str) -> None:
    entry = {
        "image": value,
        "port": value,
        "check": value,
        "replicas": value,
        "user": value,
        "memory": value,
        "cpu": value,
        "stop_timeout": value,
        "domain": value,
        "path": value,
        "timeout": value,
        "labels": {"a": value},
    }
    invalid_key = {value[:900]: "x"}  # YAML limits keys to 1024 characters
    keys = {"image": "x", "port": 1, "domain": "a.b", "labels": invalid_key, "env": invalid_key, "headers": invalid_key}
    errors = parse_errors(json.dumps({"services": {value[:900]: ["run"], "web": entry, "x": keys}}))
    assert len(errors) == len(entry) + 4
    assert all(error.isprintable() for error in errors)


def test_services_exceeding_size_limit_are_refused() -> None:
    """The published value must fit in one Consul transaction."""
    many = {f"s{n}": RUN | {"env": {f"V{v}": "x" * 8000 for v in range(4)}} for n in range(9)}
    (error,) = parse_errors(json.dumps({"services": many}))
    assert error.endswith("KiB; the limit is 256 KiB")


def test_revision_is_stable() -> None:
    """If a new version of Nexus Ops changed this value, upgrading would restart instances."""
    assert service(["run"]).revision == "1c3ed4f20091"
    assert service(HTTP | {"env": {"A": "b", "C": "d"}}).revision == service(HTTP | {"env": {"C": "d", "A": "b"}}).revision


BASE = {"image": "x", "port": 8080, "domain": "a.b"}


@pytest.mark.parametrize(
    "change",
    [
        {"image": "y"},
        {"args": ["a"]},
        {"port": 8081},
        {"target_port": 80},
        {"check": "/health"},
        {"check": "ttl"},
        {"check": {"tcp": True, "interval": 3}},
        {"check": {"tcp": True, "timeout": 3}},
        {"env": {"A": "b"}},
        {"user": "u"},
        {"memory": 64},
        {"cpu": 1},
        {"stop_timeout": 11},
    ],
)
def test_instance_setting_changes_revision(change: dict[str, Any]) -> None:
    assert service(BASE | change).revision != service(BASE).revision


@pytest.mark.parametrize(
    "change",
    [
        {"replicas": 3},
        {"replicas": "all"},
        {"replicas": {"min": 1, "max": 2, "cpu": 50}},
        {"labels": {"a": "b"}},
        {"domain": "c.d"},
        {"path": "/x"},
        {"headers": {"X-A": "b"}},
        {"timeout": 3},
    ],
)
def test_placement_or_route_setting_is_published_without_a_new_revision(change: dict[str, Any]) -> None:
    old, new = (parse(json.dumps({"services": {"web": BASE | c}})) for c in ({}, change))
    assert new.service("web").revision == old.service("web").revision
    assert (desired_services(new), desired_routes(new)) != (desired_services(old), desired_routes(old))


@pytest.mark.parametrize(
    "default",
    [
        {"target_port": 8080},
        {"check": {}},
        {"check": {"interval": "2000ms", "timeout": 1.0}},
        {"env": {}},
        {"stop_timeout": "10s"},
        {"replicas": 1},
        {"path": "/"},
        {"timeout": 60},
        {"args": []},
        {"domain": "A.B"},
    ],
)
def test_explicit_default_does_not_change_published_services(default: dict[str, Any]) -> None:
    old, new = (parse(json.dumps({"services": {"web": BASE | settings}})) for settings in ({}, default))
    assert desired_services(new) == desired_services(old)


def test_service_order_does_not_change_published_data() -> None:
    entries = {"a": ["run"], "b": SITE, "c": SITE | {"port": 8081, "path": "/c"}}
    reversed_entries = dict(reversed(entries.items()))
    one, two = (parse(json.dumps({"services": ordering})) for ordering in (entries, reversed_entries))
    assert (to_data(desired_services(one)), to_data(desired_routes(one))) == (
        to_data(desired_services(two)),
        to_data(desired_routes(two)),
    )


def test_routes_are_published_only_for_services_with_domain() -> None:
    """Null headers are kept, because they remove the load balancer's default headers."""
    services = parse(
        json.dumps(
            {
                "services": {
                    "a": HTTP,
                    "b": SITE | {"port": 81, "headers": {"X-A": None}},
                    "c": BASE | {"port": 82, "timeout": "2s"},
                }
            }
        )
    )
    assert to_data(desired_routes(services)) == {
        "routes": [
            {"service": "c", "domain": "a.b", "path": "/", "headers": {}, "timeout": 2.0},
            {
                "service": "b",
                "domain": "example.org",
                "path": "/",
                "headers": {"X-A": None},
                "timeout": 60.0,
            },
        ]
    }
    assert list(desired_services(services).services) == ["a", "b", "c"]


@pytest.mark.parametrize(
    ("settings", "warning"),
    [
        ({"replicas": 2}, None),
        ({"replicas": "all"}, None),
        ({"replicas": {"min": 1, "max": 2, "cpu": 9}}, None),
        ({"labels": {"disk": "ssd"}}, None),
        ({"replicas": 3}, None),
        (
            {"replicas": 3, "network": "host"},
            "replicas: 3 requested, but there are 2 workers; on the host's network, at most 2 can run",
        ),
        (
            {"replicas": {"min": 1, "max": 5, "cpu": 9}, "network": "host"},
            "replicas: up to 5 requested, but there are 2 workers; on the host's network",
        ),
        (
            {"replicas": 2, "labels": {"disk": "ssd"}, "network": "host"},
            "replicas: 2 requested, but 1 worker has the labels; on the host's network",
        ),
        ({"replicas": 0}, "replicas: is 0, so the service does not run"),
        ({"labels": {"disk": "hdd", "a": "b"}}, "labels: no worker has {disk: hdd, a: b}, so the service cannot run"),
        (
            {"env": {"A": "<%= ENV['A'] %>"}},
            "env: <% … %> is not expanded, because this file is not a template; use ${NAME}",
        ),
        ({"port": 1, "domain": "a.b"}, "domain: no host has the role loadbalancer, so a.b is not served"),
        ({"port": 1, "routes": [{"domain": "a.b"}]}, "routes: no host has the role loadbalancer, so a.b is not served"),
    ],
)
def test_suspicious_setting_produces_warning(settings: dict[str, Any], warning: str | None) -> None:
    services = parse(json.dumps({"services": {"web": RUN | settings}}))
    warnings = find_service_warnings(services, cluster(w1={"disk": "ssd", "zone": "a"}, w2={}))
    assert len(warnings) == (warning is not None)
    assert all(w.startswith(f"services.yml:1: services.web.{warning}") for w in warnings)


@pytest.mark.parametrize(
    ("argv", "item"),
    [
        (["run", "--port", "$PORT"], "$PORT"),
        (["a", "|", "b"], "|"),
        (["run", ">", "log"], ">"),
        (["run", "$${X}"], "${X}"),
        (["sh", "-c", "a | b", "$HOME"], None),
        (["/bin/bash", "-c", ">"], None),
        (["find", ".", ";"], None),
        (["grep", "a|b", "$"], None),
    ],
)
def test_shell_syntax_in_argv_produces_warning(argv: list[str], item: str | None) -> None:
    """There is no warning if the program is itself a shell."""
    warnings = find_service_warnings(parse(json.dumps({"services": {"web": argv}})), cluster(w1={}))
    expected = (
        f"services.yml:1: services.web.command: {item} is passed to the program literally;"
        " to run a shell, use [sh, -c, '…']",
    )
    assert warnings == (expected if item else ())
    image_warnings = find_service_warnings(
        parse(json.dumps({"services": {"web": {"image": "x", "args": argv}}})), cluster(w1={})
    )
    assert image_warnings == tuple(warning.replace("web.command", "web.args") for warning in warnings)


def test_cluster_without_workers_warns_once_per_service() -> None:
    """An additional warning about the number of replicas would be noise."""
    services = parse("services:\n  a: [run]\n  b: {command: run, replicas: 3}\n")
    assert find_service_warnings(services, cluster()) == (
        "services.yml:2: services.a: no host has the role worker, so the service cannot run",
        "services.yml:3: services.b: no host has the role worker, so the service cannot run",
    )


def test_service_named_like_host_produces_warning() -> None:
    """This is common (db) and allowed, but inside services the name then resolves to the service."""
    services = parse(json.dumps({"services": {"w1": ["run"], "w2": ["run"]}}))
    expected = "services.yml:1: services.w1: is also the name of a host; inside services, w1 resolves to this service"
    assert find_service_warnings(services, cluster(w1={})) == (expected,)


SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8) | st.dates()
KEYS = st.sampled_from(sorted(known_keys() | {"services"}))
VALUES = st.sampled_from(["run", "/x", "tcp", "all", "10s", "1G", "a.b", 8080, 1, True, ["run"], {"ttl": True}])
TREES = st.recursive(SCALARS | VALUES, lambda t: st.lists(t, max_size=3) | st.dictionaries(KEYS | SCALARS, t, max_size=5))
LINES = st.text(st.characters(exclude_categories=("C", "Z"), include_characters=" "), max_size=8)
VALID_ENTRIES = st.fixed_dictionaries(
    {"command": st.lists(LINES | st.integers(-9, 9), max_size=3).map(lambda argv: ["/run", *argv])},
    optional={
        "check": st.sampled_from(["ttl", {"ttl": True, "interval": "3s"}]),
        "replicas": st.integers(0, 9) | st.just("all") | st.just({"min": 1, "max": 4, "cpu": 50}),
        "env": st.dictionaries(st.sampled_from("ABC"), LINES | st.integers(0, 9)),
        "user": st.sampled_from(["a", "_b"]),
        "memory": st.sampled_from([64, "64M", "1G"]),
        "cpu": st.floats(0.01, 9) | st.integers(1, 3),
        "stop_timeout": st.sampled_from([1, 10, "10s", "1m"]),
        "labels": st.dictionaries(st.sampled_from("ab"), st.just("v")),
    },
)


@pytest.mark.slow
@given(st.text())
def test_arbitrary_text_raises_only_input_error(text: str) -> None:
    with contextlib.suppress(InputError):
        parse(text)


@given(TREES)
def test_arbitrary_yaml_raises_only_printable_input_error(tree: Any) -> None:
    """Whatever is accepted must be serializable as JSON."""
    for document in (tree, {"services": tree}, {"services": {"a": tree}}, {"services": {"a": tree, "b": {"command": tree}}}):
        try:
            services = parse(yaml.safe_dump(document))
        except InputError as exc:
            unprintable = [error for error in exc.problems if not error.isprintable()]
            if unprintable:
                raise AssertionError(unprintable) from None
        else:
            json.dumps([to_data(desired_services(services)), to_data(desired_routes(services))], allow_nan=False)


@given(VALID_ENTRIES, VALID_ENTRIES)
def test_revisions_are_equal_only_for_equal_instance_settings(a: dict[str, Any], b: dict[str, Any]) -> None:
    """The spec also survives a JSON round trip, and block and flow style parse identically."""
    one, two = (parse(yaml.safe_dump({"services": {"web": entry}}, allow_unicode=True)).service("web") for entry in (a, b))
    assert json.loads(json.dumps(to_data(one.spec()), allow_nan=False)) == to_data(one.spec())
    parts = ("command", "image", "port", "target_port", "check", "env", "user", "memory_mb", "cpu", "stop_timeout")
    same = all(to_data(one.spec())[part] == to_data(two.spec())[part] for part in parts)
    assert (one.revision == two.revision) == same
    flow = json.dumps({"services": {"web": a}}, ensure_ascii=False)
    assert parse(flow).service("web") == one


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("image: x, args: [$PORT]", "$PORT is passed to the program literally"),
        ("command: [run, --port=$PORT]", "--port=$PORT is passed to the program literally"),
        ("command: [run, -b, '0.0.0.0:$PORT']", ":$PORT is passed to the program literally"),
        ("image: x, entrypoint: [sh, -c], args: [$RUN]", ""),
        ("command: 'run --bind 127.0.0.1:3000'", "use 0.0.0.0:3000"),
        ("command: 'run --bind=unix:/a'", "on unix:/a,"),
        ("command: 'run -b unix:/a -b 0.0.0.0:3000'", ""),
        ("command: 'run --db 127.0.0.1:5432'", ""),
    ],
)
def test_arguments_that_do_not_bind_port_produce_warning(settings: str, expected: str) -> None:
    warnings = find_service_warnings(parse(f"services: {{web: {{port: 3000, {settings}}}}}"), cluster(w1={}))
    assert [expected in line for line in warnings] == ([True] if expected else [])
