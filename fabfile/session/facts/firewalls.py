"""Detect unmanaged firewalls from a host's nftables and iptables rules.

The kernel runs every chain that is attached to the `input` hook. A packet that the managed firewall accepts can therefore
still be dropped by another one. The rules come from the probe's output.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Literal

from ...config.model.network import BRIDGE_DEVICE, MESH_DEVICE, MESH_PORT
from .model import Facts, UnmanagedChain, UnmanagedFirewall

UFW = "ufw"
FIREWALLD_NAME = "firewalld"
MANAGED_CHAIN = "nexus-ops"  # added to an unmanaged table by remote_agents/scripts/firewall/coexist.sh
_RULES_KNOWN_MARKER = "firewalls known"
_IPV6_FAMILIES = ("ip6", "iptables6", "legacy6")
_MAX_RULE_LINES = 20_000  # a host's output is untrusted
_MAX_JUMP_DEPTH = 16  # the kernel's limit
_TABLE = re.compile(r"table (ip6?|inet) ([\w./-]{1,60}) \{")
_CHAIN = re.compile(r"\tchain ([\w./-]{1,60}) \{")
_HOOK = re.compile(r"type filter hook input .*?(?:policy (\w+))?;?$")
_QUOTED = re.compile(r'"(?:[^"\\]|\\.)*"')  # a comment, or the prefix of a log line
# A line of `iptables -S`. The first word names the backend. `iptables` means nf_tables, on a host without nft.
_IPTABLES_RULE = re.compile(r"((?:iptables|legacy)6?) (-[PA]) (\S{1,60}) ?(.*)")
# Expressions that can precede a verdict without excluding any new TCP connection.
_UNCONDITIONAL_MATCH = re.compile(
    r"(?:counter(?: packets \d+ bytes \d+)?|log(?: prefix \"\")?(?: (?:level|flags|group) \S+)*"
    r"|meta l4proto tcp|ip protocol tcp|ct state new)? *"
)
_VERDICT = re.compile(r"(?:^|\s)(?:(accept|drop|reject|jump (\S+)|goto (\S+))\b|xt target \"(DROP|REJECT)\")")
_TARGET = re.compile(r"(?:^|.*\s)-[jg] (\S+)")
# A chain's effect on new connections: no decision (""), accept all, block some, or block all that it does not allow.
_ChainEffect = Literal["", "accept", "some", "all"]
_VERDICT_EFFECTS: Mapping[str, _ChainEffect] = {"accept": "accept", "drop": "all", "reject": "all"}
_SAFE_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_./-]*")
_COMMENT = re.compile(r"-m comment --comment (?:\"\"|\S+) ?")


@dataclass(slots=True)
class _Chain:
    """A parsed chain.

    Attributes:
        hooked: Whether the chain is attached to the input hook.
        default_deny: Whether its policy is to drop.
        rules: For each rule, the verdict or target chain, and whether the rule matches every packet.
    """

    hooked: bool = False
    default_deny: bool = False
    rules: list[tuple[str, bool]] = field(default_factory=list)

    @property
    def jumps_to_managed_chain(self) -> bool:
        """Whether a jump to the managed chain precedes every rule that blocks all packets."""
        for verdict, unconditional in self.rules:
            if verdict == MANAGED_CHAIN or (unconditional and _VERDICT_EFFECTS.get(verdict) == "all"):
                return verdict == MANAGED_CHAIN
        return False


def detect_unmanaged_firewalls(lines: Iterable[str], ufw: bool, firewalld: bool) -> tuple[UnmanagedFirewall, ...] | None:
    """Return the unmanaged firewalls that block any traffic, default-deny ones first.

    Args:
        lines: The probe's output.
        ufw: Whether ufw is enabled.
        firewalld: Whether firewalld is running.

    Returns:
        None if the rules could not be listed and no firewall was detected by other means.
    """
    rules = _rule_lines(lines)
    rules_known = _RULES_KNOWN_MARKER in rules
    by_name: dict[str, UnmanagedFirewall] = {}
    for (family, table), chains in _parse_tables(rules).items():
        firewall_name = _firewall_name(family, table, chains)
        for name, chain in chains.items():
            effect = _evaluate_chain(chains, name, {}) if chain.hooked and family not in _IPV6_FAMILIES else ""
            if effect in ("some", "all"):
                firewall = UnmanagedFirewall(
                    firewall_name, effect == "all", effect == "all" and chain.jumps_to_managed_chain
                )
                by_name[firewall_name] = max(
                    by_name.get(firewall_name, firewall), firewall, key=lambda f: (f.default_deny, not f.has_managed_rules)
                )
    if not rules_known:  # nft's rules are unavailable, but a running firewall can still be reported
        for firewall_name, running in ((UFW, ufw), (FIREWALLD_NAME, firewalld)):
            if running:
                by_name.setdefault(firewall_name, UnmanagedFirewall(firewall_name, False))
    firewalls = tuple(sorted(by_name.values(), key=lambda f: (not f.default_deny, f.name)))
    return firewalls if rules_known or firewalls else None


def find_default_deny_chains(lines: Iterable[str]) -> tuple[UnmanagedChain, ...] | None:
    """Return the default-deny chains that need managed accept rules, or None if nft could not list the rules."""
    rules = _rule_lines(lines)
    return _default_deny_chains(rules) if _RULES_KNOWN_MARKER in rules else None


def find_iptables_chains(lines: Iterable[str]) -> tuple[UnmanagedChain, ...]:
    """Return the default-deny chains in the output of `iptables -S`, which is available even without nft."""
    return _default_deny_chains([line for line in _rule_lines(lines) if _IPTABLES_RULE.match(line)])


def _default_deny_chains(rules: Iterable[str]) -> tuple[UnmanagedChain, ...]:
    return tuple(
        sorted(
            location
            for (family, table), chains in _parse_tables(rules).items()
            if _firewall_name(family, table, chains) not in (UFW, FIREWALLD_NAME)
            for name, chain in chains.items()
            if chain.hooked and _evaluate_chain(chains, name, {}) == "all"
            if (location := _locate_chain(family, table, name))
        )
    )


def blocking_firewalls(firewalls: Iterable[UnmanagedFirewall] | None) -> tuple[str, ...]:
    """Return the names of the default-deny firewalls that lack managed accept rules.

    ufw is never included, because the managed rules are installed through ufw itself.
    """
    return tuple(f.name for f in firewalls or () if f.default_deny and not f.has_managed_rules and f.name != UFW)


def firewall_warnings(facts: Mapping[str, Facts], changing: Iterable[str], coexist: Collection[str]) -> Iterator[str]:
    """Yield warnings for hosts where another firewall may interfere with the managed one.

    Args:
        changing: The hosts that the deploy changes.
        coexist: The hosts where the deploy inserts accept rules into the other firewall.
    """
    for name in changing:
        blocking = blocking_firewalls(facts[name].unmanaged_firewalls)
        if blocking and name not in coexist:
            alternative = "" if FIREWALLD_NAME in blocking else ", or let deploy do it (firewall_coexist: true in hosts.yml)"
            yield (
                f"{name}: {' and '.join(blocking)} blocks incoming traffic by default, regardless of the managed firewall: "
                f"allow UDP port {MESH_PORT} and the interface {MESH_DEVICE} there too, "
                f"and on a load balancer TCP ports 80 and 443{alternative}; check with inv verify (docs/guides/firewall.md)"
            )


def _rule_lines(lines: Iterable[str]) -> list[str]:
    keys = ("nft ", "iptables ", "iptables6 ", "legacy ", "legacy6 ", "firewalls ")
    return [line for line in lines if line.startswith(keys)][:_MAX_RULE_LINES]


def _firewall_name(family: str, table: str, chains: Mapping[str, _Chain]) -> str:
    if family.startswith("legacy"):
        family, table, default_name = "ip", "filter", "iptables-legacy"
    else:
        default_name = "iptables"
    if table == "firewalld" or (table == "filter" and "INPUT_ZONES" in chains):
        return FIREWALLD_NAME
    if family == "inet" or table != "filter":
        return f"nftables table {family} {table}"
    return UFW if any(name.startswith(("ufw-", "ufw6-")) for name in chains) else default_name


def _locate_chain(family: str, table: str, chain: str) -> UnmanagedChain | None:
    """Return the backend and location of a chain, or None if its name is unsafe to write into a rule."""
    version = "6" if family in _IPV6_FAMILIES else ""
    if family.startswith("legacy"):
        return UnmanagedChain(f"ip{version}tables-legacy", chain)
    if family != "inet" and (table, chain) == ("filter", "INPUT"):
        return UnmanagedChain(f"ip{version}tables", chain)
    return (
        UnmanagedChain("nft", f"{family} {table} {chain}")
        if _SAFE_NAME.fullmatch(table) and _SAFE_NAME.fullmatch(chain)
        else None
    )


def _parse_tables(lines: Iterable[str]) -> dict[tuple[str, str], dict[str, _Chain]]:
    tables: dict[tuple[str, str], dict[str, _Chain]] = {}
    chains: dict[str, _Chain] = {}
    chain = _Chain()
    for line in lines:
        text = line.removeprefix("nft ")
        if match := _IPTABLES_RULE.match(line):
            _add_iptables_rule(match, tables.setdefault((match[1], "filter"), {}))
        elif match := _TABLE.match(text):
            chains = tables.setdefault((match[1], match[2]), {})
        elif match := _CHAIN.match(text):
            chain = chains.setdefault(match[1], _Chain())
        elif match := _HOOK.match(text.strip()):
            chain.hooked, chain.default_deny = True, match[1] == "drop"
        elif rule := _parse_rule(text):
            chain.rules.append(rule)
    return tables


def _parse_rule(text: str) -> tuple[str, bool] | None:
    """Return the verdict or target chain and whether the rule matches every packet, or None if it is irrelevant."""
    text = _strip_quoted(text)
    verdict = _VERDICT.search(text)
    conditions = text[: verdict.start()].strip() if verdict else ""
    if verdict is None or ("ct state" in conditions and "invalid" in conditions):  # does not apply to new connections
        return None
    while conditions and (match := _UNCONDITIONAL_MATCH.match(conditions)) and match.end():
        conditions = conditions[match.end() :]
    return verdict[2] or verdict[3] or (verdict[4] or verdict[1]).lower(), not conditions


def _strip_quoted(text: str) -> str:
    """Blank out comments and log prefixes, which could be mistaken for verdicts."""
    return _QUOTED.sub(lambda m: m[0] if m[0] in ('"DROP"', '"REJECT"') else '""', text)


def _add_iptables_rule(match: re.Match[str], chains: dict[str, _Chain]) -> None:
    _, kind, name, rest = match.groups()
    chain = chains.setdefault(name, _Chain())
    if name == "INPUT":
        chain.hooked = True
    if kind == "-P":
        chain.default_deny = rest == "DROP"
    elif target := _TARGET.match(text := _strip_quoted(rest)):
        conditions = _COMMENT.sub("", text[: target.start(1) - 3]).strip()
        verdict = {"DROP": "drop", "REJECT": "reject", "ACCEPT": "accept"}.get(target[1], target[1])
        chain.rules.append((verdict, conditions in ("", "-p tcp")))


def _evaluate_chain(chains: Mapping[str, _Chain], name: str, cache: dict[str, _ChainEffect], depth: int = 0) -> _ChainEffect:
    """Return a chain's effect: that of its first unconditional verdict, or else of its policy. `cache` memoizes it."""
    if name in cache or name not in chains or depth > _MAX_JUMP_DEPTH:
        return cache.get(name, "")
    cache[name] = ""
    partial_effect: _ChainEffect = ""
    for verdict, unconditional in chains[name].rules:
        effect = (
            _VERDICT_EFFECTS[verdict] if verdict in _VERDICT_EFFECTS else _evaluate_chain(chains, verdict, cache, depth + 1)
        )
        if unconditional and effect in ("accept", "all"):
            cache[name] = effect if effect == "all" else partial_effect or effect
            return cache[name]
        if effect in ("some", "all"):
            partial_effect = "some"
    cache[name] = "all" if chains[name].default_deny else partial_effect
    return cache[name]


def firewalld_commands() -> str:
    """Return the shell commands that permanently admit the cluster network in firewalld.

    Docker cannot create its network if the bridge is in any zone but `docker`. Commands need the bridge without Docker too,
    so the zone is created as Docker would. Trusting the subnet as a source instead would admit forged packets.
    """
    return (
        f"firewall-cmd --permanent --add-port={MESH_PORT}/udp; "
        f"firewall-cmd --permanent --zone=trusted --add-interface={MESH_DEVICE}; "
        "firewall-cmd --permanent --get-zones | grep -qw docker || firewall-cmd --permanent --new-zone=docker; "
        "firewall-cmd --permanent --zone=docker --set-target=ACCEPT; "
        f"firewall-cmd --permanent --zone=docker --add-interface={BRIDGE_DEVICE}"
    )
