"""Select the lab tests of `inv test --release`, which are those that docs/development/release-tests.md names."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import PurePosixPath

from fabfile.common.resources import RESOURCES_DIR

PAGE = RESOURCES_DIR / "docs/development/release-tests.md"
LEASE_TEST = "tests/e2e/standby/test_lease.py::test_program_and_container_run_again_when_the_lease_returns"
_CITATION = re.compile(r"`(tests/e2e/[\w/]+\.py)::(\w+)(\[[^`]+\])?`")
_MODULES_IN_CI = ("tests/e2e/test_smoke.py", "tests/e2e/headline/test_headline.py")
# A directory whose name starts with one of these builds its own clusters. All others share one.
_OWN_CLUSTERS = ("volumes", "backups", "standby", "postgres", "upgrade")
_SHARED = "cluster"
_REMOVES_HOSTS = "tests/e2e/hosts/"  # last, because a test after these would need a new cluster


@dataclass(frozen=True, slots=True)
class LabTest:
    """A test function. `case` selects one of its parameter sets, and includes the brackets."""

    path: str
    name: str
    case: str = ""

    @property
    def node_id(self) -> str:
        """The argument that makes pytest run the test."""
        return f"{self.path}::{self.name}{self.case}"

    @property
    def is_in_ci(self) -> bool:
        return self.path in _MODULES_IN_CI or self.node_id == LEASE_TEST

    @property
    def group(self) -> str:
        """The name of the tests that run in one pytest process, and so can share a cluster."""
        directory = PurePosixPath(self.path).parent.name
        return next((name for name in _OWN_CLUSTERS if directory.startswith(name)), _SHARED)


def parse_tests(text: str) -> set[LabTest]:
    """Return the lab tests that a page names."""
    return {LabTest(*match) for match in _CITATION.findall(text)}


def group_tests(tests: Iterable[LabTest]) -> dict[str, list[str]]:
    """Return the node IDs of the tests that CI does not run, by group.

    They are in the order of their files, because a test may continue where the previous one has ended.
    """
    groups: dict[str, list[str]] = {name: [] for name in (_SHARED, *_OWN_CLUSTERS)}
    for test in sorted(tests, key=_position):
        if not test.is_in_ci:
            groups[test.group].append(test.node_id)
    return {name: node_ids for name, node_ids in groups.items() if node_ids}


def _position(test: LabTest) -> tuple[bool, str, int, str]:
    source = (RESOURCES_DIR / test.path).read_text(encoding="utf-8")
    return test.path.startswith(_REMOVES_HOSTS), test.path, source.find(f"\ndef {test.name}("), test.case
