"""The work of an import grows linearly with the number of services."""

from __future__ import annotations

import cProfile
import json
import pstats
from typing import Any

from fabfile.config.yaml.file_reader import null_reader
from fabfile.onboarding.importers.convert import convert_files
from fabfile.onboarding.importers.model import ProjectFiles


def service(n: int) -> dict[str, Any]:
    previous = {f"s{n - 1}": {"condition": "service_started"}} if n else {}
    return {
        "image": f"app{n}",
        "environment": {f"V{n}": "a", "B": "b", "C": "c", "D": "d", "API_TOKEN": f"k{n}-Lm2k-Zr9w"},
        "volumes": [f"v{n}:/data"],
        "depends_on": previous,
        "secrets": [f"key{n}"],
        "extends": {"file": "compose.yml", "service": "s0"} if n else None,
        "tty": True,
    }


def count_calls(size: int) -> int:
    """Return how many calls the importers' own code makes. The parser's work is not theirs."""
    text = json.dumps(
        {"services": {f"s{n}": service(n) for n in range(size)}, "secrets": {f"key{n}": {} for n in range(size)}}
    )

    def read(name: str) -> bytes:
        return text.encode() if name == "compose.yml" else null_reader(name)

    profile = cProfile.Profile()
    profile.runcall(convert_files, {"compose.yml": text}, ProjectFiles(read), {})
    callers = (entry[4] for entry in vars(pstats.Stats(profile))["stats"].values())
    return sum(counts[0] for by_caller in callers for caller, counts in by_caller.items() if "importers" in caller[0])


def test_four_times_the_services_take_four_times_the_calls() -> None:
    assert count_calls(120) < 4.4 * count_calls(30)
