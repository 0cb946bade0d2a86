"""Tests for normalizing services.yml: other tools' syntax, variables, env files and merge keys."""

from __future__ import annotations

import contextlib
import json
from collections import ChainMap
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from fabfile.common.errors import InputError
from fabfile.common.resources import RESOURCES_DIR
from fabfile.config.model.service import Service, desired_services
from fabfile.config.services import parser
from fabfile.config.yaml.document import parse_yaml
from nexus_agents.protocol.spec import Replicas

SOURCE = Path("/ops/services.yml")
ENVIRONMENT = {
    "TAG": "1.2",
    "PORT": "8080",
    "N": "3",
    "PW": "a b'$HOME ${TAG}",
    "YES": "yes",
    "ODD": "x\ry",
    "LIST": "[a, b]",
}
FILES = {
    ".env": b"TAG=9\nZONE=north\n",
    "app.env": b"A=1\nB='x y'\nC=$PW\n",
    "more.env": b"A=2\nPW\n",
    "bad.env": b"A='secret\x1b\nlines'\nGONE\n",
    "lines.env": b"A='one\r\ntwo'\r\n",
    "web.env": b"A=b",
    "worse.env": b"A=1\nB='secret",
}


def read(name: str) -> bytes:
    if name == "directory":
        raise IsADirectoryError(21, "Is a directory", name)
    if name not in FILES:
        raise FileNotFoundError(2, "No such file or directory", name)
    return FILES[name]


def parse(text: str, environment: Mapping[str, str] = ENVIRONMENT) -> parser.Services:
    return parser.parse_services(text, SOURCE, read, environment)


def web(entry: str) -> Service:
    """Parse `entry` as the service `web`."""
    return parse(f"services:\n  web: {entry}\n").service("web")


def parse_errors(text: str, environment: Mapping[str, str] = ENVIRONMENT) -> list[str]:
    with pytest.raises(InputError) as caught:
        parse(text, environment)
    assert all(error.isprintable() for error in caught.value.problems)
    return [error.removeprefix("services.yml:") for error in caught.value.problems]


@pytest.mark.parametrize(
    ("written", "equivalent"),
    [
        ("{image: x, memory: 512m}", "{image: x, memory: 512}"),
        ("{image: x, memory: 4g}", "{image: x, memory: 4096}"),
        ("{image: x, memory: 512MB}", "{image: x, memory: 512}"),
        ("{image: x, memory: 1.5GiB}", "{image: x, memory: 1536}"),
        ('{image: x, memory: "512"}', "{image: x, memory: 512}"),
        ('{image: x, cpu: "0.50"}', "{image: x, cpu: 0.5}"),
        ('{image: x, port: "8080", target_port: "80"}', "{image: x, port: 8080, target_port: 80}"),
        ('{image: x, replicas: {min: "1", max: 2, cpu: "50"}}', "{image: x, replicas: {min: 1, max: 2, cpu: 50}}"),
        ('{image: x, stop_timeout: "60"}', "{image: x, stop_timeout: 60}"),
        ("{image: x, stop_timeout: 1m30s}", "{image: x, stop_timeout: 90}"),
        ("{image: x, stop_timeout: 1m0.5s500ms}", "{image: x, stop_timeout: 61}"),
        ("{image: x, env: [A=b, B=c=d, C=]}", "{image: x, env: {A: b, B: c=d, C: ''}}"),
        ("{image: x, env: [TAG, ZONE]}", '{image: x, env: {TAG: "1.2", ZONE: north}}'),
        ("{image: x, args: serve --port 80 'a b'}", "{image: x, args: [serve, --port, 80, a b]}"),
        ("{image: x, command: [-v, 2]}", "{image: x, args: [-v, 2]}"),
        ("{image: x, command: -v 2}", "{image: x, args: [-v, 2]}"),
        ("{image: x, command: []}", "{image: x}"),
        ("bundle exec puma -p 80", "[bundle, exec, puma, -p, 80]"),
        ("bundle exec puma -p ${PORT}", "[bundle, exec, puma, -p, 8080]"),
        ("{image: x, env: {discovery.type: single-node}}", "{image: x, env: [discovery.type=single-node]}"),
        ("\n    command: >\n      run\n      it", "{command: run it}"),
        ("\n    command: run\n    env:\n      A: |\n        b", "{command: run, env: {A: b}}"),
    ],
)
def test_equivalent_syntax_gives_same_service_and_revision(written: str, equivalent: str) -> None:
    """Covers the value formats of Compose, Kamal, Nomad and Procfiles."""
    assert web(written) == web(equivalent)
    assert web(written).revision == web(equivalent).revision


