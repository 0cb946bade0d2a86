"""Tests for detecting unmanaged firewalls in nft and iptables listings."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fabfile.session.facts.firewalls import (
    blocking_firewalls,
    detect_unmanaged_firewalls,
    find_default_deny_chains,
    firewall_warnings,
    firewalld_commands,
)
from fabfile.session.facts.model import UnmanagedChain, UnmanagedFirewall
from tests.support.samples.cluster import bare_facts

ORACLE = """\
table ip filter {
	chain INPUT {
		type filter hook input priority filter; policy accept;
		tcp dport 22 counter accept
		\x20counter reject with icmp type host-prohibited
"""
FIREWALLD = """\
table inet firewalld { # progname firewalld
	chain filter_INPUT {
		type filter hook input priority filter + 10; policy accept;
		ct state invalid drop
		jump filter_INPUT_ZONES
		reject with icmpx admin-prohibited
	chain filter_INPUT_ZONES {
		goto filter_IN_public
"""
FAIL2BAN = """\
table inet f2b-table {
	chain f2b-chain {
		type filter hook input priority filter - 1; policy accept;
		tcp dport 22 ip saddr @addr-set-sshd reject with icmp port-unreachable
"""


HOOK = "\t\ttype filter hook input priority filter; policy {};\n"


def probe_lines(text: str, *status_lines: str) -> list[str]:
    lines = [f"nft {line}" if line.startswith(("table", "\t")) else line for line in text.splitlines()]
    return [*lines, *(status_lines or ("firewalls known",))]


def detect(text: str, *status_lines: str, ufw: bool = False, firewalld: bool = False) -> tuple[tuple[str, bool], ...] | None:
    firewalls = detect_unmanaged_firewalls(probe_lines(text, *status_lines), ufw, firewalld)
    return None if firewalls is None else tuple((f.name, f.default_deny) for f in firewalls)


def chain(*rules: str, policy: str = "accept", extra: str = "") -> str:
    return "table inet mine {\n\tchain in {\n" + HOOK.format(policy) + "".join(f"\t\t{rule}\n" for rule in rules) + extra


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (ORACLE, (("iptables", True),)),
        (FIREWALLD, (("firewalld", True),)),
        (FAIL2BAN, (("nftables table inet f2b-table", False),)),
        (FAIL2BAN + ORACLE, (("iptables", True), ("nftables table inet f2b-table", False))),
        (ORACLE + "\tchain ufw-before-input {\n", (("ufw", True),)),
        ("table ip filter {\n\tchain INPUT {\n\t\ttype filter hook input priority filter; policy accept;\n", ()),
        ("legacy -P INPUT DROP\n", (("iptables-legacy", True),)),
        (
            "legacy -P INPUT ACCEPT\nlegacy -A INPUT -p tcp -m tcp --dport 22 -j ACCEPT\n"
            'legacy -A INPUT -m comment --comment "the rest" -j REJECT --reject-with icmp-host-prohibited\n',
            (("iptables-legacy", True),),
        ),
        (
            "legacy -P INPUT ACCEPT\nlegacy -A INPUT -j RH\nlegacy -A RH -i lo -j ACCEPT\nlegacy -A RH -j DROP\n",
            (("iptables-legacy", True),),
        ),
        ("legacy -P INPUT ACCEPT\nlegacy -A INPUT -s 192.0.2.9/32 -j DROP\n", (("iptables-legacy", False),)),
        ("legacy -P INPUT ACCEPT\nlegacy -A FORWARD -j DROP\n", ()),
    ],
)
def test_firewall_is_identified_by_name_and_default_policy(text: str, expected: tuple[tuple[str, bool], ...]) -> None:
    assert detect(text) == expected


@pytest.mark.parametrize(
    ("text", "default_deny"),
    [
        (chain(policy="drop"), True),
        (chain("counter packets 3 bytes 180 drop"), True),
        (chain('log prefix "accept? drop " level info drop'), True),
        (chain("meta l4proto tcp reject with tcp reset"), True),
        (chain("ct state new counter drop"), True),
        (chain('xt target "REJECT"'), True),
        (chain('counter accept comment "all"', "counter drop"), None),
        (chain("counter accept", policy="drop"), None),
        (chain('tcp dport 22 accept comment "never drop"'), None),
        (chain("ct state invalid drop"), None),
        (chain("ct state vmap { invalid : drop, established : accept }"), None),
        (chain("ip saddr 192.0.2.9 drop"), False),
        (chain("ip saddr 192.0.2.9 drop", "counter accept", policy="drop"), False),
        (chain("iifname eth0 jump a", "jump a", extra="\tchain a {\n\t\tdrop\n"), True),
        (chain("iifname eth0 jump a", extra="\tchain a {\n\t\tdrop\n"), False),
        (chain("jump a", extra="\tchain a {\n\t\tgoto b\n\tchain b {\n\t\tjump a\n"), None),
        (chain("jump gone"), None),
        ("table inet mine {\n\tchain other {\n\t\tdrop\n", None),
    ],
)
def test_default_deny_is_detected_from_rules_and_policy(text: str, default_deny: bool | None) -> None:
    """The first unconditional rule decides, or else the policy. None means that no new connection is blocked."""
    assert detect(text) == (() if default_deny is None else (("nftables table inet mine", default_deny),))


def test_firewalls_are_unknown_without_nft_output() -> None:
    """If nft is missing or not permitted, only an active ufw or firewalld is reported."""
    assert detect("", "nothing") is None
    assert detect("", "nothing", ufw=True, firewalld=True) == (("firewalld", False), ("ufw", False))
    assert detect("") == ()
    assert detect("", ufw=True, firewalld=True) == ()


def test_very_long_jump_chain_does_not_crash() -> None:
    """The output is untrusted, so jumps beyond the kernel's depth limit are ignored."""
    extra = "".join(f"\tchain c{n} {{\n\t\tjump c{n + 1}\n" for n in range(5000))
    assert detect(chain("jump c0", extra=extra)) == ()


def test_deploy_warns_about_default_deny_firewall() -> None:
    """It does not warn about ufw, selective rules, unchanged hosts or hosts with firewall_coexist."""
    firewalls = (
        UnmanagedFirewall("iptables", True),
        UnmanagedFirewall("ufw", True),
        UnmanagedFirewall("nftables table inet b", False),
    )
    facts = {
        "w1": bare_facts(unmanaged_firewalls=firewalls),
        "w2": bare_facts(unmanaged_firewalls=firewalls),
        "m1": bare_facts(),
    }
    (warning,) = firewall_warnings(facts, ["m1", "w1"], ["m1", "w2"])
    assert warning.startswith("w1: iptables blocks incoming traffic by default")
    assert "firewall_coexist: true in hosts.yml" in warning
    assert not list(firewall_warnings(facts, ["m1", "w1"], ["w1"]))


def test_firewalld_warning_does_not_suggest_firewall_coexist() -> None:
    """That setting cannot open ports in firewalld."""
    (warning,) = firewall_warnings(
        {"w1": bare_facts(unmanaged_firewalls=(UnmanagedFirewall("firewalld", True),))}, ["w1"], []
    )
    assert "firewall_coexist" not in warning


IP6 = ORACLE.replace("table ip ", "table ip6 ")
LEGACY = "legacy -P INPUT ACCEPT\nlegacy -A INPUT -p tcp -m tcp --dport 22 -j ACCEPT\nlegacy -A INPUT -j DROP\n"
WITH_MANAGED_JUMP = ORACLE.replace("\t\ttcp", "\t\tcounter jump nexus-ops\n\t\ttcp")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (ORACLE, [("iptables", "INPUT")]),
        (WITH_MANAGED_JUMP + "\tchain nexus-ops {\n\t\ttcp dport 80 counter accept\n", [("iptables", "INPUT")]),
        (ORACLE.replace("INPUT", "input"), [("nft", "ip filter input")]),
        (IP6, [("ip6tables", "INPUT")]),
        (LEGACY, [("iptables-legacy", "INPUT")]),
        (LEGACY.replace("legacy", "legacy6"), [("ip6tables-legacy", "INPUT")]),
        (
            chain(policy="drop") + "\tchain two {\n" + HOOK.format("accept") + "\t\tdrop\n",
            [("nft", "inet mine in"), ("nft", "inet mine two")],
        ),
        (chain(policy="drop").replace("chain in", "chain 9in"), []),
        (FAIL2BAN + FIREWALLD, []),
        (ORACLE + "\tchain ufw-before-input {\n", []),
        (IP6 + "\tchain ufw6-before-input {\n", []),
        (ORACLE.replace("INPUT", "FORWARD").replace("hook input", "hook forward"), []),
    ],
)
def test_default_deny_chains_are_found_for_coexistence(text: str, expected: list[tuple[str, str]]) -> None:
    """Chains of ufw and firewalld, and chains that only ban some sources, are excluded."""
    assert find_default_deny_chains(probe_lines(text)) == tuple(UnmanagedChain(*fields) for fields in expected)


def test_default_deny_chains_are_unknown_without_nft() -> None:
    """The iptables-legacy listing alone does not show which other rules exist."""
    assert find_default_deny_chains(probe_lines(LEGACY, "nothing")) is None


@pytest.mark.parametrize(
    ("text", "opened"),
    [
        (WITH_MANAGED_JUMP, True),
        (LEGACY.replace("-A INPUT -p", "-A INPUT -m comment --comment nexus -j nexus-ops\nlegacy -A INPUT -p"), True),
        (ORACLE + "\t\tcounter jump nexus-ops\n", False),
        (chain("counter jump nexus-ops", policy="drop"), True),
        (chain("counter jump nexus-ops", policy="drop", extra="\tchain b {\n" + HOOK.format("drop")), False),
        (ORACLE, False),
    ],
)
def test_firewall_with_managed_rules_first_is_not_blocking(text: str, opened: bool) -> None:
    """The managed jump must precede the deny rule in every default-deny chain."""
    (firewall,) = detect_unmanaged_firewalls(probe_lines(text), ufw=False, firewalld=False) or ()
    assert (firewall.default_deny, firewall.has_managed_rules) == (True, opened)
    assert blocking_firewalls([firewall]) == (() if opened else (firewall.name,))


def test_ipv6_only_rules_are_ignored() -> None:
    """Cluster traffic uses IPv4."""
    assert detect(IP6 + LEGACY.replace("legacy", "legacy6")) == ()


@settings(deadline=None)  # a slow machine must not fail the test
@given(
    st.lists(
        st.sampled_from(["nft ", "legacy ", "legacy6 ", "nft \t", "nft \t\t", "legacy -A INPUT ", "nft table ip "]).flatmap(
            lambda head: st.text(max_size=60).map(lambda tail: head + tail)
        ),
        max_size=20,
    )
)
def test_arbitrary_output_never_raises(lines: list[str]) -> None:
    firewalls = detect_unmanaged_firewalls(lines, ufw=False, firewalld=False)
    assert firewalls is None or all(isinstance(f, UnmanagedFirewall) for f in firewalls)
    chains = find_default_deny_chains([*lines, "firewalls known"])
    assert all(isinstance(c, UnmanagedChain) for c in chains or ())


def test_firewalld_commands_leave_the_bridge_in_dockers_zone_and_match_the_guide() -> None:
    commands = firewalld_commands().split("; ")
    assert [command.split()[2] for command in commands if "nexus0" in command] == ["--zone=docker"]
    assert "\n".join(commands) in (Path(__file__).parents[4] / "docs/reference/network.md").read_text()
