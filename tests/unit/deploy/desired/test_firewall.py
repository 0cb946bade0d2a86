"""Tests for the rendered firewall rules: nftables, ufw and coexistence with other firewalls."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.common.errors import InputError, InvalidFile
from fabfile.config.inventory.parser import parse_inventory
from fabfile.config.model.cluster import Cluster
from fabfile.deploy.desired.firewall import (
    ROUTER_MARK,
    cluster_addresses,
    deployed_chains,
    firewall_manifest,
    firewall_view,
)
from fabfile.session.facts.manifest import Manifest
from fabfile.session.facts.model import UnmanagedChain
from fabfile.session.facts.paths import (
    FIREWALL_COEXIST_FILE,
    FIREWALL_RULES_FILE,
    FIREWALL_SCRIPT,
    FIREWALL_UFW_FILE,
    FIREWALL_UNIT_FILE,
    NFTABLES_DROP_IN,
    XTABLES_DROP_INS,
)
from nexus_agents.common.packet_mark import PERMIT_MARK
from tests.support.samples.cluster import ADDRESSES, CLUSTER, CONTEXT, desired_manifest, facts_for

BALANCERS, WORKERS = {"lb1", "all1"}, {"w1", "mw1", "all1"}
V4, V6 = ("203.0.113.0/24", "198.51.100.7/32"), ("2001:db8::/48",)
each_host = pytest.mark.parametrize("name", [h.name for h in CLUSTER.hosts])


def firewall(
    name: str,
    ufw: bool = False,
    admin: tuple[str, ...] = (),
    ssh: tuple[int, ...] = (22,),
    others: tuple[UnmanagedChain, ...] = (),
) -> Manifest:
    cluster = replace(CLUSTER, admin_from=admin)
    allowed = cluster_addresses(ADDRESSES.values())
    return firewall_manifest(firewall_view(cluster, cluster.host(name), allowed, ssh, ufw, others))


def single_host_firewall(ufw: bool = False, others: tuple[UnmanagedChain, ...] = ()) -> Manifest:
    host = CLUSTER.host("m1")
    return firewall_manifest(firewall_view(replace(CLUSTER, hosts=(host,)), host, ("10.0.0.4",), (22,), ufw, others))


def file_text(manifest: Manifest, path: str) -> str:
    (content,) = (f.content for f in manifest.files if f.path == path)
    return (content or b"").decode()


def rules(name: str, **options: object) -> str:
    """Return the nftables rules without comments."""
    lines = file_text(firewall(name, **options), FIREWALL_RULES_FILE).splitlines()  # type: ignore[arg-type]
    return "\n".join(x for x in lines if not x.strip().startswith("#"))


def ufw_rules(name: str, **options: object) -> list[str]:
    content = file_text(firewall(name, ufw=True, **options), FIREWALL_UFW_FILE)  # type: ignore[arg-type]
    return [x for x in content.splitlines() if x and not x.startswith("#")]


def ssh_rules(content: str) -> list[str]:
    return [x.strip() for x in content.splitlines() if "dport { 22 }" in x]


@each_host
@pytest.mark.parametrize("ufw", [True, False])
def test_rules_ignore_order_and_duplicates_in_input(name: str, ufw: bool) -> None:
    cluster = replace(CLUSTER, admin_from=V4)
    views = [
        firewall_view(cluster, cluster.host(name), cluster_addresses(addresses), ssh, ufw)
        for addresses, ssh in (
            (list(ADDRESSES.values()), [22, 2222]),
            ([*reversed(ADDRESSES.values()), ADDRESSES["m1"]], [2222, 22, 22]),
        )
    ]
    assert firewall_manifest(views[0]) == firewall_manifest(views[1])


def test_cluster_addresses_are_unique_and_sorted_numerically() -> None:
    """The set has each host's bind address and advertised address."""
    (elements,) = re.findall(r"set cluster \{[^}]*elements = \{ ([^}]*) \}", rules("w1", admin=V4))
    assert elements == "10.0.0.1, 10.0.0.2, 10.0.0.3, 10.0.0.4, 10.0.0.5, 203.0.113.1, 203.0.113.5"