def test_variables_are_interpolated_without_reparsing_yaml() -> None:
    """The environment overrides .env, and numeric keys convert the result to a number."""
    service = web(
        '{image: "x:${TAG}", port: "${PORT}", replicas: "${N}", labels: {zone: "${ZONE}"}, cpu: "${CPU:-0.5}",'
        ' env: {A: "${YES}", B: "${LIST}", C: $HOME, D: "$$HOME", E: "${PW}"},'
        ' args: ["${PW}", "a${N}"]}'
    )
    assert (service.image, service.port, service.replicas, service.cpu) == ("x:1.2", 8080, Replicas(min=3, max=3), 0.5)
    assert service.labels == {"zone": "north"}
    assert service.env == {"A": "yes", "B": "[a, b]", "C": "$HOME", "D": "$HOME", "E": ENVIRONMENT["PW"]}
    assert service.command == (ENVIRONMENT["PW"], "a3")


def test_variable_in_command_string_stays_one_argument() -> None:
    assert web("run --pw=${PW} \"${PW}\" '${N}'").command == ("run", f"--pw={ENVIRONMENT['PW']}", ENVIRONMENT["PW"], "3")
    assert web("{image: x, args: '--pw ${PW}'}").command == ("--pw", ENVIRONMENT["PW"])


def test_shell_variables_are_not_interpolated() -> None:
    assert web('[sh, -c, "echo $HOME $(id) $${HOME}"]').command == ("sh", "-c", "echo $HOME $(id) ${HOME}")


def test_env_overrides_env_files_and_later_files_win() -> None:
    from_file = {"A": "1", "B": "x y", "C": ENVIRONMENT["PW"]}
    assert web("{image: x, env_file: app.env}").env == from_file
    assert web("{image: x, env_file: [app.env, more.env], env: {B: z}}").env == {
        **from_file,
        "A": "2",
        "PW": ENVIRONMENT["PW"],
        "B": "z",
    }
    assert web("{image: x, env_file: [app.env], env: [A=3]}").env == {**from_file, "A": "3"}


def test_secret_overrides_same_name_in_env_file() -> None:
    """A password may stay in the file without being published to Consul."""
    for secrets in ("[A, C]", "{A: A, C: OTHER}"):
        service = web(f"{{image: x, env_file: app.env, secrets: {secrets}}}")
        assert (service.env, set(service.secrets)) == ({"B": "x y"}, {"A", "C"})


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        ("{command: x, env_file: no.env}", ["env_file: no.env not found; paths are relative to this file"]),
        ("{command: x, env_file: directory}", ["env_file: directory cannot be read: is a directory"]),
        ("{command: x, env_file: [app.env, ~/x]}", ["env_file[1]: ~/x must be absolute or relative to this file"]),
        ("{command: x, env_file: {path: x}}", ["env_file: must be a string, not a mapping"]),
        ("{command: x, env_file: worse.env}", ["env_file: worse.env line 2: unclosed quote"]),
        (
            "{command: x, env_file: bad.env}",
            [
                "env.A: bad.env:1: its value contains a control character",
                "env.GONE: bad.env:3: has no value, and is not set in your environment",
            ],
        ),
        (
            "{command: x, env: [A, {B: c}, X=1, X=2]}",
            [
                "env.A: has no value, and is not set in your environment or in the .env next to this file; use A=VALUE",
                "env[1]: is not of the form NAME=value; for a mapping, omit the dashes: NAME: value",
                "env[3]: X is listed twice",
            ],
        ),
        (
            "{command: x, env: {clear: {A: b}, secret: [C]}}",
            ["env.clear: is Kamal syntax; put variables directly under env", "env.secret: is Kamal syntax"],
        ),
        ('{image: "x:${NO}"}', ["image: NO is not set; set it in your environment or in .env next to this file"]),
        ('{image: "x:${ODD}"}', ['image: the value of "x:${ODD}" is not an image']),
        ('{image: x, env: {A: "${ODD}"}}', ['env.A: the value of "${ODD}" contains a control character']),
        ("{image: x, env: [ODD]}", ["env.ODD: the value of ODD contains a control character"]),
        ('{image: x, port: "${YES}"}', ['port: the value of "${YES}" is not a port']),
    ],
)
def test_env_errors_do_not_leak_values(entry: str, expected: list[str]) -> None:
    errors = [error.removeprefix("2: services.web.") for error in parse_errors(f"services:\n  web: {entry}\n")]
    assert len(errors) == len(expected), errors
    assert [error[: len(prefix)] for error, prefix in zip(errors, expected, strict=True)] == expected
    assert not any("secret" in error and "Kamal" not in error for error in errors)


