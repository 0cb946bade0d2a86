"""Test `firewall.sh check` with the real nft, in a private network namespace."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from fabfile.common.scripts import load_shell_script

RULES = "table inet nexus { chain input { type filter hook input priority 0; tcp dport 81 drop; }; }\n"


@pytest.mark.parametrize(
    ("change", "inactive"),
    [
        ("nft add table inet other; firewall check", False),
        ("nft flush ruleset; firewall check", True),
        ("nft insert rule inet nexus input accept; firewall check", True),
        ("firewall drop; firewall check", True),
        ("nft flush ruleset; firewall check; firewall load", False),
        ("nft flush ruleset; firewall check; nft -f etc/nexus/firewall.nft; firewall check", False),
    ],
)
def test_marker_exists_while_the_loaded_rules_are_not_active(tmp_path: Path, change: str, inactive: bool) -> None:
    if subprocess.run(["unshare", "-rn", "nft", "list", "ruleset"], capture_output=True, check=False).returncode:
        pytest.skip("requires nft and user namespaces")
    for directory in ("run", "etc/nexus"):
        (tmp_path / directory).mkdir(parents=True)
    (tmp_path / "etc/nexus/firewall.nft").write_text(RULES)
    (tmp_path / "firewall.sh").write_text(load_shell_script("firewall"))
    script = f'firewall() {{ sh firewall.sh "$1" "$PWD"; }}; firewall load; {change}'
    subprocess.run(["unshare", "-rn", "sh", "-ec", script], cwd=tmp_path, check=True)
    assert (tmp_path / "run/nexus-firewall.inactive").exists() == inactive
