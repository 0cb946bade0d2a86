"""The import accepts every spelling of a value that Compose or a shell accepts."""

from __future__ import annotations

from typing import Any

import pytest
import yaml

from fabfile.onboarding.importers.convert import convert_files
from fabfile.onboarding.importers.model import ProjectFiles
from fabfile.onboarding.importers.writer import render_value


def convert(name: str, text: str) -> dict[str, Any]:
    return dict(yaml.safe_load(convert_files({name: text}, ProjectFiles(), {}).text)["services"])


@pytest.mark.parametrize(
    ("written", "plain"),
    [
        ("cpus: .5", "cpus: 0.5"),
        ("cpus: 5e-1", "cpus: 0.5"),
        ("cpus: ${C:-.5}", "cpus: ${C:-0.5}"),
        (
            "deploy: {replicas: +2, resources: {limits: {cpus: '1.'}}}",
            "deploy: {replicas: 2, resources: {limits: {cpus: 1}}}",
        ),
        ("mem_limit: 524288k", "mem_limit: 512M"),
        ("mem_limit: 536870912b", "mem_limit: 512M"),
        ("mem_limit: .5GiB", "mem_limit: 512M"),
        ("shm_size: 65536 kB", "shm_size: 64M"),
        ("pids_limit: 1_000", "pids_limit: 1000"),
        ("ulimits: {nofile: {soft: 0x400, hard: 65_536}}", "ulimits: {nofile: {soft: 1024, hard: 65536}}"),
        ("ports: [8080:80/TCP, 53:53/Udp]", "ports: [8080:80, 53:53/udp]"),
        ("ports: ['::1:81:81']", "ports: ['[::1]:81:81']"),
        ("expose: [9000/TCP]", "expose: [9000]"),
        ("read_only: y", "read_only: true"),
        ("init: Y", "init: true"),
        ("volumes: [{type: volume, source: a, target: /a, read_only: y}]", "volumes: ['a:/a:ro']"),
        ("stop_grace_period: .5m", "stop_grace_period: 30s"),
        ("healthcheck: {test: x, timeout: 2000000us}", "healthcheck: {test: x, timeout: 2s}"),
        ("devices: [{source: /dev/a, target: /dev/b, permissions: r}]", "devices: ['/dev/a:/dev/b:r']"),
    ],
)
def test_compose_spelling_gives_the_same_service(written: str, plain: str) -> None:
    result, expected, empty = (
        convert("compose.yml", f"services:\n  a:\n    image: x\n    {line}\n") for line in (written, plain, "")
    )
    assert result == expected != empty


def test_value_of_several_lines_is_imported() -> None:
    text = 'services: {a: {image: x, environment: {A: "hi 😀\\nthere"}}}'
    assert convert("compose.yml", text)["a"]["env"] == {"A": "hi 😀\nthere"}


def test_size_without_a_unit_counts_bytes() -> None:
    assert "shm_size" not in convert("compose.yml", "services: {a: {image: x, shm_size: 65536}}")["a"]


@pytest.mark.parametrize("text", ["hi 😀\nthere", "😀\u00a0\u2028\x85\x7f", "\U000e0067\t\\"])
def test_written_string_reads_back(text: str) -> None:
    assert yaml.safe_load(render_value(text)) == text


@pytest.mark.parametrize(
    ("line", "command"),
    [
        ("python w.py # the worker's jobs, --port 81", ["python", "w.py"]),
        ("python w.py a#b '# c' \\#d", ["python", "w.py", "a#b", "# c", "#d"]),
        ("python w.py '*.cfg' \\?", ["python", "w.py", "*.cfg", "?"]),
        ("python w.py *.cfg # all", ["sh", "-c", "exec python w.py *.cfg"]),
        ("python ~/w.py", ["sh", "-c", "exec python ~/w.py"]),
        ("python w[12].py", ["sh", "-c", "exec python w[12].py"]),
    ],
)
def test_procfile_line_runs_as_in_a_shell(line: str, command: list[str]) -> None:
    worker = convert("Procfile", f"worker: {line}\nrelease: {line}\n")["worker"]
    assert (worker["command"], worker["release"], worker.get("port")) == (command, command, None)


@pytest.mark.parametrize(("variable", "port"), [("${PORT}", 5000), ("${PORT:-8000}", 5000), ("$PORTAL", None)])
def test_process_that_uses_the_port_variable_gets_a_port(variable: str, port: int | None) -> None:
    assert convert("Procfile", f"api: gunicorn -b :{variable} app:app")["api"].get("port") == port
