"""Publish by running the operator's command. docs/reference/dns.md describes its interface."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from ..common.runtime import SIGKILL, now
from ..protocol.codec import short_text
from ..protocol.dns import DnsSettings, DomainStatus, RecordState
from .publisher import ProviderError, Targets, retry_delay

TIMEOUT = 30.0  # seconds; below the unit's watchdog
REPEAT_AFTER = 2 * TIMEOUT  # seconds into a term, by when the former primary's last run has ended
NO_DOMAIN = "*"  # stands in for the domains if there are none, because a floating IP must move regardless
_STDERR_TAIL = 65536  # bytes


def run_hook(settings: DnsSettings, targets: Targets, epoch: int, timeout: float = TIMEOUT) -> None:
    """Run the command once. Raises ProviderError with the last line of its stderr, without the secret."""
    named = {domain: addresses for domain, addresses in targets.records.items() if domain != NO_DOMAIN}
    records = {domain: addresses for domain, addresses in named.items() if addresses}
    request = json.dumps({"records": records, "removed": sorted(named.keys() - records.keys())}).encode()
    environment = {
        "PATH": os.environ.get("PATH", os.defpath),
        "HOME": tempfile.gettempdir(),  # cloud CLIs need a writable one; the unit's /tmp is private
        "NEXUS_DNS_EPOCH": str(epoch),
        "NEXUS_DNS_HOST": targets.active,
        "NEXUS_DNS_ADDRESSES": " ".join(targets.addresses),
        "NEXUS_DNS_DOMAINS": " ".join(records),
        "NEXUS_DNS_TTL": str(settings.ttl),
        "NEXUS_DNS_SECRET": settings.secret,
    }
    try:
        code, stderr = _run(settings.command, environment, request, timeout)
    except subprocess.TimeoutExpired:
        raise ProviderError(f"the hook timed out after {timeout:g} s") from None
    except (OSError, ValueError) as error:
        raise ProviderError(f"cannot run the hook: {error}") from error
    if code:
        for part in settings.secret.split():
            stderr = stderr.replace(part, "***")
        last_line = stderr.strip().rpartition("\n")[2]
        raise ProviderError(f"the hook exited with code {code}: {last_line}".removesuffix(": "))


def _run(command: tuple[str, ...], environment: dict[str, str], request: bytes, timeout: float) -> tuple[int, str]:
    with (
        tempfile.TemporaryFile() as stderr,
        subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=stderr, env=environment, start_new_session=True
        ) as process,
    ):
        try:
            process.communicate(request, timeout)
        finally:  # a child that outlives the hook could undo a later run
            with suppress(ProcessLookupError):
                os.killpg(process.pid, SIGKILL)
        stderr.seek(max(0, stderr.seek(0, os.SEEK_END) - _STDERR_TAIL))
        return process.returncode, stderr.read().decode("utf-8", "replace")


class HookPublisher:
    """A `Publisher` that runs the hook at the start of a term and on each change, until it succeeds.

    It runs once more after REPEAT_AFTER, because the former primary's hook may have finished later than this one.
    """

    def __init__(
        self, settings: DnsSettings, *, epoch: int, is_primary: Callable[[], bool], clock: Callable[[], float] = now
    ) -> None:
        self._settings, self._epoch, self._is_primary, self._clock = settings, epoch, is_primary, clock
        self._attempted: Targets | None = None
        self._failures, self._retry_at = 0, 0.0
        self._repeat_at = clock() + REPEAT_AFTER

    def publish(self, targets: Targets) -> dict[str, DomainStatus]:
        if self._clock() >= self._repeat_at:
            self._attempted, self._repeat_at = None, float("inf")
        is_due = targets != self._attempted or (self._failures > 0 and self._clock() >= self._retry_at)
        if not is_due or not self._is_primary():
            return {}
        try:
            run_hook(self._settings, targets, self._epoch)
        except ProviderError as error:
            self._attempted, self._failures = targets, self._failures + 1
            self._retry_at = self._clock() + retry_delay(self._failures)
            return dict.fromkeys(targets.records, DomainStatus(state=RecordState.FAILED, detail=short_text(str(error))))
        remaining = {domain: addresses for domain, addresses in targets.records.items() if addresses}
        self._attempted, self._failures = replace(targets, records=remaining), 0
        return {domain: DomainStatus(state=RecordState.SYNCED, addresses=a) for domain, a in targets.records.items()}
