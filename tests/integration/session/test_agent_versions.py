"""The compatibility rule, with real builds of the agents."""

from __future__ import annotations

import gzip
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from fabfile.common.refusals import Refusal
from fabfile.common.version import PREVIOUS_VERSION, VERSION
from fabfile.config.model.cluster import Host
from fabfile.session.agent_versions import refuse_outdated
from fabfile.session.artifacts import agents
from fabfile.session.facts.paths import AGENT_ZIPAPP
from fabfile.session.ssh.execute import CommandResult
from tests.support.refusals import refused
from tests.support.samples.cluster import make_cluster
from tests.support.sessions import StubSession

PREVIOUS = "{}.{}.0".format(*PREVIOUS_VERSION)
MAJOR, MINOR = map(int, VERSION.split(".")[:2])
NEXT = f"{MAJOR}.{MINOR + 1}.0"


def check(directory: Path, leaving: str = "", **versions: str) -> frozenset[str]:
    """Check a cluster whose hosts have agents of these versions. An empty version is a corrupt file."""
    remotes, facts = {}, {}
    for name, version in versions.items():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(agents, "VERSION", version)
            program = agents.build_agents(directory)
        (path := directory / name).write_bytes(gzip.decompress(program.compressed_path.read_bytes()) if version else b"(")
        result = subprocess.run([sys.executable, "-I", path, "--version"], capture_output=True, check=False)
        remotes[name] = Mock(
            host=Host(name, name, ()), run=Mock(return_value=CommandResult(result.returncode, result.stdout, ""))
        )
        facts[name] = Mock(files={AGENT_ZIPAPP: program})
    cluster = make_cluster(**{name: "manager" if name[0] == "m" else "worker" for name in versions})
    return StubSession(cluster, remotes).check_probed_versions(facts, leaving=leaving)


def test_previous_version_is_one_minor_version_behind() -> None:
    assert MINOR == 0 or (MAJOR, MINOR - 1) == PREVIOUS_VERSION


def test_older_cluster_is_refused(tmp_path: Path) -> None:
    with refused(Refusal.AGENTS_TOO_OLD, naming="0.3"):
        check(tmp_path, m1="0.3.0", w1=PREVIOUS)


def test_hosts_that_missed_an_upgrade_block_only_applications(tmp_path: Path) -> None:
    outdated = check(tmp_path, m1="0.3.0", m2=PREVIOUS, w1="0.3.0")
    with refused(Refusal.AGENTS_TOO_OLD, naming="m1, w1"):
        refuse_outdated(outdated)


def test_corrupt_agents_do_not_block_their_repair(tmp_path: Path) -> None:
    assert not check(tmp_path, m1="")


@pytest.mark.parametrize("newer", [NEXT, f"{NEXT}.dev0", f"{MAJOR}.{MINOR + 10}.0", f"{MAJOR + 1}.0.0"])
def test_one_newer_host_is_refused(tmp_path: Path, newer: str) -> None:
    with refused(Refusal.AGENTS_TOO_NEW, naming="w1"):
        check(tmp_path, m1=VERSION, w1=newer)


def test_newer_patch_release_is_accepted(tmp_path: Path) -> None:
    assert not check(tmp_path, m1=f"{MAJOR}.{MINOR}.99")


def test_newer_host_cannot_prevent_its_own_removal(tmp_path: Path) -> None:
    assert not check(tmp_path, leaving="w1", m1=VERSION, w1=NEXT)
    with refused(Refusal.AGENTS_TOO_NEW, naming="m1"):
        check(tmp_path, leaving="w1", m1=NEXT, w1=NEXT)