def test_rules_replace_only_managed_table_and_drop_by_default() -> None:
    content = rules("all1", admin=V4 + V6)
    assert set(re.findall(r"table (\w+ \w+)", content)) == {"inet nexus"}
    assert content.index("delete table inet nexus") < content.index("table inet nexus {")
    assert "flush" not in content
    assert "hook input priority filter; policy drop;" in content


def test_ssh_is_open_to_all_without_admin_from() -> None:
    assert ssh_rules(rules("w1")) == ["tcp dport { 22 } accept"]
    assert "admin" not in rules("w1")


@pytest.mark.parametrize(
    ("admin", "sources"),
    [(V4, ["ip saddr @admin4"]), (V6, ["ip6 saddr @admin6"]), (V4 + V6, ["ip saddr @admin4", "ip6 saddr @admin6"])],
)
def test_admin_from_limits_ssh_to_admins_and_cluster(admin: tuple[str, ...], sources: list[str]) -> None:
    content = rules("w1", admin=admin)
    assert ssh_rules(content) == [f"{source} tcp dport {{ 22 }} accept" for source in ["ip saddr @cluster", *sources]]
    for network in admin:
        (sets,) = re.findall(rf"set admin{6 if ':' in network else 4} \{{[^}}]*elements = \{{ ([^}}]*) \}}", content)
        assert network in sets.split(", ")
    assert ("set admin4" in content, "set admin6" in content) == (V4[0] in admin, V6[0] in admin)


def test_only_detected_sshd_ports_are_open() -> None:
    assert "tcp dport { 2200, 2222 } accept" in rules("w1", ssh=(2222, 2200))
    assert " 22 " not in rules("w1", ssh=(2222, 2200))


@each_host
def test_web_ports_are_open_only_on_load_balancers(name: str) -> None:
    assert ("80, 443" in rules(name)) == (name in BALANCERS)
    assert "udp dport 443" not in rules(name)  # HTTP/3 is off
    assert ("proto tcp from any to any port 443" in ufw_rules(name)) == (name in BALANCERS)
    assert ("proto tcp from any to any port 80" in ufw_rules(name)) == (name in BALANCERS)


@each_host
def test_consul_ports_are_open_only_to_the_mesh(name: str) -> None:
    assert [x.strip() for x in rules(name).splitlines() if re.search("830[01]", x)] == [
        'iifname "nexus-wg" tcp dport { 8300, 8301 } accept',
        'iifname "nexus-wg" udp dport 8301 accept',
    ]
    assert [x for x in ufw_rules(name) if re.search("830[01]", x)] == [
        "in on nexus-wg proto tcp from any to any port 8300,8301",
        "in on nexus-wg proto udp from any to any port 8301",
    ]


@each_host
def test_mesh_port_is_open_to_everyone_for_udp_only(name: str) -> None:
    assert [x.strip() for x in rules(name).splitlines() if "8302" in x] == ["udp dport 8302 accept"]
    assert [x for x in ufw_rules(name) if "8302" in x] == ["proto udp from any to any port 8302"]


@pytest.mark.parametrize(("ufw", "path"), [(False, FIREWALL_RULES_FILE), (True, FIREWALL_UFW_FILE)])
def test_mesh_port_is_closed_on_a_single_host(ufw: bool, path: str) -> None:
    assert "8302" not in file_text(single_host_firewall(ufw), path)


def test_rules_name_no_host_addresses() -> None:
    """Adding a host therefore changes no firewall, unless `admin_from` is set."""
    text = rules("w1") + "".join(ufw_rules("w1"))
    assert [address for address in cluster_addresses(ADDRESSES.values()) if address in text] == []


