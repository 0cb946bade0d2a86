"""Find the level that a line names, in Python and with PCRE, which journalctl uses."""

from __future__ import annotations

import subprocess

import pytest

from fabfile.session.ssh.log_levels import PRIORITIES, named_priority, priority_pattern
from tests.support.platforms import skip_unless_linux

LINES = {
    "ERROR:root:no such table": "err",
    "2027-01-08 12:00:01,123 ERROR django.request Internal Server Error: /api/tags": "err",
    "[2027-01-08 12:00:01 +0000] [7] [CRITICAL] WORKER TIMEOUT (pid:8)": "crit",
    "E, [2027-01-08T12:00:01.123 #1] ERROR -- : boom": "err",
    "[2027-01-08 12:00:01] production.ERROR: boom": "err",
    "2027/01/08 12:00:01 [error] 29#29: open() failed": "err",
    "[Fri Jan 08 12:00:01 2027] [php:warn] [pid 9] boom": "warning",
    'time=2027-01-08T12:00:01Z level=error msg="boom"': "err",
    '{"level":"error","msg":"boom"}': "err",
    '{"time": 1, "severity": "WARNING"}': "warning",
    '{"level":50,"time":1}': "err",
    "\x1b[31mERROR\x1b[0m boom": "err",
    "Traceback (most recent call last):": "err",
    '  File "/app/views.py", line 12, in boom': "err",
    "Error: No such container: nexus-svc-web.2": "debug",
    "django.db.utils.OperationalError: database is locked": "err",
    "panic: runtime error": "crit",
    "2027-01-08 12:00:01.123 UTC [77] FATAL:  password authentication failed": "crit",
    "INFO found no ERROR in the file": "info",
    '{"level":"info","msg":"ERROR is a word"}': "info",
    '198.18.0.1 - - "GET /ERROR HTTP/1.1" 200 12': "debug",
    '198.18.0.1 - - "GET /error?level=error HTTP/1.1" 200 12': "debug",
    "0 errors, 0 warnings; LOG_ERROR=1": "debug",
}


@pytest.mark.parametrize(("line", "level"), LINES.items())
def test_first_named_level_counts(line: str, level: str) -> None:
    assert PRIORITIES[named_priority(line)] == level


@pytest.mark.parametrize(
    ("lowest", "grep"), [("crit", ""), ("err", ""), ("warning", ""), ("err", "table|boom"), ("alert", "")]
)
def test_pattern_for_the_hosts_selects_the_same_lines(lowest: str, grep: str) -> None:
    skip_unless_linux()
    argv = ["grep", "--perl-regexp", priority_pattern(lowest, grep)]
    found = subprocess.run(argv, input="\n".join(LINES), capture_output=True, text=True, check=False)
    severe = [line for line, level in LINES.items() if PRIORITIES.index(level) <= PRIORITIES.index(lowest)]
    assert (found.stdout.splitlines(), found.stderr) == ([s for s in severe if any(w in s for w in grep.split("|"))], "")
