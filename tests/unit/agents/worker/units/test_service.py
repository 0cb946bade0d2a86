"""Test a service's unit and environment file by parsing them as systemd and Docker do. No value may be interpreted."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st
from voluptuous import Invalid, MultipleInvalid

from fabfile.config.services.keys import process
from fabfile.config.yaml import validators
from fabfile.config.yaml.validators import validate_user_name as user_name
from fabfile.session.facts.paths import STOP_INSTANCE_SCRIPT
from nexus_agents.common import docker_api
from nexus_agents.protocol.codec import decode, encode
from nexus_agents.protocol.spec import (
    CheckKind,
    ContainerOptions,
    HealthCheck,
    NetworkMode,
    ServiceSpec,
    VolumeMount,
    container_hostname,
)
from nexus_agents.worker.network import render_lease_request
from nexus_agents.worker.units.one_off import parse_exec_start
from nexus_agents.worker.units.service import env_path, parse_revision, quote_argv, render_env, render_unit
from nexus_agents.worker.volumes.mounts import service_user
from tests.support.messages import make_spec

WHITESPACE = " \t\n\r"
ESCAPES = {
    "a": "\a",
    "b": "\b",
    "f": "\f",
    "n": "\n",
    "r": "\r",
    "t": "\t",
    "v": "\v",
    "s": " ",
    "\\": "\\",
    '"': '"',
    "'": "'",
}
HOSTILE = (
    "%n",
    "%%",
    "100%",
    "%",
    "$HOME",
    "${HOME}",
    "$$",
    "$(id)",
    "`id`",
    '"',
    "'",
    "\\",
    "\\\\",
    "\\n",
    "\\x41",
    'a"b',
    "a'b",
    "a b",
    " a",
    "a ",
    "",
    ";",
    "\\;",
    "#",
    "# no comment",
    "=",
    "a=b",
    "[Service]",
    "X-Nexus-Revision=000000000000",
    "ExecStartPost=/bin/true",
    "ÄÖÜ ß",
    "日本語",
    "🚀",
    "é",
    "@",
    "-",
    ":",
    "+",
    "!",
    "|",
    "&&",
    '\\"',
    '%"',
    '"%\\',
    "x" * 8192,
)


# Strategies for values that pass validation.


def is_valid(check: Any, value: object) -> bool:
    try:
        check(value)
    except Invalid, MultipleInvalid:
        return False
    return True


TEXTS = st.one_of(
    st.sampled_from(HOSTILE),
    st.text("ab%$\"'\\;#= nx41{}()`&|<>*?~!@-+:", max_size=30),
    st.text(max_size=30).filter(str.isprintable),
)
PROGRAMS = st.one_of(
    st.sampled_from(["python3", "/usr/bin/env", "/opt/my app/run", "/opt/100%/run", "/opt/$x/run", "/opt/日本/ü"]),
    st.text("ab%$; /#={}&*?~", min_size=1, max_size=20).map(lambda t: "/" + t),
).filter(lambda p: is_valid(process.validate_command, [p]))
COMMANDS = st.builds(lambda p, args: (p, *args), PROGRAMS, st.lists(TEXTS, max_size=6))
ENVS = st.dictionaries(st.from_regex(r"\A[A-Za-z_][A-Za-z0-9_]{0,20}\Z"), TEXTS, max_size=5)
NAMES = st.from_regex(r"\A[a-z0-9]([a-z0-9_-]{0,38}[a-z0-9])?\Z").filter(
    lambda n: is_valid(validators.validate_service_name, n)
)
USERS = st.from_regex(r"\A[a-z_][a-z0-9_-]{0,31}\Z").filter(lambda n: is_valid(user_name, n))
IMAGES = st.sampled_from(["nginx", "nginx:1.27", "r.test/owner/app@sha256:" + "a" * 64, "localhost:5000/a_b/c--d:v1"])
PORTS = st.sampled_from([None, 1, 81, 1023, 1024, 8080, 65535])
CORES = st.one_of(st.sampled_from([0.01, 0.29, 1 / 3, 0.5, 1.5, 2, 1024]), st.floats(0.01, 1024))
SECONDS = st.integers(1000, 3_600_000).map(lambda ms: ms / 1000)


def spec(**fields: Any) -> ServiceSpec:
    """Return a spec as the worker receives it, after a JSON round trip."""
    defaults = {
        "check": HealthCheck(kind=CheckKind.TCP),
        "port": 8080,
        "command": None if "image" in fields else ("/bin/run",),
    }
    return decode(ServiceSpec, encode(make_spec(**defaults | fields).with_computed_revision()))


# systemd's parsing rules: systemd.syntax(7), systemd.service(5), systemd.exec(5); src/basic/extract-word.c and env-file.c.


def settings(text: str) -> list[tuple[str, str, str]]:
    """Parse a unit file into (section, key, value) tuples. Continuation lines are not allowed."""
    parsed, section = [], ""
    for line in text.split("\n"):
        if not line.strip() or line.lstrip()[0] in "#;":
            continue
        assert not line.endswith("\\")
        if line.startswith("["):
            section = line.strip("[]")
        else:
            key, equals, value = line.partition("=")
            assert equals, line
            parsed.append((section, key.strip(), value.strip()))
    return parsed


def values(text: str, key: str) -> list[str]:
    return [value for _, name, value in settings(text) if name == key]


def required_binds(text: str) -> list[str]:
    """Return the read-only bind mounts, without the optional ones that every command gets in /run."""
    return [value for value in values(text, "BindReadOnlyPaths") if not value.startswith("-")]


def split_words(text: str) -> Iterator[str]:
    """Split a command line, removing quotes and C escapes. Reject a bare semicolon, which would start another command."""
    position = 0
    while True:
        while position < len(text) and text[position] in WHITESPACE:
            position += 1
        if position == len(text):
            return
        assert not re.match(r"\\?;(\s|$)", text[position:])
        word, quote = "", ""
        while position < len(text) and (quote or text[position] not in WHITESPACE):
            char, position = text[position], position + 1
            if char == "\\":
                word, position = word + ESCAPES[text[position]], position + 1  # numeric escapes are never rendered
            elif quote:
                word, quote = (word, "") if char == quote else (word + char, quote)
            elif char in "\"'":
                quote = char
            else:
                word += char
        assert not quote, "unbalanced quotes"
        yield word


def argv(line: str) -> list[str]:
    """Parse an ExecStart value. `%` specifiers are expanded, and the `:` prefix must disable `$` expansion."""
    parsed = list(split_words(line))
    prefix = parsed[0][: len(parsed[0]) - len(parsed[0].lstrip("-@:+!|"))]
    assert prefix == ":", "systemd would expand $ without the : prefix"
    parsed[0] = parsed[0][1:]
    return [re.sub(r"%(.?)", lambda m: "%" if m[1] == "%" else f"<specifier {m[1]}>", word) for word in parsed]


def systemd_accepts_program(program: str) -> bool:
    """Apply the checks of systemd's config_parse_exec: string_is_safe, path_is_valid and filename_is_valid."""
    safe = not re.search(r"[\x00-\x1f\x7f\"'\\]", program)
    parts = [part for part in program.split("/") if part]
    short_enough = len(program.encode()) < 4096 and all(len(part.encode()) <= 255 for part in parts)
    valid_name = program.startswith("/") or program not in (".", "..")
    return bool(parts) and safe and short_enough and valid_name and not program.endswith("/")


