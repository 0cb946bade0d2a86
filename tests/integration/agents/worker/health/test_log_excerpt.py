"""Selecting the log lines that explain a failure."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from nexus_agents.__main__ import main
from nexus_agents.worker.files import staging
from nexus_agents.worker.health.log_excerpt import MAX_LINES, select_excerpt

TRACEBACK = ("Traceback (most recent call last):", '  File "app.py", line 1, in <module>', "ImportError: no x")
GUNICORN = (
    *("[7] [ERROR] Exception in worker process", *TRACEBACK, "[7] [INFO] Worker exiting (pid: 7)") * 3,
    *(*TRACEBACK[:2], "gunicorn.errors.HaltServer: <HaltServer 'Worker failed to boot.' 3>"),
    "[1] [ERROR] Worker (pid:7) exited with code 3",
    "[1] [INFO] Handling signal: term",
)
NODE = ("/app/a.js:1", "a.b", "  ^", "TypeError: a is undefined", "    at main (/app/a.js:1:3)")
GO = ("panic: no config", "goroutine 1 [running]:", *("main.load()", "\t/app/main.go:2 +0x2c") * 200)


@pytest.mark.parametrize(
    ("output", "lines", "headline"),
    [
        (GUNICORN, TRACEBACK, TRACEBACK[-1]),
        (("up", *NODE, "    at run (node:internal/main:1:1)", "", "Node.js v20.1.0"), NODE, NODE[3]),
        (("up", *GO), GO[:11], GO[0]),
        ((*TRACEBACK, *["[1] ok"] * 30, "FATAL: disk full"), (*TRACEBACK, "FATAL: disk full"), "FATAL: disk full"),
        (("cannot bind", "bye"), ("cannot bind", "bye"), "cannot bind"),
        ((), (), ""),
        (("listening", "nexus-svc-web.2"), ("listening",), "listening"),
    ],
    ids=["gunicorn", "node", "go", "handled exception", "no stack", "empty", "stopped container"],
)
def test_excerpt_shows_the_cause_once(output: tuple[str, ...], lines: tuple[str, ...], headline: str) -> None:
    excerpt = select_excerpt(output)
    assert (excerpt.lines, excerpt.headline) == (lines, headline)


def test_deep_chained_traceback_keeps_both_exceptions() -> None:
    program = "a = lambda: b()\nb = lambda: a()\ntry: {}['KEY']\nexcept KeyError: a()"
    stderr = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False).stderr
    lines = select_excerpt(stderr.splitlines()).lines
    assert (lines[0], lines[-1].partition(":")[0]) == ("KeyError: 'KEY'", "RecursionError")
    assert len(lines) <= MAX_LINES


def test_subcommand_prints_the_masked_error_of_the_revision(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The last run was stopped before it failed, and journald encodes the colored line as bytes."""
    messages = [list(b"\x1b[31mError: bad password hunter2\x1b[0m"), "starting"]
    entries = "\n".join(json.dumps({"MESSAGE": text, "_SYSTEMD_INVOCATION_ID": n}) for n, text in enumerate(messages))
    (tmp_path / "journalctl").write_text(f"#!/bin/sh\ncase $* in *web.2.service*REVISION=r2' '*) echo '{entries}' ;; esac")
    (tmp_path / "journalctl").chmod(0o755)
    (tmp_path / "default").mkdir()
    (tmp_path / "default/web.secrets-1").write_text('{"values": {"DB": "hunter2"}}')
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(staging, "UPLOAD_DIR", str(tmp_path))
    assert main(["failure-log", "web.2", "r2"]) == 0
    assert capsys.readouterr().out == "Error: bad password ***\n"


@pytest.mark.parametrize(
    ("message", "expected"),
    [(list(b"Error: hunter\x1b[1;36m2\x1b[0m"), "Error: ***\n"), ("Error: a\u2028b", "Error: a\nb\n")],
    ids=["color inside a secret", "line separator"],
)
def test_subcommand_handles_special_characters(
    message: object, expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "journalctl").write_text(f"#!/bin/sh\necho '{json.dumps({'MESSAGE': message}, ensure_ascii=False)}'")
    (tmp_path / "journalctl").chmod(0o755)
    (tmp_path / "default").mkdir()
    (tmp_path / "default/web.secrets-1").write_text('{"values": {"DB": "hunter2"}}')
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(staging, "UPLOAD_DIR", str(tmp_path))
    assert main(["failure-log", "web", "r2"]) == 0
    assert capsys.readouterr().out == expected


def test_only_the_start_of_a_long_line_is_searched() -> None:
    assert not select_excerpt([".rb:1:in " * 400 + "(RuntimeError)"]).has_error


def test_release_command_shows_the_masked_end_of_its_last_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    deep = (TRACEBACK[0], *[TRACEBACK[1]] * 60)
    runs = [(*deep, "OSError: an earlier attempt", "with more lines"), (*deep, "ValueError: hunter2")]
    entries = "\n".join(json.dumps({"MESSAGE": m, "_SYSTEMD_INVOCATION_ID": n}) for n, run in enumerate(runs) for m in run)
    (tmp_path / "journalctl").write_text(
        f"#!/bin/sh\ncase $* in *=nexus-release-web.service*=r2' '*) echo '{entries}' ;; esac"
    )
    (tmp_path / "journalctl").chmod(0o755)
    (tmp_path / "default").mkdir()
    (tmp_path / "default/web.secrets-1").write_text('{"values": {"DB": "hunter2"}}')
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(staging, "UPLOAD_DIR", str(tmp_path))
    assert main(["failure-log", "web.release", "r2"]) == 0
    assert capsys.readouterr().out.endswith("ValueError: ***\n")
