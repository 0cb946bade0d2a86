"""Test the vault: generating, extending, pruning and safely storing a cluster's secrets.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import subprocess
import sys

import pytest

from fabfile.common.resources import RESOURCES_DIR
from fabfile.session.workspace.state import StateDirectory
from fabfile.session.workspace.vault.store import Vault
from tests.unit.session.workspace.vault import test_store as unit_tests

vault = unit_tests.vault


_FIRST_RUN_PROGRAM = """
import sys
from pathlib import Path
from fabfile.session.workspace.state import StateDirectory
from fabfile.session.workspace.vault.store import Vault
from tests.support.samples.cluster import make_cluster
sys.stdin.read(1)
directory = Path(sys.argv[1])
print(StateDirectory(directory).ensure_cluster_id(), Vault(directory).ensure(make_cluster(m1="manager", w1="worker")).gossip)
"""


@pytest.mark.slow
def test_concurrent_first_runs_agree_on_id_and_secrets(vault: Vault) -> None:
    argv = [sys.executable, "-c", _FIRST_RUN_PROGRAM, str(vault.path.parent)]
    processes = [
        subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=RESOURCES_DIR) for _ in range(4)
    ]
    for process in processes:
        assert process.stdin
        process.stdin.write("x")
        process.stdin.flush()
    outputs = {process.communicate(timeout=60)[0] for process in processes}
    assert [process.returncode for process in processes] == [0, 0, 0, 0]
    stored = vault.load()
    assert stored
    assert outputs == {f"{StateDirectory(vault.path.parent).cluster_id} {stored.gossip}\n"}
