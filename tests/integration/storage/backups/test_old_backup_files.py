"""Restore backup files that a development version has written."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import nexus_agents
from fabfile.storage.backups.backup_file import BackupReader, open_backup_for_reading, verify_backup
from nexus_agents.protocol.backups import SnapshotKind
from tests.integration.storage.volumes import test_commands
from tests.support import unusual_files
from tests.support.cli_types import RunCli
from tests.support.hosts.script_host import tree
from tests.support.hosts.volume_hosts import VolumeHosts, can_mount
from tests.support.toolkit_releases import BEFORE_REPOSITORIES, checked_out

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")]
hosts = test_commands.hosts

# Runs in the old checkout, with its own test hosts. The only replacement is `docker exec`, which runs the command directly.
BACK_UP = """
import sys
from pathlib import Path
from fabfile.edge.volumes.backup_file import writing
from fabfile.edge.volumes.sink import Progress, Sink
from tests.support.volume_hosts import volume_hosts

root = Path(sys.argv[1])
with volume_hosts(root) as hosts:
    (root / "volumes").rename(hosts.folder("w1"))
    server, mount = hosts.servers["w1"], 'mount --bind "$0" /usr/local/sbin && exec "$@"'
    server.shell = ("unshare", "--mount", "sh", "-c", mount, str(root / "bin"), *server.shell)
    with writing(str(root / "files.gz")) as write:
        assert Sink(write, Progress(0, print)).fill(hosts.fleet["w1"], "data")
    with writing(str(root / "dump.gz")) as write:
        Sink(write, Progress(0, print)).fill_with_output(hosts.fleet["w1"], "db", ["cat", str(root / "rows")])
"""
# The part of `load_dump` that reads the file. The isolated copy needs systemd: see tests/e2e/volumes/test_database.py.
LOAD = """
from subprocess import PIPE, Popen
from nexus_agents.backups.staging import _write_dump, pipe_dump

loader = Popen(["cat"], bufsize=0, stdin=PIPE, stderr=PIPE)
pipe_dump(lambda output: _write_dump(None, output), loader, on_progress=int, mask=str)
"""


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with both kinds of backup and their sources."""
    root = tmp_path_factory.mktemp("old")
    unusual_files.create_files(root / "volumes/data", size=100_000)
    (root / "rows").write_bytes(os.urandom(3_000_000))
    (root / "bin").mkdir()
    (root / "bin/docker").write_text('#!/bin/sh\nshift 2\nexec "$@"\n')
    (root / "bin/docker").chmod(0o755)
    with checked_out(BEFORE_REPOSITORIES, root / "toolkit") as toolkit:
        env = {**os.environ, "PYTHONPATH": str(toolkit / "remote_agents")}
        subprocess.run([sys.executable, "-c", BACK_UP, root], cwd=toolkit, env=env, check=True)
    return root


def test_files_are_restored(old: Path, hosts: VolumeHosts, run_cli: RunCli) -> None:
    code, _, err = run_cli("volume.restore", "data", str(old / "files.gz"), "--host", "w2", "--yes")
    assert code == 0, err
    assert tree(hosts.volume_dir("w2", "data")) == tree(old / "w1/nexus-volumes/data")


def test_dump_reaches_the_restore_command_unchanged(old: Path) -> None:
    file, rows = str(old / "dump.gz"), (old / "rows").read_bytes()
    assert verify_backup(file) == (len(rows), SnapshotKind.DUMP)
    with open_backup_for_reading(file) as chunks:
        sent = b"".join(BackupReader(chunks))
    agents = Path(nexus_agents.__path__[0]).parent
    assert subprocess.check_output([sys.executable, "-c", LOAD], input=sent, cwd=agents) == rows
