"""Check when the table of keys imports the messages."""

import subprocess
import sys

from fabfile.common.resources import RESOURCES_DIR


def test_table_of_keys_imports_no_messages() -> None:
    code = "import sys, nexus_agents.protocol.keys; print(*sorted(m for m in sys.modules if '.protocol.' in m))"
    output = subprocess.check_output([sys.executable, "-c", code], cwd=RESOURCES_DIR / "remote_agents", text=True)
    assert [name.rpartition(".")[2] for name in output.split()] == ["keys", "lazy", "rows"]


def test_client_of_consul_needs_no_import_after_its_zipapp_is_replaced() -> None:
    code = """
import sys
from nexus_agents.common.consul import Consul
from nexus_agents.protocol import keys
Consul(None)
sys.meta_path.clear()
print(len([row.value_type() for row in keys.ROWS]) > 0)
"""
    assert subprocess.check_output([sys.executable, "-c", code], cwd=RESOURCES_DIR / "remote_agents", text=True) == "True\n"