def test_admin_from_does_not_open_cluster_ports_to_host_addresses() -> None:
    lines = [x.strip() for x in rules("w1", admin=V4).splitlines() if "@cluster" in x]
    assert lines == ["ip saddr @cluster tcp dport { 22 } accept"]


@each_host
@pytest.mark.parametrize("port", ["8500", "8600", "8502", "8503", "2019"])
def test_loopback_ports_are_never_open(name: str, port: str) -> None:
    """These are Consul's HTTP, DNS and gRPC ports, and Caddy's admin API."""
    assert port not in rules(name) + "".join(ufw_rules(name))


@each_host
def test_forward_chain_exists_only_on_workers(name: str) -> None:
    """Only workers run containers, whose published ports are forwarded."""
    assert ("hook forward" in rules(name)) == (name in WORKERS)


def test_firewall_and_router_use_the_same_mark() -> None:
    assert ROUTER_MARK == PERMIT_MARK


@pytest.mark.parametrize(("legacy", "backends"), [(False, ["iptables", "ip6tables"]), (True, ["iptables-legacy"])])
def test_only_the_mark_bypasses_ufw(legacy: bool, backends: list[str]) -> None:
    view = firewall_view(CLUSTER, CLUSTER.host("all1"), (), (22,), True, legacy_ufw=legacy)
    lines = [x for x in file_text(firewall_manifest(view), FIREWALL_COEXIST_FILE).splitlines() if not x.startswith("#")]
    assert lines == [*(f"into {backend} INPUT" for backend in backends), f"mark {ROUTER_MARK}"]


def test_ufw_host_gets_ufw_rules_instead_of_nft_table() -> None:
    common = {FIREWALL_SCRIPT: "0755", FIREWALL_UNIT_FILE: "0644", NFTABLES_DROP_IN: "0644"}
    assert {f.path: f.mode for f in firewall("all1", ufw=True).files} == {
        FIREWALL_UFW_FILE: "0644",
        FIREWALL_COEXIST_FILE: "0644",
        **common,
    }
    assert {f.path: f.mode for f in firewall("all1").files} == {FIREWALL_RULES_FILE: "0644", **common}


def test_nftables_service_reloads_managed_rules() -> None:
    """nftables.service flushes all tables on start, reload and stop. The firewall unit is not ordered after it."""
    drop_in = file_text(firewall("w1"), NFTABLES_DROP_IN).splitlines()
    command = "-+/bin/sh /usr/local/lib/nexus/firewall.sh reload"
    assert drop_in[-3:] == [f"ExecStartPost={command}", f"ExecReload={command}", f"ExecStopPost={command}"]
    assert "nftables" not in file_text(firewall("w1"), FIREWALL_UNIT_FILE)


@each_host
def test_ufw_rules_leave_ssh_to_operator(name: str) -> None:
    """`admin_from` has no effect with ufw. Each line is a plain argument list."""
    assert ufw_rules(name, admin=V4) == ufw_rules(name)
    assert all(re.fullmatch(r"(in on nexus-wg )?proto (tcp|udp) from [\w.]+ to any port [\d,]+", x) for x in ufw_rules(name))
    assert not [x for x in ufw_rules(name) if re.search(r"\b22\b", x)]


def test_changed_rules_reload_instead_of_restart() -> None:
    """A reload replaces the rules without leaving the host unprotected."""
    (one,), (two,) = firewall("w1").units, firewall("w1", admin=V4).units
    assert one.restart_stamp == two.restart_stamp
    assert one.reload_stamp != two.reload_stamp


def test_order_of_admin_networks_does_not_change_rules() -> None:
    assert rules("w1", admin=V4) == rules("w1", admin=V4[::-1])


