"""Tests for scripts/firewall and for how the probe reports its rules, with real nft and a fake ufw."""

from __future__ import annotations

import shutil
import subprocess
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from fabfile.deploy.desired.firewall import cluster_addresses, firewall_manifest, firewall_view
from fabfile.session.facts.model import FirewallRulesFact
from fabfile.session.facts.paths import FIREWALL_RULES_FILE, FIREWALL_UFW_FILE, FIREWALL_UNIT_FILE
from fabfile.session.facts.probe import parse_probe_output
from tests.support.hosts.fake_programs import PATH, script_file
from tests.support.hosts.script_host import SHELLS, make_root, sha256_hex
from tests.support.samples.cluster import ADDRESSES, CLUSTER

RECORD = "run/nexus-firewall.loaded"


def rule_files(port: int, ufw: bool = False) -> dict[str, bytes]:
    """Return the rule files, by path, of a worker whose sshd listens on `port`."""
    addresses = cluster_addresses(ADDRESSES.values())
    cluster = replace(CLUSTER, admin_from=("198.51.100.0/24",))  # otherwise the rules have no sets
    manifest = firewall_manifest(firewall_view(cluster, cluster.host("w1"), addresses, (port,), ufw))
    return {f.path: f.content or b"" for f in manifest.files if f.path in (FIREWALL_RULES_FILE, FIREWALL_UFW_FILE)}