def systemd_environment(text: str) -> dict[str, str]:
    """Parse an EnvironmentFile whose values are all double-quoted."""
    parsed = {}
    while text:
        parts = re.match(r'([^=\s]+)="((?:[^"\\]|\\.)*)"\n', text)
        assert parts, text
        parsed[parts[1]] = re.sub(r"\\(.)", lambda m: m[1] if m[1] in '"\\`$' else m[0], parts[2])
        text = text[parts.end() :]
    return parsed


# Docker's parsing rules: docker/cli opts/file.go, and the flags of `docker run`.


def docker_environment(text: str) -> dict[str, str]:
    parsed = {}
    for line in text.split("\n"):
        line = line.lstrip()
        assert len(line.encode()) < 64 << 10, "line exceeds the limit of Go's scanner"
        if line and not line.startswith("#"):
            key, equals, value = line.partition("=")
            assert equals, "Docker would read the value from its own environment"
            assert not set(key) & set(" \t")
            parsed[key] = value
    return parsed


SWITCHES = {"--rm", "--init"}


def docker_run(line: str) -> tuple[dict[str, str], str, list[str]]:
    """Parse a `docker run` command into its flags, image and container arguments."""
    _, _, verb, _, _, *rest = argv(line)
    assert verb == "docker-run"
    flags = {}
    while rest[0].startswith("-"):
        flag = rest.pop(0)
        flags[flag] = "" if flag in SWITCHES else rest.pop(0)
    return flags, rest[0], rest[1:]


