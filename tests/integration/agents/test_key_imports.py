"""Check that an agent does not load every message with the table of keys."""

import subprocess
import sys

from fabfile.common.resources import RESOURCES_DIR


def test_table_of_keys_imports_no_messages() -> None:
    code = "import sys, nexus_agents.protocol.keys; print(*sorted(m for m in sys.modules if '.protocol.' in m))"
    output = subprocess.check_output([sys.executable, "-c", code], cwd=RESOURCES_DIR / "remote_agents", text=True)
    assert [name.rpartition(".")[2] for name in output.split()] == ["keys", "lazy", "rows"]
