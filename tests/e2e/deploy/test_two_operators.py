"""Two operators with one repository: what one of them changes, the other one gets before he can harm it."""

from __future__ import annotations

from pathlib import Path

from tests.e2e.support.lab import Lab


def test_an_outdated_operator_is_stopped_and_helped(restored_lab: Lab, tmp_path: Path) -> None:
    """After a rotation by the other one: nothing is planned or changed until both are in step."""
    lab, other = restored_lab, {"NEXUS_STATE": str(tmp_path / "state")}
    (tmp_path / "pass").write_text("correct horse battery staple\n")
    sync = ("secrets.sync", "--passphrase-file", str(tmp_path / "pass"))
    file = lab.inventory.with_name("lab.secrets.age")
    try:
        assert "Commit it" in lab.inv_ok(*sync)
        lab.inv_ok(*sync, env=other)
        assert lab.inv("plan", env=other).returncode == 0
        lab.inv_ok("secrets.rotate", "gossip", "--yes", env=other)
        for words in (("plan",), ("deploy", "--yes"), ("secrets.rotate", "tokens", "--yes")):
            refused = lab.inv(*words)
            assert (refused.returncode, "inv secrets.sync" in refused.stderr) == (1, True), words
    finally:
        lab.inv_ok(*sync, env=other)
        lab.inv_ok(*sync)
        file.unlink()
    assert lab.inv("plan").returncode == 0
