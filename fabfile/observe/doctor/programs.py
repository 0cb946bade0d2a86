"""Find what is wrong with the installed versions of the programs, and the command that fixes each problem."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from ...deploy.plan.compatibility import upgrade_steps
from ...session.artifacts.model import parse_version
from ...session.artifacts.vulnerabilities import find_vulnerabilities
from .model import Diagnostics


@dataclass(frozen=True, slots=True)
class ProgramProblem:
    """A reason to upgrade a program.

    Attributes:
        summary: The rest of a sentence that starts with the program and its version.
        command: The next upgrade. Consul may need several.
    """

    program: str
    installed: str
    summary: str
    command: str

    @property
    def text(self) -> str:
        name = self.program.capitalize() if self.program in ("consul", "caddy") else self.program
        return f"{name} {self.installed} {self.summary}"


def find_old_programs(diagnostics: Diagnostics) -> Iterator[ProgramProblem]:
    """Yield the programs that are older than their default version."""
    for program, (installed, default) in diagnostics.versions.items():
        if parse_version(installed) >= parse_version(default):
            continue
        # The free editions of all these programs get fixes only in their newest minor version.
        is_supported = parse_version(installed)[:2] == parse_version(default)[:2]
        state = "is installed" if is_supported else "gets no more fixes"
        command = _upgrade_command(diagnostics, program, default)
        yield ProgramProblem(program, installed, f"{state}; {default} is available", command)


def find_vulnerable_programs(diagnostics: Diagnostics) -> Iterator[ProgramProblem]:
    """Yield each known vulnerability. Its fix can be newer than the default version."""
    for program, (installed, default) in diagnostics.versions.items():
        for vulnerability in find_vulnerabilities(program, installed):
            target = max(default, vulnerability.fixed_version, key=parse_version)
            command = _upgrade_command(diagnostics, program, target)
            yield ProgramProblem(program, installed, vulnerability.summary, command)


def _upgrade_command(diagnostics: Diagnostics, program: str, target: str) -> str:
    installed, default = diagnostics.versions[program]
    pinned = diagnostics.pinned_versions.get(program, ())
    version = upgrade_steps(installed, target, pinned)[0] if program == "consul" else target
    if _is_local_binary(diagnostics, program):  # `upgrade` does not replace it with a download, as it may be a custom build
        return f"inv upgrade {program} ./{program}-{version}"
    if version == default or version in pinned:
        return f"inv upgrade {program} {version}"
    return f"inv upgrade {program} {version} --checksum FILE"


def _is_local_binary(diagnostics: Diagnostics, program: str) -> bool:
    cluster = diagnostics.health.cluster
    source = {"consul": cluster.consul, "caddy": cluster.caddy}.get(program)
    return source is not None and source.file is not None
