"""Run outbound network calls in a subprocess.

The subprocess sends notifications, pings the heartbeat URL and fetches certificates. A remote server therefore cannot
block the agent: the subprocess is killed after `TIMEOUT` seconds. The task is passed as JSON on stdin, so that no secret
appears in the arguments. Each result is printed on its own line as soon as it is available.
"""

from __future__ import annotations

import http.client
import json
import re
import smtplib
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ..common.runtime import Thread
from . import channels, x509

# The first argument of the subprocess. Do not change it: between the installation of another release and its own
# restart, an agent runs that release's program.
SUBCOMMAND = "alert-sender"
TIMEOUT = 15.0  # seconds
TIMEOUT_MESSAGE = f"timed out after {TIMEOUT:.0f} s"
ERROR_PREFIX = "failed: "  # marks a result as an error
_JOB_HANDLERS: Mapping[str, Callable[[Any], str]] = {
    "send": channels.send,
    "call": channels.ping_heartbeat,
    "certificate": x509.probe_validity,
}


def run(program: Sequence[str], kind: str, jobs: Mapping[str, Any]) -> dict[str, str]:
    """Run all jobs concurrently in one subprocess.

    Args:
        program: The command that runs the agents' program.
        kind: "send", "call" (ping the heartbeat URL) or "certificate".
        jobs: The handler's input for each job, by name.

    Returns:
        The result of each job, by name. Use `parse_error` to detect failures.
    """
    task = json.dumps({"kind": kind, "jobs": jobs})
    try:
        process = subprocess.run(
            [*program, SUBCOMMAND], input=task.encode(), capture_output=True, timeout=TIMEOUT, check=False
        )
        output, reason = (
            process.stdout,
            (process.stderr.decode("utf-8", "replace").strip().splitlines() or [TIMEOUT_MESSAGE])[-1][:200],
        )
    except subprocess.TimeoutExpired as timeout:
        output, reason = timeout.stdout or b"", TIMEOUT_MESSAGE
    except OSError as error:
        output, reason = b"", f"cannot start the sender process: {error.strerror}"
    results = dict.fromkeys(jobs, f"{ERROR_PREFIX}{reason}")
    for line in output.splitlines():
        try:
            name, result = json.loads(line)
            results[name] = result
        except ValueError:  # the last line may be truncated
            continue
    return results


def parse_error(result: str) -> str:
    """Return the error in a job's result, or "" if the job succeeded."""
    return result.removeprefix(ERROR_PREFIX) if result.startswith(ERROR_PREFIX) else ""


def main() -> int:
    """Run the task on stdin. This is the entry point of the subprocess."""
    task = json.load(sys.stdin)
    handler = _JOB_HANDLERS[task["kind"]]
    threads = [Thread(target=_run_job, args=(handler, name, job), daemon=True) for name, job in task["jobs"].items()]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return 0


def _run_job(handler: Callable[[Any], str], name: str, job: Any) -> None:
    try:
        result = handler(job)
    except Exception as error:
        result = f"{ERROR_PREFIX}{_redact(_describe_error(error), job)}"
    sys.stdout.write(f"{json.dumps([name, result])}\n")  # a single write, so that the threads' lines do not interleave
    sys.stdout.flush()


def _describe_error(error: Exception) -> str:
    """Describe an error in one line, without the URL that some exceptions quote."""
    if isinstance(error, smtplib.SMTPRecipientsRefused):
        return "; ".join(
            f"{recipient}: {code} {text.decode('utf-8', 'replace')}" for recipient, (code, text) in error.recipients.items()
        )
    if isinstance(error, smtplib.SMTPResponseException):
        text = error.smtp_error
        return f"{error.smtp_code} {text.decode('utf-8', 'replace') if isinstance(text, bytes) else text}"
    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, (http.client.InvalidURL, UnicodeError)):
        return "the address is invalid"
    reason = getattr(error, "reason", None)
    if isinstance(reason, TimeoutError):
        return "timed out"
    return str(reason if isinstance(reason, Exception) else error) or type(error).__name__


def _redact(text: str, job: Any) -> str:
    """Remove secrets from an error. Receivers often echo what they reject, such as a URL path or a bearer token."""
    config, secrets = (job.get("to", {}), job.get("secrets", ())) if isinstance(job, dict) else ({}, ())
    parts = [part for value in (config.get("url", ""), *secrets) for part in re.split(r"[\s/?&=:@]+", value)]
    sensitive = {value for value in (*config.values(), *secrets, *parts) if isinstance(value, str) and len(value) > 5}
    for value in sorted(sensitive, key=len, reverse=True):
        text = text.replace(value, "…")
    return " ".join(text.split())[:300]
