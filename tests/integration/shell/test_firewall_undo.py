"""Tests for the timer that reverts unconfirmed firewall rules: scripts/apply and firewall-undo.sh."""

from __future__ import annotations

import subprocess
from pathlib import Path
from shlex import quote

import pytest

from fabfile.deploy.rollout import apply
from tests.support.hosts.fake_programs import PATH, script_file
from tests.support.hosts.script_host import SCRIPTS, SHELLS

pytestmark = pytest.mark.parametrize("shell", SHELLS)
# Like systemd, these refuse to reuse the name of a failed unit until it is reset.
SYSTEMCTL = """case "$*" in
  "reset-failed "*) rm -f {0}/failed ;;
  try-restart*) echo "$*" >>{0}/log ;;
  is-active*) [ -e {0}/armed ] ;;
esac"""
SYSTEMD_RUN = "[ ! -e {0}/failed ] || {{ echo 'already loaded' >&2; exit 1; }}; : >{0}/armed"
# Logs `delete` and `-f FILE`. The script `meanwhile` runs after the table is deleted and before it is restored.
NFT = """echo "nft $*" >>{0}/log
case "$1" in delete) [ ! -e {0}/meanwhile ] || sh {0}/meanwhile ;; -f) cat "$2" >>{0}/log ;; esac"""


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    programs = tmp_path / "bin"
    programs.mkdir()
    for name, text in {"systemctl": SYSTEMCTL, "systemd-run": SYSTEMD_RUN, "nft": NFT, "logger": ""}.items():
        (programs / name).write_text(f"#!/bin/sh\n{text.format(tmp_path)}\n")
        (programs / name).chmod(0o755)
    (tmp_path / "stamps").mkdir()
    return tmp_path


def run(shell: str, directory: Path, step: str) -> str:
    """Run shell code with the functions of apply.sh, and return its output."""
    text = (
        f"PATH={directory}/bin:{PATH} root= tab='\t' dir={directory} state={directory}/state; mkdir -p $state\n"
        'say() { echo "$*"; }; fail() { say "failed $*"; exit 3; }; ctl() { systemctl "$@"; }\n'
        f"for part in prepare faults units; do . {quote(str(SCRIPTS))}/apply/$part.sh; done\n{step}\n"
    )
    result = subprocess.run([shell, "-euc", text], capture_output=True, text=True, timeout=30, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.fixture
def payload(directory: Path) -> None:
    """Create a payload with new rules, and an undo script that only prints `undone`."""
    (directory / "actions").write_text("unit\tnexus-firewall.service\trestart\n")
    (directory / "manifest").touch()
    (directory / "firewall-undo.sh").write_text('rm "$1/firewall.armed"; echo undone\n')


def test_failed_undo_unit_does_not_block_arming(shell: str, directory: Path, payload: None) -> None:
    (directory / "failed").touch()
    assert run(shell, directory, "arm_firewall_undo") == "step arm the firewall undo timer (45 s)\n"


def test_running_undo_is_waited_for_before_arming(shell: str, directory: Path, payload: None) -> None:
    """The undo's unit is in use until the second query of its state."""
    systemctl = """systemctl() {
      [ "$*" = "is-active nexus-firewall-undo.service" ] || return 0
      if [ -e $dir/seen ]; then rm -f $dir/failed; else : >$dir/seen; echo active; fi
    }"""
    (directory / "failed").touch()
    assert run(shell, directory, f"{systemctl}; arm_firewall_undo") == "step arm the firewall undo timer (45 s)\n"


def test_boot_reverts_unconfirmed_rules_unless_timer_is_active(shell: str, directory: Path, payload: None) -> None:
    """An operator who is locked out may reset the machine, which removes the timer."""
    run(shell, directory, "arm_firewall_undo")
    assert run(shell, directory, "undo_firewall") == ""
    (directory / "armed").unlink()
    assert run(shell, directory, "undo_firewall") == "undone\n"
    assert run(shell, directory, "undo_firewall") == ""
    run(shell, directory, "arm_firewall_undo")
    (directory / "state/stamps").mkdir()
    (directory / "state/stamps/nexus-firewall.service").touch()
    run(shell, directory, apply._DISARM_SCRIPT.replace("/var/lib/nexus", f"{directory}/state"))
    (directory / "armed").unlink()
    assert run(shell, directory, "undo_firewall") == ""


def test_disarm_fails_while_undo_is_running(shell: str, directory: Path) -> None:
    """A late connection must not delete the saved rules before they are restored."""
    (directory / "stamps/nexus-firewall.service").touch()
    (directory / "firewall.ruleset").write_text("the old rules\n")
    (directory / "firewall.before").write_text("the old file\n")
    disarm = apply._DISARM_SCRIPT.replace("/var/lib/nexus", str(directory))
    (directory / "meanwhile").write_text(f"PATH={directory}/bin:{PATH}\n{disarm}\necho disarmed $? >>{directory}/log\n")
    script = script_file("firewall-undo", directory, directory / "bin")
    text = script.read_text()
    script.write_text(text.replace("/etc/nexus/", f"{directory}/"))
    subprocess.run([shell, str(script), str(directory)], check=True, timeout=30)
    assert (directory / "log").read_text().splitlines() == [
        "nft delete table inet nexus",
        "disarmed 1",
        f"nft -f {directory}/firewall.ruleset",
        "the old rules",
    ]
    assert (directory / "firewall.nft").read_text() == "the old file\n"


def install_real_undo(directory: Path) -> None:
    """Put the real undo script into the payload, with `folder` in place of /etc/nexus."""
    script = script_file("firewall-undo", directory, directory / "bin")
    script.write_text(script.read_text().replace("/etc/nexus/", f"{directory}/"))


@pytest.mark.parametrize("fired", [True, False])
def test_rules_loaded_after_timer_fired_are_undone(shell: str, directory: Path, payload: None, fired: bool) -> None:
    """A slow host whose operator was killed must not keep rules that no login has confirmed."""
    install_real_undo(directory)
    (directory / "state/stamps").mkdir(parents=True)
    (directory / "state/firewall.undone").touch()  # left by an earlier deploy
    run(shell, directory, "arm_firewall_undo")
    (directory / "state/firewall.before").write_text("old rules")
    if fired:
        run(shell, directory, 'sh "$state/firewall-undo.sh" "$state"')
    (directory / "firewall.nft").write_text("new rules")
    (directory / "manifest").write_text("unit\tnexus-firewall.service\t1\t1\tr\tl\n")
    rows = 'rows() { sed -n "s/^$1$tab//p" "$2"; }'
    run(shell, directory, f"{rows}; generation=$dir no_block= failed_units=; run_verbs")
    assert (directory / "firewall.nft").read_text() == ("old rules" if fired else "new rules")
    assert (directory / "state/stamps/nexus-firewall.service").exists() is not fired


def test_login_restarts_timer_unless_it_has_fired(shell: str, directory: Path, payload: None) -> None:
    install_real_undo(directory)
    extend = apply._EXTEND_SCRIPT.replace("/var/lib/nexus", f"{directory}/state")
    run(shell, directory, f'arm_firewall_undo; {extend}; sh "$state/firewall-undo.sh" "$state"; {extend}')
    restarts = [line for line in (directory / "log").read_text().splitlines() if not line.startswith("nft ")]
    assert restarts == ["try-restart nexus-firewall-undo.timer"]