class Firewall:
    """A host root with the scripts. `run` executes shell code that can call `load`, `reload`, `drop` and `probe NAME`."""

    def __init__(self, shell: str, directory: Path, *wrapper: str) -> None:
        self.shell, self.wrapper, self.directory = shell, wrapper, directory
        self.root = make_root(directory / "root")
        self.programs = directory / "bin"
        for path in (self.root / "run", self.root / "etc/nexus", self.root / "etc/ufw", self.programs):
            path.mkdir(parents=True)
        (self.root / FIREWALL_UNIT_FILE.lstrip("/")).parent.mkdir(parents=True)
        (self.root / FIREWALL_UNIT_FILE.lstrip("/")).write_text("[Service]\n")
        self.program("systemctl", 'case "$1" in is-system-running) echo "${STATE:-running}" ;; esac')
        self.loader = script_file("firewall", directory, self.programs)
        self.probe_script = script_file("probe", directory, self.programs)

    def program(self, name: str, text: str) -> None:
        (self.programs / name).write_text(f"#!/bin/sh\n{text}\n")
        (self.programs / name).chmod(0o755)

    def put(self, port: int, ufw: bool = False) -> str:
        """Write the rule files, and return the checksum of the main one."""
        files = rule_files(port, ufw)
        for path, content in files.items():
            (self.root / path.lstrip("/")).write_bytes(content)
        return sha256_hex(files[FIREWALL_UFW_FILE if ufw else FIREWALL_RULES_FILE])

    def run(self, text: str) -> str:
        loader = f"{self.shell} {self.loader}"
        verbs = "".join(f"{verb}() {{ {loader} {verb} {self.root}; }}\n" for verb in ("load", "reload", "drop"))
        probe = f"probe() {{ {self.shell} {self.probe_script} {self.root} '' >{self.directory}/$1; }}\n"
        result = subprocess.run(
            [*self.wrapper, "sh", "-euc", f"PATH={self.programs}:{PATH}\n{verbs}{probe}{text}"],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def probed(self, name: str) -> FirewallRulesFact:
        rules = parse_probe_output("w1", (self.directory / name).read_bytes()).rules
        assert rules is not None
        return rules


@cache
def nft_works() -> bool:
    """Return whether nft works in a new network namespace."""
    if shutil.which("unshare") is None or shutil.which("nft", path=PATH) is None:
        return False
    argv = ["unshare", "-n", "sh", "-c", f"PATH={PATH} nft add table inet nexus_probe"]
    return subprocess.run(argv, capture_output=True, check=False).returncode == 0


@pytest.fixture
def nft(shell: str, tmp_path: Path) -> Firewall:
    if not nft_works():
        pytest.skip("needs nft and network namespaces")
    return Firewall(shell, tmp_path, "unshare", "-n")


@pytest.fixture(params=SHELLS)
def shell(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def is_active(fact: FirewallRulesFact, checksum: str) -> bool:
    return fact.file == checksum and fact.active is not None and fact.active == fact.loaded


def test_probe_reports_loaded_rules_as_active(nft: Firewall) -> None:
    checksum = nft.put(8080)
    nft.run("load; probe one; probe two; load; probe three")
    assert is_active(nft.probed("one"), checksum)
    assert nft.probed("one") == nft.probed("two") == nft.probed("three")


@pytest.mark.parametrize(
    "command",
    [
        "nft flush ruleset",
        "nft delete table inet nexus",
        "nft flush chain inet nexus input",
        "nft add rule inet nexus input tcp dport 8500 accept",
        "nft add element inet nexus cluster { 192.0.2.99 }",
    ],
)
def test_manual_rule_change_is_detected_until_next_load(nft: Firewall, command: str) -> None:
    checksum = nft.put(8080)
    nft.run(f"load; {command}; probe bad; load; probe good")
    assert not is_active(nft.probed("bad"), checksum)
    assert (nft.probed("bad").active is None) == ("flush ruleset" in command or "delete" in command)
    assert is_active(nft.probed("good"), checksum)


def test_unmanaged_tables_are_ignored(nft: Firewall) -> None:
    checksum = nft.put(8080)
    nft.run("load; nft add table inet other; probe now")
    assert is_active(nft.probed("now"), checksum)


def test_rules_from_outdated_file_are_detected(nft: Firewall) -> None:
    before = nft.put(8080)
    nft.run("load; probe before")
    assert nft.put(9090) != before
    (nft.directory / "old.nft").write_bytes(rule_files(8080)[FIREWALL_RULES_FILE])
    nft.run(f"load; probe after; nft -f {nft.directory}/old.nft; probe old")
    assert (nft.probed("before").file, nft.probed("before").loaded) == (before, nft.probed("old").active)
    assert not is_active(nft.probed("old"), nft.probed("after").file or "")


def test_again_reloads_only_previously_loaded_rules(nft: Firewall) -> None:
    checksum = nft.put(8080)
    nft.run("reload; probe never; load; nft flush ruleset; reload; probe flushed; drop; probe dropped; reload; probe after")
    assert is_active(nft.probed("flushed"), checksum)
    for name in ("never", "dropped", "after"):
        assert nft.probed(name) == FirewallRulesFact(None, None, None)


def test_flush_during_load_is_repaired(nft: Firewall) -> None:
    """nftables.service may start during a load, so the load is recorded before the rules are applied."""
    checksum = nft.put(8080)
    nft.program(
        "nft",
        f'PATH={PATH}; nft "$@"; case "$1" in -f) [ ! -e {nft.directory}/once ] || {{ rm {nft.directory}/once; '
        f"nft flush ruleset; {nft.shell} {nft.loader} reload {nft.root}; }} ;; esac",
    )
    nft.run(f": >{nft.directory}/once; load; probe now")
    assert not (nft.directory / "once").exists()
    assert is_active(nft.probed("now"), checksum)


def test_rules_stay_active_during_shutdown(nft: Firewall) -> None:
    """Stopping the unit leaves the table in place, and the flush by nftables.service triggers a reload."""
    checksum = nft.put(8080)
    nft.run("export STATE=stopping; load; drop; probe stopped; nft flush ruleset; reload; probe flushed")
    assert is_active(nft.probed("stopped"), checksum)
    assert is_active(nft.probed("flushed"), checksum)


def test_invalid_rules_fail_load_and_leave_old_rules_active(nft: Firewall) -> None:
    checksum = nft.put(8080)
    rules_file = nft.root / FIREWALL_RULES_FILE.lstrip("/")
    nft.run(f"load; probe before; echo nonsense >{rules_file}; if load 2>/dev/null; then exit 9; fi; probe after")
    assert nft.probed("before") == nft.probed("after")
    assert is_active(nft.probed("after"), checksum)


# Lists rules like ufw 0.36.2. tests/e2e/firewall/test_ufw.py uses the real program.
UFW = """
rules=DIR/rules
case "$*" in
  status) if [ -e DIR/on ]; then echo "Status: active"; echo; cat $rules; else echo "Status: inactive"; fi ;;
  "status numbered") [ -e DIR/on ] || exit 0; awk '{ printf "[%2d] %s\\n", NR, $0 }' $rules ;;
  "--force enable") : >DIR/on; echo x >>DIR/enabled ;;
  "--force delete "*) sed -n "$3p" $rules >>DIR/deleted; sed -i "$3d" $rules ;;
  "allow "*)
    shift; on=; [ "$1" != in ] || { on=" on $3"; shift 3; }
    rule=$(printf '%-26s ALLOW IN    %-26s # nexus' "$8/$2$on" "$(echo "$4" | sed s/^any$/Anywhere/)")
    grep -qxF "$rule" $rules || echo "$rule" >>$rules ;;
  *) echo "ufw: $*" >&2; exit 1 ;;
esac
"""


@pytest.fixture
def ufw(nft: Firewall, tmp_path: Path) -> Firewall:
    host = nft
    host.program("ufw", UFW.replace("DIR", str(tmp_path)))
    (host.root / "etc/ufw/ufw.conf").write_text("ENABLED=yes\n")
    (tmp_path / "rules").write_text("22/tcp                     ALLOW       Anywhere\n")
    (tmp_path / "on").touch()
    return host


def test_ufw_rules_are_added_once_and_detected_in_any_position(ufw: Firewall) -> None:
    checksum = ufw.put(8080, ufw=True)
    lines = (ufw.directory / "rules").read_text()
    ufw.run(f"load; load; probe one; sed -i '1i 443/tcp  ALLOW Anywhere' {ufw.directory}/rules; probe two")
    assert is_active(ufw.probed("one"), checksum)
    assert is_active(ufw.probed("two"), checksum)
    allowed = [x for x in rule_files(8080, ufw=True)[FIREWALL_UFW_FILE].decode().splitlines() if x and not x.startswith("#")]
    assert len((ufw.directory / "rules").read_text().splitlines()) == len(allowed) + 2
    assert lines in (ufw.directory / "rules").read_text()


def test_ufw_port_change_deletes_only_obsolete_rules(ufw: Firewall) -> None:
    """Deleting and re-adding all rules would briefly block gossip."""
    ufw.put(8080, ufw=True)
    with (ufw.root / FIREWALL_UFW_FILE.lstrip("/")).open("a") as file:
        file.write("in on docker0 proto tcp from any to any port 8080\n")
    ufw.run("load; load")
    assert not (ufw.directory / "deleted").exists()
    checksum = ufw.put(9090, ufw=True)
    ufw.run("load; probe now")
    assert {line.split()[0] for line in (ufw.directory / "deleted").read_text().splitlines()} == {"8080/tcp"}
    assert "8080" not in (ufw.directory / "rules").read_text()
    assert is_active(ufw.probed("now"), checksum)


def test_deleted_ufw_rule_is_detected_until_next_load(ufw: Firewall) -> None:
    checksum = ufw.put(8080, ufw=True)
    ufw.run(f"load; sed -i '$d' {ufw.directory}/rules; probe bad; load; probe good")
    assert not is_active(ufw.probed("bad"), checksum)
    assert is_active(ufw.probed("good"), checksum)


def test_table_is_removed_when_host_changes_to_ufw(ufw: Firewall) -> None:
    checksum = ufw.put(8080, ufw=True)
    assert ufw.run("nft add table inet nexus; load; nft list tables; probe without") == ""
    assert is_active(ufw.probed("without"), checksum)


def test_flushed_ufw_is_detected_and_enabled_again(ufw: Firewall) -> None:
    checksum = ufw.put(8080, ufw=True)
    ufw.run(f"load; rm {ufw.directory}/on; probe bad; reload; probe reload; rm {ufw.directory}/on; load; probe load")
    assert ufw.probed("bad").active is None
    assert is_active(ufw.probed("reload"), checksum)
    assert is_active(ufw.probed("load"), checksum)


def test_disabled_ufw_stays_disabled(ufw: Firewall) -> None:
    """There may be no rule for SSH, so enabling it could lock the operator out."""
    ufw.put(8080, ufw=True)
    (ufw.root / "etc/ufw/ufw.conf").write_text("ENABLED=no\n")
    (ufw.directory / "on").unlink()
    ufw.run("load")
    assert not (ufw.directory / "enabled").exists()


def test_probe_reports_no_rules_without_firewall_unit(shell: str, tmp_path: Path) -> None:
    host = Firewall(shell, tmp_path)
    (host.root / FIREWALL_UNIT_FILE.lstrip("/")).unlink()
    host.run("probe now")
    assert parse_probe_output("w1", (tmp_path / "now").read_bytes()).rules is None


@pytest.mark.parametrize("backend", ["legacy", "nf_tables"])
def test_probe_reports_the_backend_of_ufw(ufw: Firewall, backend: str) -> None:
    ufw.program("iptables", f"echo 'iptables v1.8.9 ({backend})'")
    ufw.run("probe now")
    facts = parse_probe_output("w1", (ufw.directory / "now").read_bytes())
    assert (facts.ufw, facts.legacy_ufw) == (True, backend == "legacy")
