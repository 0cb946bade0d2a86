"""Tests for saved plans (`plan --out FILE`, `deploy FILE`) and `deploy --json`.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import yaml

from fabfile.common.resources import RESOURCES_DIR


def test_example_workflow_deploys_with_pinned_code_and_one_secret(tmp_path: Path) -> None:
    """Actions and the toolkit are selected by commit hash, and the installation runs before the step with the secret."""
    text = (RESOURCES_DIR / "docs/examples/github/deploy.yml").read_text()
    install, checkout, deploy = yaml.safe_load(text)["jobs"]["deploy"]["steps"]
    assert (text.count("secrets."), "secrets." in str(deploy), len(checkout["uses"].partition("@")[2])) == (1, True, 40)

    def run(script: str, **variables: str) -> str:
        env = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), **variables}
        return subprocess.run(
            ["bash", "-ec", script], cwd=tmp_path, env=env, capture_output=True, text=True, check=True
        ).stdout

    pinned = run("""
        echo host >known_hosts; git init -q -b main origin; cd origin; git config user.name x; git config user.email x
        echo 'echo pinned "$@"; cat ~/.ssh/* || :' >inv; chmod +x inv; git add inv; git commit -qm 1; git rev-parse HEAD
        echo 'echo newer' >inv; git commit -qam 2
    """).strip()
    run(install["run"], REPOSITORY=str(tmp_path / "origin"), COMMIT=pinned)
    assert run(deploy["run"], DEPLOY_KEY="key") == "pinned deploy --yes\nkey\nhost\n"
    assert (tmp_path / ".ssh/id_ed25519").stat().st_mode & 0o077 == 0