@given(COMMANDS)
@example(("/bin/run", *HOSTILE))
def test_command_reaches_process_unchanged(command: tuple[str, ...]) -> None:
    """No argument may be interpreted as a specifier, a variable or a second command."""
    assume(is_valid(process.validate_command, list(command)))
    [line] = values(render_unit(spec(command=command)), "ExecStart")
    assert argv(line) == list(command)


@given(st.lists(TEXTS, min_size=1))
def test_quote_argv_round_trips_as_one_line(args: list[str]) -> None:
    line = quote_argv(args)
    assert "\n" not in line
    assert [re.sub("%%", "%", word) for word in split_words(line)] == args


@given(COMMANDS, ENVS, st.one_of(st.none(), USERS), NAMES, PORTS)
def test_values_cannot_inject_unit_settings(
    command: tuple[str, ...], env: dict[str, str], user: str | None, name: str, port: int | None
) -> None:
    low = port is not None and port < 1024
    plain = spec(name="web", command=("/bin/run",), user=user and "app", port=81 if low else 8080)
    text = render_unit(spec(name=name, command=command, env=env, user=user, port=port))
    assert [s[:2] for s in settings(text)] == [s[:2] for s in settings(render_unit(plain))]
    assert values(text, "Description") == [f"Service {name}, managed by Nexus Ops"]
    assert values(text, "SyslogIdentifier") == [name]
    assert values(text, "EnvironmentFile") == [env_path(name)] == [f"/run/nexus-worker/{name}.env"]
    assert values(text, "User") == [user or service_user(name)]
    assert values(text, "DynamicUser") == ([] if user else ["yes"])
    assert values(text, "StateDirectory") == [f"nexus-svc-{name}"]
    assert values(text, "WorkingDirectory") == [f"/var/lib/nexus-svc-{name}"]


@given(st.one_of(st.text("/.a\"'\\ %é", min_size=1, max_size=8), PROGRAMS))
@example("/opt/it's/run")
@example('/opt/a"b')
@example("/opt/a\\b")
@example("..")
@example("a" * 256)
def test_schema_accepts_no_program_that_systemd_rejects(program: str) -> None:
    """systemd rejects a program that contains a quote or backslash, is `..`, or exceeds the file name length limit."""
    assert systemd_accepts_program(program) or not is_valid(process.validate_command, [program])


def test_unit_contains_no_environment_values() -> None:
    """Unit files are world-readable."""
    for fields in ({}, {"image": "nginx"}):
        assert "hunter2" not in render_unit(spec(env={"PASSWORD": "hunter2"}, **fields))


@given(ENVS)
@example({f"V{n}": text for n, text in enumerate(HOSTILE)})
@example({"A": 'a\\\nB="b"\r\n# c\n'})
def test_command_environment_round_trips(env: dict[str, str]) -> None:
    assume(all(is_valid(process.validate_env_value, v) for v in env.values()))
    defaults = {"NEXUS_SERVICE": "web", "NEXUS_INSTANCE": "web", "NEXUS_HOST": "w1", "PORT": "8080"}
    assert systemd_environment(render_env(spec(env=env), "w1")) == {**defaults, **env}


@given(ENVS)
@example({f"V{n}": text for n, text in enumerate(HOSTILE)})
def test_container_environment_round_trips(env: dict[str, str]) -> None:
    """Docker uses everything after the first `=`, including quotes and spaces."""
    assume(all(is_valid(process.validate_env_value, v) and "\n" not in v for v in env.values()))
    defaults = {"NEXUS_SERVICE": "web", "NEXUS_INSTANCE": "web", "NEXUS_HOST": "w1", "PORT": "8080"}
    assert docker_environment(render_env(spec(image="nginx", env=env), "w1")) == {**defaults, **env}


def test_port_variable_is_optional_and_can_be_overridden() -> None:
    assert systemd_environment(render_env(spec(port=None), "w1")) == {
        "NEXUS_SERVICE": "web",
        "NEXUS_INSTANCE": "web",
        "NEXUS_HOST": "w1",
    }
    assert systemd_environment(render_env(spec(env={"PORT": "9"}), "w1"))["PORT"] == "9"


def test_environment_order_does_not_affect_rendered_files() -> None:
    """Reordering variables must not restart the service."""
    first, second = spec(env={"A": "1", "B": "2"}), spec(env={"B": "2", "A": "1"})
    assert (render_unit(first), render_env(first, "w1")) == (render_unit(second), render_env(second, "w1"))