def inventory(admin: object) -> Cluster:
    document = {
        "cluster": "prod",
        "admin_from": admin,
        "hosts": {"m1": {"ssh": "192.0.2.1", "roles": ["manager"], "primary": True}},
    }
    return parse_inventory(json.dumps(document), Path("/ops/hosts.yml"), state_root=Path("/ops/.nexus"), home=Path("/root"))[
        0
    ]


@pytest.mark.parametrize(
    ("network", "normal"),
    [
        ("203.0.113.7", "203.0.113.7/32"),
        ("2001:DB8:0:0::/48", "2001:db8::/48"),
        ("2001:db8::0001", "2001:db8::1/128"),
        ("203.0.113.0/255.255.255.0", "203.0.113.0/24"),
    ],
)
def test_admin_networks_are_normalized(network: str, normal: str) -> None:
    assert inventory([network]).admin_from == (normal,)


@pytest.mark.parametrize(
    "hostile",
    [
        "0.0.0.0/0 } ; flush ruleset ; {",
        "203.0.113.7\n",
        "203.0.113.7, 0.0.0.0/0",
        "$(id)",
        "`id`",
        "",
        "any",
        "203.0.113.7/24",
        "fe80::1%eth0/64%",
        "203.0.113.7 # x",
        "٣.0.0.1",
        0,
        3405803783,
        None,
        True,
    ],
)
def test_admin_from_rejects_anything_but_networks(hostile: object) -> None:
    """This prevents injection of nft syntax."""
    with pytest.raises(InvalidFile) as caught:
        inventory([hostile])
    assert {error.path[0] for error in caught.value.validation_errors} == {"admin_from"}


@pytest.mark.parametrize("zoned", ["fe80::1%eth0", "fe80::%eth0/64", "fe80::1%x } accept", "::%\n}\nflush ruleset #"])
def test_admin_from_rejects_ipv6_zone(zoned: str) -> None:
    """A zone can contain arbitrary text."""
    with pytest.raises(InvalidFile) as caught:
        inventory([zoned])
    assert {error.path[0] for error in caught.value.validation_errors} == {"admin_from"}


@given(st.text(alphabet="0123456789abcdef:./{};\n $x", max_size=30))
def test_admin_networks_contain_only_address_characters(hostile: str) -> None:
    try:
        networks = inventory([hostile]).admin_from
    except InputError:
        return
    allowed = cluster_addresses(ADDRESSES.values())
    view = firewall_view(replace(CLUSTER, admin_from=networks), CLUSTER.host("w1"), allowed, (22,), False)
    assert all(re.fullmatch(r"[0-9a-f.:]+/[0-9]+", n) for n in view.admin4 + view.admin6)


IPTABLES, NFT_CHAIN = UnmanagedChain("iptables", "INPUT"), UnmanagedChain("nft", "inet mine in")
LEGACY, IP6TABLES = UnmanagedChain("iptables-legacy", "INPUT"), UnmanagedChain("ip6tables", "INPUT")


def coexist_rules(name: str, *others: UnmanagedChain) -> list[str]:
    content = file_text(
        firewall(name, others=others),
        FIREWALL_COEXIST_FILE,
    )
    return [x for x in content.splitlines() if not x.startswith("#")]


