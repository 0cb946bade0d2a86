"""Tests for scripts/firewall next to another firewall, with real nft and iptables in network namespaces."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from fabfile.deploy.desired.firewall import cluster_addresses, firewall_manifest, firewall_view
from fabfile.session.facts.model import Facts, UnmanagedChain
from fabfile.session.facts.paths import FIREWALL_COEXIST_FILE, FIREWALL_RULES_FILE, FIREWALL_SCRIPT, FIREWALL_UFW_FILE
from fabfile.session.facts.probe import parse_probe_output
from tests.integration.deploy.desired import test_firewall_traffic
from tests.support.hosts.fake_programs import PATH
from tests.support.hosts.script_host import SHELLS
from tests.support.samples.cluster import ADDRESSES, CLUSTER

from .test_firewall_sh import Firewall, nft_works

pytestmark = pytest.mark.slow
CLOUD = """
PROGRAM -A INPUT -m state --state RELATED,ESTABLISHED -j ACCEPT
PROGRAM -A INPUT -i lo -j ACCEPT
PROGRAM -A INPUT -p tcp --dport 22 -j ACCEPT
PROGRAM -A INPUT -j REJECT
PROGRAM -A FORWARD -j REJECT
"""
TABLE = """
nft add table inet mine
nft add chain inet mine in '{ type filter hook input priority 5; policy drop; }'
nft add chain inet mine through '{ type filter hook forward priority 5; policy drop; }'
nft add rule inet mine in ct state established,related accept
nft add rule inet mine in tcp dport 22 counter accept comment '"jump nexus-ops here"'
"""
# In the style of `iptables-restore-translate`, with rules that iptables cannot parse.
BY_NFT = """
nft add table ip filter
nft add chain ip filter INPUT '{ type filter hook input priority 0; policy drop; }'
nft add set ip filter friends '{ type ipv4_addr; flags interval; }'
nft add rule ip filter INPUT ip saddr @friends tcp dport '{ 22, 2222 }' accept
nft add rule ip filter INPUT ct state established,related accept
"""
UNMANAGED = {
    UnmanagedChain("iptables", "INPUT"): CLOUD.replace("PROGRAM", "iptables-nft"),
    UnmanagedChain("iptables-legacy", "INPUT"): CLOUD.replace("PROGRAM", "iptables-legacy"),
    UnmanagedChain("nft", "inet mine in"): TABLE,
}
V6 = {
    UnmanagedChain("ip6tables", "INPUT"): CLOUD.replace("PROGRAM", "ip6tables-nft"),
    UnmanagedChain("nft", "ip6 six in"): TABLE.replace("inet mine", "ip6 six"),
}
LISTS = {
    "iptables": "nft -s list chain ip filter INPUT",
    "iptables-legacy": "iptables-legacy -S INPUT",
    "nft": "nft -s list chain inet mine in",
}
JUMP = re.compile(r"(?:jump|-j) nexus-ops(?!-| here)")
FLUSHES = {
    "iptables": "iptables-nft -F INPUT",
    "iptables-legacy": "iptables-legacy -F INPUT",
    "nft": "nft delete table inet mine",
}


def rule_files(*chains: UnmanagedChain, host: str = "all1", ufw: bool = False) -> dict[str, bytes]:
    view = firewall_view(CLUSTER, CLUSTER.host(host), cluster_addresses(ADDRESSES.values()), (22,), ufw, chains)
    return {
        f.path: f.content or b""
        for f in firewall_manifest(view).files
        if f.path in (FIREWALL_RULES_FILE, FIREWALL_UFW_FILE, FIREWALL_COEXIST_FILE)
    }


class Host(Firewall):
    """A `Firewall` with the loader installed at its real path, where the probe looks for it."""

    def __init__(self, shell: str, directory: Path, *wrapper: str) -> None:
        super().__init__(shell, directory, *wrapper)
        target = self.root / FIREWALL_SCRIPT.lstrip("/")
        target.parent.mkdir(parents=True)
        shutil.copy(self.loader, target)

    def write_rules(self, *chains: UnmanagedChain, host: str = "all1") -> None:
        for path, content in rule_files(*chains, host=host).items():
            (self.root / path.lstrip("/")).write_bytes(content)

    @property
    def hide_coexist_file(self) -> str:
        return f"mv {self.root}{FIREWALL_COEXIST_FILE} {self.directory}/saved"

    @property
    def restore_coexist_file(self) -> str:
        return f"mv {self.directory}/saved {self.root}{FIREWALL_COEXIST_FILE}"

    def facts(self, name: str) -> Facts:
        return parse_probe_output("w1", (self.directory / name).read_bytes())

    def is_active(self, name: str) -> bool:
        rules = self.facts(name).coexist_rules
        return rules is not None and rules.loaded is not None and rules.active == rules.loaded


@pytest.fixture(params=SHELLS)
def host(request: pytest.FixtureRequest, tmp_path: Path) -> Host:
    programs = ("iptables-nft", "iptables-legacy", "ip6tables-nft")
    if not nft_works() or any(shutil.which(program, path=PATH) is None for program in programs):
        pytest.skip("nft and both kinds of iptables are needed, in a namespace")
    return Host(str(request.param), tmp_path, "unshare", "-n")


def parts(output: str) -> list[str]:
    return [part.strip() for part in output.split("=====\n")]


@pytest.mark.parametrize("chain", UNMANAGED, ids=str)
def test_accept_rules_are_inserted_once_and_fully_removed(host: Host, chain: UnmanagedChain) -> None:
    """The probe reports the chain and the inserted rules. Unmanaged rules are never changed."""
    host.write_rules(chain)
    everything = "nft list ruleset; iptables-legacy -S"
    show = f"echo =====; {LISTS[chain.backend]}; echo =====; {everything}"
    text = host.run(
        f"{UNMANAGED[chain]}\n{show}; probe before; load; {show}; load; {show}; probe after\n"
        f"{host.hide_coexist_file}; load; {show}; probe gone\n{host.restore_coexist_file}; load; drop; {show}"
    )
    original, _, once, ruleset_once, twice, ruleset_twice, after_removal, ruleset_removed, after_drop, ruleset_dropped = (
        parts(text)[1:]
    )
    assert host.facts("before").unmanaged_chains == host.facts("after").unmanaged_chains == (chain,)
    assert [f.has_managed_rules for f in host.facts("after").unmanaged_firewalls or ()] == [True]
    assert host.is_active("after")
    for listing, all_rules in ((once, ruleset_once), (twice, ruleset_twice)):
        assert len(JUMP.findall(all_rules)) == 1
        assert [line for line in listing.splitlines() if not JUMP.search(line)] == original.splitlines()
    assert after_removal == after_drop == original
    assert "nexus-ops" not in (ruleset_removed + ruleset_dropped).replace("jump nexus-ops here", "")
    assert host.facts("gone").coexist_rules is None


@pytest.mark.parametrize("chain", UNMANAGED, ids=str)
def test_deleted_jump_rule_is_detected(host: Host, chain: UnmanagedChain) -> None:
    """The managed chain still exists, and the comment of an unmanaged rule mentions it."""
    host.write_rules(chain)
    handle = "nft -a list chain inet mine in | sed -n 's/.*jump nexus-ops comment.*handle //p'"
    delete = f"nft delete rule inet mine in handle $({handle})"
    if chain.backend != "nft":
        delete = f"{UNMANAGED[chain].split()[0]} -D INPUT -m comment --comment nexus -j nexus-ops"
    host.run(f"{UNMANAGED[chain]}\nload; probe one; {delete}; probe taken")
    assert [host.is_active(name) for name in ("one", "taken")] == [True, False]


@pytest.mark.parametrize("chain", UNMANAGED, ids=str)
def test_flush_or_preceding_drop_rule_is_detected_and_repaired(host: Host, chain: UnmanagedChain) -> None:
    host.write_rules(chain)
    unmanaged = UNMANAGED[chain]
    flush = f"{FLUSHES[chain.backend]}\n{unmanaged}"
    drop_all = {"nft": "nft insert rule inet mine in counter drop"}.get(
        chain.backend, f"{unmanaged.split()[0]} -I INPUT -j DROP"
    )
    host.run(
        f"{unmanaged}\nload; probe one\n{flush}\nprobe flushed; reload; probe back\n{drop_all}\nprobe late; load; probe good"
    )
    assert [host.is_active(name) for name in ("one", "flushed", "back", "late", "good")] == [
        True,
        False,
        True,
        False,
        True,
    ]
    assert [f.has_managed_rules for f in host.facts("flushed").unmanaged_firewalls or ()] == [False]


@pytest.mark.parametrize("chain", UNMANAGED, ids=str)
def test_flushed_forward_chain_is_detected_and_repaired(host: Host, chain: UnmanagedChain) -> None:
    host.write_rules(chain)
    flush = "nft flush chain inet mine through" if chain.backend == "nft" else f"{UNMANAGED[chain].split()[0]} -F FORWARD"
    host.run(f"{UNMANAGED[chain]}\nload; probe one; {flush}; probe flushed; load; load; probe good")
    assert [host.is_active(name) for name in ("one", "flushed", "good")] == [True, False, True]
    assert host.facts("one").coexist_rules == host.facts("good").coexist_rules


def test_missing_unmanaged_chain_is_skipped(host: Host) -> None:
    """The other firewall may start later during boot. Its table must not be created."""
    host.write_rules(*(c for c in UNMANAGED if c.backend != "iptables-legacy"))
    text = host.run("load; nft list ruleset; probe now")
    assert "table inet nexus" in text
    assert "mine" not in text
    assert host.is_active("now")


@pytest.mark.parametrize("iptables_can_read", [True, False])
def test_iptables_table_created_by_nft_gets_accept_rules(host: Host, iptables_can_read: bool) -> None:
    """If iptables cannot read the table, the rules are inserted with nft."""
    chain = UnmanagedChain("iptables", "INPUT")
    host.write_rules(chain)
    if not iptables_can_read:
        host.program("iptables-nft-restore", "echo 'table is incompatible, use nft' >&2; exit 1")
    show = "echo =====; nft -s list table ip filter"
    text = host.run(f"{BY_NFT}\n{show}; probe before; load; load; {show}; probe now; {host.hide_coexist_file}; load; {show}")
    original, loaded, removed = parts(text)[1:]
    assert host.facts("before").unmanaged_chains == (chain,)
    assert len(JUMP.findall(loaded)) == 1
    assert "@friends" in loaded
    assert host.is_active("now")
    assert removed == original


def test_ipv6_tables_accept_only_load_balancer_ports(host: Host) -> None:
    """Cluster traffic uses IPv4."""
    host.write_rules(*V6)
    show = "nft -s list table ip6 filter; nft -s list table ip6 six"
    text = host.run("\n".join(V6.values()) + f"\nprobe before; load; {show}; probe now")
    assert host.facts("before").unmanaged_chains == tuple(sorted(V6))
    assert host.facts("before").unmanaged_firewalls == ()
    lines = {line.strip() for line in text.splitlines()}
    assert {"tcp dport 80 counter accept", "tcp dport 443 counter accept", "tcp dport { 80, 443 } accept"} <= lines
    assert "8301" not in text
    assert host.is_active("now")


def test_iptables_failure_fails_load_but_loads_managed_table(host: Host) -> None:
    chain = UnmanagedChain("iptables-legacy", "INPUT")
    host.write_rules(chain)
    host.program("iptables-legacy-restore", "echo 'out of memory' >&2; exit 1")
    text = host.run(f"{UNMANAGED[chain]}\nif load 2>/dev/null; then exit 9; fi; nft list table inet nexus; probe now")
    assert "8301" in text
    assert not host.is_active("now")


@pytest.fixture(params=UNMANAGED, ids=str)
def firewalled_worker(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[test_firewall_traffic.Host, str]]:
    """Yield a worker behind an unmanaged firewall, and the command that loads the managed rules."""
    if not test_firewall_traffic.namespaces_work() or shutil.which("iptables-legacy", path=PATH) is None:
        pytest.skip("needs root, network namespaces, nftables and iptables")
    files = Host("sh", tmp_path)
    files.write_rules(request.param, host="w1")
    with ExitStack() as stack:
        inside = test_firewall_traffic.namespace(stack)
        clients = {client: test_firewall_traffic.namespace(stack) for client in test_firewall_traffic.WAYS}
        test_firewall_traffic.enter(inside, "ip", "link", "set", "lo", "up")
        for client, link in test_firewall_traffic.WAYS.items():
            test_firewall_traffic.connect(inside, clients[client], *link)
        server = [
            sys.executable,
            "-c",
            test_firewall_traffic.SERVER,
            "8301",
            str(test_firewall_traffic.PUBLISHED),
            str(test_firewall_traffic.OTHER),
        ]
        process = stack.enter_context(
            subprocess.Popen(["nsenter", "-t", str(inside), "-n", *server], stdout=subprocess.PIPE, text=True)
        )
        stack.callback(process.kill)
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        test_firewall_traffic.enter(inside, "sh", "-euc", f"PATH={PATH}\n{UNMANAGED[request.param]}")
        test_firewall_traffic.serve(stack, clients["container"], test_firewall_traffic.SERVER, 22)
        rules = test_firewall_traffic.DOCKER_NAT + test_firewall_traffic.PERMITS
        test_firewall_traffic.enter(inside, "sh", "-ec", "echo 1 >/proc/sys/net/ipv4/ip_forward; nft -f -", stdin=rules)
        yield test_firewall_traffic.Host(inside, clients), f"sh {files.loader} load {files.root}"


def test_unmanaged_firewall_admits_same_traffic_as_managed_rules(
    firewalled_worker: tuple[test_firewall_traffic.Host, str],
) -> None:
    """The mesh reaches Consul, and marked packets pass the input and forward chains. Other traffic stays blocked."""
    host, load = firewalled_worker
    allowed = (
        ("neighbour", 8301),
        ("stranger", test_firewall_traffic.PUBLISHED),
        ("stranger", test_firewall_traffic.FORWARDED),
    )
    assert all(host.blocks(*connection) for connection in allowed)
    test_firewall_traffic.enter(host.inside, "sh", "-c", load)
    assert all(host.reaches(*connection) for connection in allowed)
    assert host.blocks("stranger", 8301)
    assert host.blocks("neighbour", test_firewall_traffic.FORWARDED + 1)
    assert all(host.blocks(client, test_firewall_traffic.OTHER) for client in test_firewall_traffic.WAYS)