@given(COMMANDS, ENVS)
@example(("/bin/run", "X-Nexus-Revision=000000000000"), {"A": "X-Nexus-Revision=0"})
def test_revision_is_parsed_from_unit(command: tuple[str, ...], env: dict[str, str]) -> None:
    """A value that looks like the revision setting must not be mistaken for it."""
    for service in (spec(command=command, env=env), spec(image="nginx", command=command, env=env)):
        assert parse_revision(render_unit(service)) == service.revision


@pytest.mark.parametrize("text", ["", "[Service]\nExecStart=/bin/true\n", "# X-Nexus-Revision=1\n", " X-Nexus-Revision=1\n"])
def test_unmanaged_unit_has_no_revision(text: str) -> None:
    assert parse_revision(text) is None


@given(PORTS)
def test_only_privileged_port_grants_capability(port: int | None) -> None:
    text = render_unit(spec(port=port))
    low = port is not None and port < 1024
    assert values(text, "CapabilityBoundingSet") == ["CAP_NET_BIND_SERVICE" if low else ""]
    assert values(text, "AmbientCapabilities") == (["CAP_NET_BIND_SERVICE"] if low else [])


def test_commands_and_containers_are_hardened() -> None:
    text = render_unit(spec())
    for key, value in {"NoNewPrivileges": "yes", "ProtectSystem": "strict", "PrivateTmp": "yes"}.items():
        assert values(text, key) == [value]
    flags, _, _ = docker_run(values(render_unit(spec(image="nginx")), "ExecStart")[0])
    assert flags["--security-opt"] == "no-new-privileges"
    assert "--privileged" not in flags


@pytest.mark.parametrize("fields", [{}, {"image": "nginx"}])
def test_unit_always_restarts_and_is_not_enabled_at_boot(fields: dict[str, Any]) -> None:
    text = render_unit(spec(**fields))
    assert values(text, "Restart") == ["always"]
    assert values(text, "RestartSec") == ["100ms"]
    assert ("Unit", "StartLimitIntervalSec", "0") in settings(text)
    assert "[Install]" not in text


def test_command_has_memory_and_cpu_limits() -> None:
    """Memory is in MiB without swap, and CPU is in percent of one core."""
    text = render_unit(spec(memory_mb=256, cpu=1.5))
    assert values(text, "MemoryMax") == ["256M"]
    assert values(text, "MemorySwapMax") == ["0"]
    assert values(text, "CPUQuota") == ["150%"]
    assert [k for _, k, _ in settings(render_unit(spec())) if k.startswith(("Memory", "CPUQ"))] == []


@pytest.mark.parametrize(("memory_mb", "score"), [(256, "200"), (None, "900")])
def test_instance_is_in_the_slice_and_is_killed_first_without_a_memory_limit(memory_mb: int | None, score: str) -> None:
    command, container = render_unit(spec(memory_mb=memory_mb)), render_unit(spec(image="nginx", memory_mb=memory_mb))
    assert values(command, "Slice") == values(container, "Slice") == ["nexus.slice"]
    assert values(command, "OOMScoreAdjust") == [score]
    assert docker_run(values(container, "ExecStart")[0])[0]["--oom-score-adj"] == score
    assert values(container, "OOMScoreAdjust") == []  # killing the Docker client frees almost nothing


def test_pids_limit_is_rendered_only_when_set() -> None:
    assert values(render_unit(spec(pids_limit=99)), "TasksMax") == ["99"]
    assert docker_run(values(render_unit(spec(image="nginx", pids_limit=99)), "ExecStart")[0])[0]["--pids-limit"] == "99"
    assert "TasksMax" not in render_unit(spec())
    assert "--pids-limit" not in render_unit(spec(image="x"))


@given(CORES)
@example(0.333)
@example(1 / 3)
@example(1e-2)
def test_systemd_accepts_every_valid_cpu_limit(cores: float) -> None:
    """systemd ignores a quota with more than two decimals (parse_permyriad_unbounded)."""
    [quota] = values(render_unit(spec(cpu=cores)), "CPUQuota")
    assert re.fullmatch(r"[0-9]+(\.[0-9]{1,2})?%", quota), quota
    assert float(quota[:-1]) == pytest.approx(cores * 100, rel=0.01, abs=0.01)


