"""Test that secrets in a program's output are masked before they are written to Consul."""

import json
import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import quote

import pytest

from nexus_agents.worker.files import secret_masking, staging
from nexus_agents.worker.health.exec_checks import make_result
from nexus_agents.worker.health.failure_reason import MAX_REASON_LENGTH, explain, read_log


@pytest.fixture(autouse=True)
def secrets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(secret_masking, "RUNTIME_DIR", str(tmp_path))
    variables, files = {"DB": "hunter 2/@x"}, {"KEY": "{\n  first\n  second\n}\n"}
    values = json.dumps({"values": variables | files}).encode()
    staging.install(staging.InstanceFiles(values, variables, files), "web", str(tmp_path))


@pytest.mark.parametrize(
    ("printed", "expected"),
    [
        ("bad: hunter 2/@x", "bad: ***"),
        ("pg://a:hunter%202%2F%40x@db", "pg://a:***@db"),
        ("{second}", "{***}"),
        ("ter 2/@x is bad", "*** is bad"),
        ("." * (MAX_REASON_LENGTH - 6) + "hunter 2/@x", "." * (MAX_REASON_LENGTH - 6) + "***"),
    ],
)
def test_logs_and_checks_are_masked(printed: str, expected: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: SimpleNamespace(stdout=json.dumps({"MESSAGE": printed})))
    assert explain(read_log("web")).text == expected
    assert make_result("web", 1, printed).output == f"{expected} (exited with code 1)"


ENCODERS: dict[str, Callable[[str], str]] = {
    "repr": repr,
    "ascii": ascii,
    "bytes": lambda value: repr(value.encode())[1:],
    "json": json.dumps,
    "json-utf8": lambda value: json.dumps(value, ensure_ascii=False),
    "json-go": lambda value: json.dumps(value).replace("&", r"\u0026"),
    "json-php": lambda value: json.dumps(value).replace("/", r"\/"),
    "repr-in-json": lambda value: json.dumps(repr(value)[1:-1]),
    "url-partial": lambda value: quote(value, safe="!'&"),
    "url-lowercase": lambda value: quote(value).lower(),
    "shell": shlex.quote,
}


@pytest.mark.parametrize("encoder", ENCODERS)
@pytest.mark.parametrize("secret", ["pa\\s's\"w/o&r!d\tx", "pä€ss😀 word", "\\\\start%end\\"])
def test_escaped_secrets_are_masked(secret: str, encoder: str) -> None:
    assert secret_masking.mask_secrets(f"bad: {ENCODERS[encoder](secret)}", [secret])[5:].strip("'\"") == "***"
