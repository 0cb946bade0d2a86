"""Check what the orchestrator loads when it starts."""

import subprocess
import sys
from hashlib import sha256

from fabfile.common.resources import RESOURCES_DIR

START = """
import contextlib, sys
from nexus_agents.__main__ import main
with contextlib.suppress(FileNotFoundError):  # the settings are read after the imports
    main(["orchestrator", sys.argv[1]])
import hashlib
print([name for name in ("nexus_agents.orchestrator.agent", "_ssl", "_hashlib") if sys.modules.get(name)])
print(hashlib.sha256(b"spec").hexdigest())
"""


def test_orchestrator_computes_digests_without_openssl(tmp_path):
    argv = [sys.executable, "-c", START, tmp_path / "missing.json"]
    result = subprocess.run(argv, cwd=RESOURCES_DIR / "remote_agents", text=True, capture_output=True, check=True)
    assert result.stdout.splitlines() == ["['nexus_agents.orchestrator.agent']", sha256(b"spec").hexdigest()]
    assert result.stderr == ""
