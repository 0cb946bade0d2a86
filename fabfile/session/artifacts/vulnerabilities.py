"""List known vulnerabilities in supported versions of Consul and Caddy."""

from __future__ import annotations

import re
from dataclasses import dataclass

from .model import VersionNumbers


@dataclass(frozen=True, slots=True)
class Vulnerability:
    """One advisory. `fixed_in` has the first fixed release of each minor version that received the fix."""

    program: str
    cve: str
    impact: str
    fixed_in: tuple[VersionNumbers, ...]

    def affects(self, version: tuple[int, ...]) -> bool:
        """Return whether `version` predates the fix."""
        backport = next((fixed for fixed in self.fixed_in if fixed[:2] == version[:2]), None)
        return version < (backport or max(self.fixed_in))

    def describe(self, version: str) -> str:
        """Return the sentence that `plan` and `doctor` print."""
        return f"{self.program.capitalize()} {version} is vulnerable to {self.cve}: {self.impact}"


_KNOWN_VULNERABILITIES = (
    Vulnerability(
        program="consul",
        cve="CVE-2021-37219",
        impact="root on any host can write the cluster's state without a token",
        fixed_in=((1, 8, 15), (1, 9, 9), (1, 10, 2)),
    ),
    Vulnerability(
        program="caddy",
        cve="CVE-2023-44487",
        impact="any client can overload a load balancer by resetting HTTP/2 streams",
        fixed_in=((2, 7, 5),),
    ),
)


def find_vulnerabilities(program: str, version: str) -> list[Vulnerability]:
    """Return the known vulnerabilities of a version such as `1.8.7`. Text that is not a version has none."""
    match = re.match(r"v?(\d{1,9})\.(\d{1,9})\.(\d{1,9})", version)
    if match is None:
        return []
    numbers = tuple(map(int, match.groups()))
    return [known for known in _KNOWN_VULNERABILITIES if known.program == program and known.affects(numbers)]