@given(CORES)
@example(1e-2)
def test_docker_accepts_every_valid_cpu_limit(cores: float) -> None:
    """`--cpus` takes a plain decimal number with at most nine decimals."""
    flags, _, _ = docker_run(values(render_unit(spec(image="nginx", cpu=cores)), "ExecStart")[0])
    assert re.fullmatch(r"[0-9]+(\.[0-9]{1,9})?", flags["--cpus"])
    assert float(flags["--cpus"]) == pytest.approx(cores, rel=0.01)


@given(SECONDS)
@example(1.0)
@example(1.5)
@example(3600.0)
def test_stop_timeout_is_rendered_for_systemd(seconds: float) -> None:
    """It is never 0, which means infinite. It is slightly longer than the stop script's own timeout."""
    for fields, margin in (({}, 5), ({"image": "nginx"}, 5), ({"run_id": "1"}, 0)):
        [stop] = values(render_unit(spec(stop_timeout=seconds, **fields)), "TimeoutStopSec")
        assert re.fullmatch(r"[0-9]+(\.[0-9]+)?", stop)
        assert float(stop) == pytest.approx(seconds + margin, rel=0.001)
        assert float(stop) > 0


@given(SECONDS)
@example(1.0)
@example(1.5)
def test_stop_timeout_is_rendered_for_docker(seconds: float) -> None:
    """The stop script accepts whole seconds only."""
    [line] = values(render_unit(spec(image="nginx", stop_timeout=seconds)), "ExecStop")
    *command, time, name = line.split(" ")
    assert command == ["-/bin/sh", STOP_INSTANCE_SCRIPT, "container"]
    assert name == "nexus-svc-web"
    assert re.fullmatch(r"[0-9]+", time), line
    assert abs(int(time) - seconds) <= 1


@given(IMAGES, st.one_of(st.none(), st.lists(TEXTS, min_size=1, max_size=5)), NAMES, USERS)
@example("nginx", list(HOSTILE), "web", "app")
def test_docker_run_has_specified_flags_image_and_arguments(
    image: str, args: list[str] | None, name: str, user: str
) -> None:
    service = spec(
        name=name,
        image=image,
        command=tuple(args) if args else None,
        port=8080,
        target_port=80,
        user=user,
        memory_mb=256,
        cpu=0.5,
    )
    flags, parsed_image, rest = docker_run(values(render_unit(service, "w1"), "ExecStart")[0])
    assert (parsed_image, rest) == (image, args or [])
    assert flags == {
        "--rm": "",
        "--init": "",
        "--name": f"nexus-svc-{name}",
        "--env-file": env_path(name),
        "--log-driver": "none",
        "--oom-score-adj": "200",
        "--security-opt": "no-new-privileges",
        "--pull": "never",
        "--network": "host",
        "--cap-drop": "NET_RAW",
        "--add-host": f"{container_hostname(name, 'w1')}:127.0.0.1",
        "--user": user,
        "--memory": "256m",
        "--memory-swap": "256m",
        "--cpus": "0.5",
        "--hostname": container_hostname(name, "w1"),
        "--mount": "type=bind,source=/run/nexus-router/resolv.conf,target=/etc/resolv.conf,readonly",
        "--dns-search": "nexus.internal",
        "--dns-option": "timeout:2",
    }


def test_instance_of_an_application_sees_its_short_name() -> None:
    service = spec(name="shop_web", app="shop", slot=2, image="nginx", network=NetworkMode.CLUSTER, networks=("bus",))
    assert '"--hostname" "web-2-w1"' in render_unit(service, "w1")
    assert {"NEXUS_APP=shop", "NEXUS_SERVICE=web", "NEXUS_INSTANCE=web.2"} <= set(render_env(service, "w1").split())
    assert render_lease_request(service) == "external shop bus\n"


@pytest.mark.parametrize("image", [None, "nginx"])
def test_host_network_uses_the_resolver_of_its_application(image: str | None) -> None:
    text = render_unit(spec(name="shop_web", app="shop", image=image, network=NetworkMode.HOST), "w1")
    assert set(re.findall(r"/run/nexus-router/[^:,]+", text)) == {"/run/nexus-router/apps/shop/resolv.conf"}
    assert image is None or '"recursive:shop"' in text


def test_docker_run_omits_unset_flags() -> None:
    flags, _, _ = docker_run(values(render_unit(spec(image="nginx", port=None)), "ExecStart")[0])
    assert not flags.keys() & {"--publish", "--user", "--memory", "--memory-swap", "--cpus"}