def test_value_in_an_env_file_can_have_several_lines() -> None:
    assert web("{image: x, env_file: lines.env}").env == {"A": "one\ntwo"}


MERGED = """\
x-logging: {anything: [goes, here]}
x-app: &app
  image: app:1
  env: &env {A: b}
  memory: 5M
services:
  web:
    <<: *app
    port: 8080
    memory: 64M
  worker:
    <<: [{memory: 32M}, *app]
    env: {<<: *env, C: d}
"""


def test_merge_keys_and_extension_keys_are_supported() -> None:
    """Top-level `x-…` keys are ignored. Explicit keys override merged ones, and earlier merges override later ones."""
    services = parse(MERGED)
    assert (services.service("web").memory_mb, services.service("web").env, services.service("web").port) == (
        64,
        {"A": "b"},
        8080,
    )
    assert (services.service("worker").memory_mb, services.service("worker").env) == (32, {"A": "b", "C": "d"})


def test_error_in_merged_value_points_to_its_definition() -> None:
    errors = parse_errors(MERGED.replace("    memory: 64M\n", ""))
    assert [error.partition(" is not")[0] for error in errors] == ["5: services.web.memory: 5M"]


KEYS = st.sampled_from(["a", "b", "c"])
NODES = st.recursive(st.just("x"), lambda node: st.dictionaries(KEYS, node, max_size=3), max_leaves=8)


@given(st.lists(st.tuples(st.lists(st.integers(0, 5), max_size=3), NODES), min_size=1, max_size=6))
@example([([], {"a": "x"}), ([0], {"a": {}}), ([0, 1], "x")])
def test_own_keys_and_earlier_merges_take_precedence(parts: list[tuple[list[int], Any]]) -> None:
    """This is YAML's rule. PyYAML 6.0.5 breaks it if a merged mapping has itself merged an earlier one."""
    lines, expected = [], {}
    for n, (merges, mapping) in enumerate(parts):
        aliases = [f"*m{m}" for m in merges if m < n]
        mapping = mapping if isinstance(mapping, dict) else {}
        body = ", ".join([*([f"<<: [{', '.join(aliases)}]"] if aliases else []), json.dumps(mapping)[1:-1]]).strip(", ")
        lines.append(f"k{n}: &m{n} {{{body}}}")
        expected[f"k{n}"] = dict(ChainMap(mapping, *(expected[f"k{m}"] for m in merges if m < n)))
    assert parse_yaml("\n".join(lines), merges=True).value == expected


SHIPPED = (RESOURCES_DIR / "docs/examples/services.yml").read_text() + MERGED.replace("services:", "x-s:")
FRAGMENTS = [
    "",
    "${",
    "}",
    "$$",
    "${TAG}",
    "${NO}",
    "<<: *app",
    "*env",
    "&app ",
    "'",
    "- ",
    "\n",
    ": ",
    "x-",
    "[A, B=c]",
    "{",
]
EDITS = st.lists(st.tuples(st.integers(0, len(SHIPPED)), st.integers(0, 30), st.sampled_from(FRAGMENTS)), max_size=4)


@given(EDITS)
def test_corrupted_file_parses_deterministically_or_raises_input_error(edits: list[tuple[int, int, str]]) -> None:
    text = SHIPPED
    for offset, length, fragment in edits:
        text = text[:offset] + fragment + text[offset + length :]
    with contextlib.suppress(InputError):
        assert desired_services(parse(text)) == desired_services(parse(text))
