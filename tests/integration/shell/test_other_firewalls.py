"""Tests for the probe's detection of unmanaged firewalls, with real nft and iptables in a network namespace."""

from __future__ import annotations

import shutil
import subprocess
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from fabfile.deploy.desired.firewall import known_chains
from fabfile.session.facts.model import Facts, UnmanagedChain, UnmanagedFirewall
from fabfile.session.facts.paths import FIREWALL_COEXIST_FILE
from fabfile.session.facts.probe import parse_probe_output
from tests.support.hosts.fake_programs import PATH, script_file
from tests.support.hosts.script_host import SHELLS, make_root

from .test_firewall_sh import nft_works

IPTABLES = """
NAME -A INPUT -m state --state RELATED,ESTABLISHED -j ACCEPT
NAME -A INPUT -i lo -j ACCEPT
NAME -A INPUT -p tcp --dport 22 -j ACCEPT
NAME -A INPUT -m comment --comment "accept? no" -j REJECT --reject-with icmp-host-prohibited
"""
DOCKER = """
nft add table ip filter
nft add chain ip filter INPUT '{ type filter hook input priority filter; policy accept; }'
nft add chain ip filter FORWARD '{ type filter hook forward priority filter; policy drop; }'
nft add rule ip filter FORWARD counter drop
"""
# Replaces nft's directory with one that links to everything else in it.
HIDE_NFT = """
programs=$(dirname "$(realpath "$(command -v nft)")"); copy=$(mktemp -d -p "DIRECTORY")
mkdir "$copy/all" "$copy/others"; mount --bind "$programs" "$copy/all"
ln -s "$copy"/all/* "$copy/others"; rm "$copy/others/nft"; mount --bind "$copy/others" "$programs"; hash -r
! command -v nft
"""
MANAGED = """
nft add table inet nexus
nft add chain inet nexus input '{ type filter hook input priority filter; policy drop; }'
"""


def detect_firewalls(shell: str, directory: Path, rules: str) -> tuple[UnmanagedFirewall, ...] | None:
    return probe(shell, directory, rules).unmanaged_firewalls


def probe(shell: str, directory: Path, rules: str) -> Facts:
    """Apply `rules` in new network and mount namespaces, and return the facts that the probe reports."""
    if not nft_works():
        pytest.skip("needs nft and network namespaces")
    programs = directory / "bin"
    programs.mkdir()
    probe_script, root = script_file("probe", directory, programs), make_root(directory / "root")
    result = subprocess.run(
        ["unshare", "-nm", "sh", "-euc", f"PATH={PATH}\n{rules}\n{shell} {probe_script} {root} ''"],
        capture_output=True,
        timeout=60,
        check=False,
    )
    assert result.returncode == 0, result.stderr.decode()
    return parse_probe_output("w1", result.stdout)


@pytest.fixture(params=SHELLS)
def shell(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.mark.parametrize(("program", "name"), [("iptables-nft", "iptables"), ("iptables-legacy", "iptables-legacy")])
def test_iptables_with_final_reject_is_detected(shell: str, tmp_path: Path, program: str, name: str) -> None:
    """Cloud images often ship such rules."""
    if shutil.which(program, path=PATH) is None:
        pytest.skip(f"{program} is not installed")
    assert detect_firewalls(shell, tmp_path, IPTABLES.replace("NAME", program)) == (UnmanagedFirewall(name, True),)


@pytest.mark.parametrize(("program", "name"), [("iptables-nft", "iptables"), ("iptables-legacy", "iptables-legacy")])
def test_iptables_is_read_without_nft(shell: str, tmp_path: Path, program: str, name: str) -> None:
    """The first deploy installs nft only after its plan."""
    if shutil.which(program, path=PATH) is None:
        pytest.skip(f"{program} is not installed")
    facts = probe(shell, tmp_path, IPTABLES.replace("NAME", program) + HIDE_NFT.replace("DIRECTORY", str(tmp_path)))
    assert facts.unmanaged_firewalls == (UnmanagedFirewall(name, True),)
    assert known_chains({"w1": facts}) == {"w1": (UnmanagedChain(name, "INPUT"),)}
    deployed = {FIREWALL_COEXIST_FILE: Mock(content=b"into nft inet mine in\n")}
    assert [chain.backend for chain in known_chains({"w1": replace(facts, files=deployed)})["w1"]] == [name, "nft"]


def test_unmanaged_nft_table_with_final_drop_is_detected(shell: str, tmp_path: Path) -> None:
    """The number of rules before the final one must not matter."""
    many = "\n".join(f"add rule inet mine in ip saddr 192.0.2.{n} drop" for n in range(150))
    rules = (
        f"nft -f - <<'EOF'\nadd table inet mine\nadd chain inet mine in {{ type filter hook input priority 5; }}\n"
        f"{many}\nadd rule inet mine in counter drop\nEOF"
    )
    assert detect_firewalls(shell, tmp_path, rules) == (UnmanagedFirewall("nftables table inet mine", True),)


def test_managed_table_and_docker_rules_are_not_reported(shell: str, tmp_path: Path) -> None:
    assert detect_firewalls(shell, tmp_path, MANAGED + DOCKER) == ()


def test_probe_succeeds_if_nft_is_not_permitted(shell: str, tmp_path: Path) -> None:
    """This happens in unprivileged containers."""
    program = tmp_path / "bin2" / "nft"
    program.parent.mkdir()
    program.write_text("#!/bin/sh\necho 'Operation not permitted' >&2\nexit 1\n")
    program.chmod(0o755)
    probe_script, root = script_file("probe", tmp_path, program.parent), make_root(tmp_path / "root")
    result = subprocess.run(["unshare", "-n", shell, probe_script, str(root), ""], capture_output=True, check=False)
    if result.returncode and b"unshare" in result.stderr:
        pytest.skip("no network namespace")
    assert parse_probe_output("w1", result.stdout).unmanaged_firewalls is None