@each_host
def test_coexist_rules_allow_same_traffic_as_managed_rules(name: str) -> None:
    """SSH is the exception: it gets no rule."""
    lines = coexist_rules(name, IPTABLES, NFT_CHAIN)
    assert lines[:2] == ["into iptables INPUT", "into nft inet mine in"]
    ports = [
        *{"m1": ["875"], "w1": ["874", "876", "877"], "lb1": ["874"]}.get(name, ["874", "875", "876", "877"]),
        "8300",
        "8301",
    ]
    by_port = [x for x in lines if x.endswith("-j nexus-ops-from")]
    assert by_port == [
        *(f"iptables -A nexus-ops -p tcp --dport {port} -j nexus-ops-from" for port in ports),
        "iptables -A nexus-ops -p udp --dport 8301 -j nexus-ops-from",
    ]
    assert [x for x in lines if "-A nexus-ops-from " in x] == ["iptables -A nexus-ops-from -i nexus-wg -j ACCEPT"]
    assert f'nft iifname "nexus-wg" tcp dport {{ {", ".join(ports)} }} accept' in lines
    assert not [x for x in lines if "saddr" in x]
    assert {"iptables -A nexus-ops -p udp --dport 8302 -j ACCEPT", "nft udp dport { 8302 } accept"} <= set(lines)
    for rule in ("iptables -A nexus-ops -p tcp --dport 443 -j ACCEPT", "nft tcp dport { 80, 443 } accept"):
        assert (rule in lines) == (name in BALANCERS)
    assert (f"mark {ROUTER_MARK}" in lines) == (name != "m1")
    assert not [
        x
        for x in lines
        if re.search(r"\b22\b|-j ACCEPT$", x)
        and "-i " not in x
        and "-s " not in x
        and not re.search("port (80|443|8302) ", x)
    ]


def test_coexist_rules_use_only_required_syntaxes() -> None:
    """iptables-legacy needs no nft rules, and an nft table needs no iptables rules. Only public ports need IPv6."""
    syntaxes = [{x.split()[0] for x in coexist_rules("lb1", chain)} - {"mark"} for chain in (LEGACY, NFT_CHAIN, IP6TABLES)]
    assert syntaxes == [{"into", "iptables"}, {"into", "nft", "nft6"}, {"into", "ip6tables", "nft", "nft6"}]
    assert "ip6tables -A nexus-ops -p udp --dport 8302 -j ACCEPT" in coexist_rules("w1", IP6TABLES)
    assert single_host_firewall(others=(IP6TABLES,)) == single_host_firewall()


def test_iptables_loaders_reapply_coexist_rules() -> None:
    """Drop-ins are installed only for iptables chains. A change of chains reloads the firewall unit."""

    def paths(*others: UnmanagedChain) -> set[str]:
        return {f.path for f in firewall("w1", others=others).files} - {f.path for f in firewall("w1").files}

    assert paths(IPTABLES, NFT_CHAIN) == paths(LEGACY) == {FIREWALL_COEXIST_FILE, *XTABLES_DROP_INS}
    assert paths(NFT_CHAIN) == {FIREWALL_COEXIST_FILE}
    assert "ExecStartPost=-+/bin/sh /usr/local/lib/nexus/firewall.sh reload" in file_text(
        firewall("w1", others=(LEGACY,)), XTABLES_DROP_INS[0]
    )
    (without,), (one,), (two,) = (
        firewall("w1", others=others).units for others in ((), (NFT_CHAIN,), (NFT_CHAIN, IPTABLES))
    )
    assert len({unit.reload_stamp for unit in (without, one, two)}) == 3
    assert without.restart_stamp == one.restart_stamp


def test_unmanaged_chains_are_parsed_back_from_coexist_file() -> None:
    """If nft cannot list the chains, the deployed rules must stay unchanged."""
    others = (IPTABLES, LEGACY, NFT_CHAIN)
    assert deployed_chains(facts_for(firewall("w1", others=others)).files) == others
    assert deployed_chains(facts_for(firewall("w1")).files) == ()


def test_coexist_file_requires_firewall_coexist() -> None:
    host = replace(CLUSTER.host("w1"), firewall_coexist=True)
    coexisting = replace(CLUSTER, hosts=tuple(host if h.name == "w1" else h for h in CLUSTER.hosts))
    chains = {"w1": (IPTABLES,), "m1": (IPTABLES,)}
    for cluster, name, expected in ((CLUSTER, "w1", False), (coexisting, "w1", True), (coexisting, "m1", False)):
        manifest = desired_manifest(name, context=replace(CONTEXT, cluster=cluster, unmanaged_chains=chains))
        assert (FIREWALL_COEXIST_FILE in {f.path for f in manifest.files}) == expected
