"""Test edits of the operator's files.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from fabfile.common.resources import RESOURCES_DIR
from tests.unit.session.workspace.test_editing import HOSTS

_ADD_HOSTS_PROGRAM = """
import sys
from pathlib import Path
from fabfile.session.workspace.hosts_file import add_host
sys.stdin.read(1)
for n in range(5):
    add_host(Path(sys.argv[1]), lambda c: f"w{len(c.hosts)}", {"ssh": f"h{sys.argv[2]}-{n}", "roles": ["worker"]})
"""


def test_concurrent_edits_are_all_applied(tmp_path: Path) -> None:
    """Four processes add five hosts each."""
    path = tmp_path / "hosts.yml"
    path.write_text(HOSTS)
    processes = [
        subprocess.Popen(
            [sys.executable, "-c", _ADD_HOSTS_PROGRAM, str(path), str(n)], stdin=subprocess.PIPE, cwd=RESOURCES_DIR
        )
        for n in range(4)
    ]
    for process in processes:
        assert process.stdin
        process.stdin.write(b"x")
        process.stdin.close()
    assert [process.wait(60) for process in processes] == [0] * 4
    text = path.read_text()
    assert text.startswith(HOSTS)
    assert {line.split()[0] for line in text.splitlines()[3:]} == {f"w{n}:" for n in range(1, 21)}
    assert [p.name for p in tmp_path.iterdir()] == ["hosts.yml"]
