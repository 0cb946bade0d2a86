"""Collect the results of `exec` health checks."""

from __future__ import annotations

from ...common.probes import CheckResult
from ...common.runtime import now
from ...protocol.naming import instance_id
from ...protocol.spec import HealthCheck
from ..files.secret_masking import make_masker
from .docker_exec import EXIT_KILLED, DockerError, exec_in_container
from .process_check import read_result, result_path

GRACE_PERIOD = 2.0  # seconds by which a result may be late


def make_result(instance: str, code: int, output: str) -> CheckResult:
    """Build the result of a finished run, with the service's secrets masked."""
    if code == 0:
        return CheckResult(True, remark=output.strip().rpartition("\n")[2])
    lines = [line.strip() for line in make_masker(instance)(output).splitlines() if line.strip()]
    status = "killed after exceeding its timeout" if code == EXIT_KILLED else f"exited with code {code}"
    return CheckResult(False, f"{lines[-1]} ({status})" if lines else status, timed_out=code == EXIT_KILLED)


class ProcessCheck:
    """The `exec` check of a command service. The instance's own unit runs the command; see `process_check`."""

    def __init__(self, instance: str, revision: str, check: HealthCheck) -> None:
        self._instance, self._path = instance, result_path(instance, revision)
        self._timeout = check.interval + check.timeout + GRACE_PERIOD
        self._raw_result: tuple[int, str] | None = None
        self._changed_at = 0.0

    def last_result(self) -> CheckResult | None:
        """Return the latest result, or None if no run has finished yet."""
        raw_result = read_result(self._path)
        if raw_result is None:  # the file is removed with the process, so an earlier result is from a previous process
            return CheckResult(False) if self._raw_result else None
        if raw_result[1] and raw_result != self._raw_result:
            self._raw_result, self._changed_at = raw_result, now()
        if self._raw_result is None:
            return None
        if now() - self._changed_at > self._timeout:  # the whole unit is frozen, including the check loop
            return CheckResult(False, "the check command did not finish", timed_out=True)
        output, _, code = self._raw_result[1].rpartition(" ")
        return make_result(self._instance, int(code) if code.isdecimal() else 1, output)


def check_container(instance: str, check: HealthCheck) -> CheckResult:
    """Run the `exec` check of a container once."""
    try:
        return make_result(instance, *exec_in_container(instance_id(instance), check.command, check.timeout))
    except (DockerError, LookupError, ValueError) as error:
        return CheckResult(False, str(error))