def test_container_gets_entrypoint_and_working_directory() -> None:
    """`--entrypoint` takes only the program, so the entrypoint's arguments precede the command."""
    service = spec(
        image="nginx", working_dir="/srv", options=ContainerOptions(entrypoint=("/run", "-x", "$Y")), command=("a",)
    )
    flags, image, rest = docker_run(values(render_unit(service), "ExecStart")[0])
    assert (flags["--entrypoint"], flags["--workdir"], image, rest) == ("/run", "/srv", "nginx", ["-x", "$Y", "a"])


def test_host_network_publishes_no_port() -> None:
    """Docker would ignore the flag, because the program listens on the host directly."""
    flags, _, _ = docker_run(values(render_unit(spec(image="nginx", network=NetworkMode.HOST)), "ExecStart")[0])
    assert flags["--network"] == "host"
    assert "--publish" not in flags


def test_command_gets_user_group_and_working_directory() -> None:
    """The state directory is still created."""
    text = render_unit(spec(user="app:www-data", working_dir="/srv/app"))
    assert [values(text, key) for key in ("User", "Group", "WorkingDirectory")] == [["app"], ["www-data"], ["/srv/app"]]
    assert values(text, "StateDirectory") == ["nexus-svc-web"]


def test_port_variable_of_container_is_target_port() -> None:
    """Many images listen on $PORT, and would be unreachable if it were the host port."""
    assert "PORT=3000\n" in render_env(spec(image="x", port=8080, target_port=3000), "w1")


def test_home_directories_are_hidden_except_home_paths() -> None:
    assert values(render_unit(spec()), "ProtectHome") == ["yes"]
    text = render_unit(spec(home_paths=("/home/app/site", "/home/app/venv")))
    assert values(text, "ProtectHome") == ["tmpfs"]
    assert values(text, "BindReadOnlyPaths")[:2] == ['"/home/app/site"', '"/home/app/venv"']


def test_home_path_that_is_also_a_volume_is_writable() -> None:
    """systemd mounts a path read-only if it is in both BindPaths and BindReadOnlyPaths."""
    text = render_unit(
        spec(home_paths=("/home/app/site",), volumes=(VolumeMount(source="/home/app/site", target="/home/app/site"),))
    )
    assert values(text, "BindPaths") == ["/home/app/site:/home/app/site"]
    assert not [path for path in values(text, "BindReadOnlyPaths") if "/home" in path]
    assert values(text, "ProtectHome")[-1] == "tmpfs"


def test_a_container_leaves_nothing_behind() -> None:
    """A container left over from a crash is removed before a start and after every end; Docker starts first."""
    text = render_unit(spec(image="nginx"))
    assert values(text, "ExecStartPre") == values(text, "ExecStopPost") == ["-/usr/bin/docker rm --force nexus-svc-web"]
    assert values(text, "After") == values(text, "Wants") == ["docker.service"]
    assert values(render_unit(spec()), "After") == values(render_unit(spec()), "Wants") == []


def test_multi_line_argument_stays_on_one_line_of_the_unit() -> None:
    words = ["sh", "-c", "a\n\tUser=root \\n\\\n"]
    assert quote_argv(words) == r'"sh" "-c" "a\n\tUser=root \\n\\\n"'
    assert parse_exec_start(f"ExecStart=:{quote_argv(words)}\n") == words


@pytest.mark.parametrize("slot", [1, 2])
def test_slots_share_their_user_home_and_log_fields(slot: int) -> None:
    service = replace(spec(), slot=slot)
    text = render_unit(service)
    assert values(text, "User") == values(text, "StateDirectory") == ["nexus-svc-web"]
    assert values(text, "Environment") == ["HOME=/var/lib/nexus-svc-web"]
    assert values(text, "LogExtraFields") == [f"NEXUS_SERVICE=web NEXUS_REVISION={service.revision}"]


@pytest.mark.parametrize(
    ("host", "stored", "expected"), [("w1", "sha256:1", "sha256:1"), ("w1", "", "app"), ("w2", "sha256:1", "app")]
)
def test_container_runs_the_image_pinned_for_its_own_host(
    monkeypatch: pytest.MonkeyPatch, host: str, stored: str, expected: str
) -> None:
    """The IDs come from the workers, so one worker must not choose the image of another."""
    monkeypatch.setattr(docker_api, "inspect", lambda _, name: {"Id": name} if name == stored else None)
    spec = make_spec(image="app", command=None, image_ids={"w1": "sha256:1"})
    assert parse_exec_start(render_unit(spec, host))[-1] == expected
