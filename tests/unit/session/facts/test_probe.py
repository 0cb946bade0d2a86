"""Tests for parsing the probe's output, both recorded and malformed."""

from __future__ import annotations

import io
import tarfile
from ipaddress import IPv4Network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.common.errors import HostError
from fabfile.session.facts.manifest import Account, File, Manifest, Unit
from fabfile.session.facts.model import FirewallRulesFact, Route, UnitFact
from fabfile.session.facts.probe import parse_probe_output
from tests.support.hosts.script_host import sha256_hex

HCL = b'node_name = "m1"\n'
RECORDED = f"""nexus-probe 1
now 1700000000.123456789
machine x86_64
bits 64
os.PRETTY_NAME Debian GNU/Linux 12 (bookworm)
os.VERSION_ID 12
os.ID debian
cpus 2
memory_kb 4026532
disk 20000000 4096
python Python 3.11.2
boot 5a0c8e0e-3c0b-4a51-9c39-1d1f0a3d7a55
route default via 10.0.0.254 dev eth1 proto dhcp src 10.0.0.1 metric 100
2: eth0    inet 192.0.2.1/24 brd 192.0.2.255 scope global dynamic eth0\\       valid_lft 86000sec preferred_lft 86000sec
3: docker0    inet 172.17.0.1/16 brd 172.17.255.255 scope global docker0\\       valid_lft forever preferred_lft forever
14: eth1    inet 10.0.0.1/24 brd 10.0.0.255 scope global eth1\\       valid_lft forever preferred_lft forever
2: eth0    inet6 2a01:4f8::1/64 scope global \\       valid_lft forever preferred_lft forever
net eth0 000200C0 00FFFFFF
net docker0 000011AC 0000FFFF
lacks wireguard
users root daemon consul
current generations/0123456789ab
previous generations/ba9876543210
stamp consul.service 1111 -
store {"a" * 64} {"b" * 64}
lock id 77aa
lock origin laptop:boot:4242
lock operator ann@laptop
lock command deploy --hosts all
lock since 1699999000
lock expires 1700000800
systemd 252
unit consul.service enabled
unit caddy.service disabled
unit nexus-worker.service enabled
unit nexus-balancer.service disabled
unit nexus-snapshot.timer enabled
rules-loaded 0f0f
rules-loaded 1e1e
rules-active 2d2d  -
consul.service         loaded active   running Consul of the Nexus cluster lab
nexus-balancer.service masked inactive dead    nexus-balancer.service
nexus-worker.service   loaded failed   failed  Worker agent
nexus-snapshot.timer   loaded active   waiting Snapshots of the Nexus cluster lab
Id=consul.service
NeedDaemonReload=no

Id=caddy.service
NeedDaemonReload=yes

status nexus-worker.service cannot read nexus/assignments/w1/services since 2026-11-25 03:00:00 UTC: 403 ACL not found
current-manifest user\tconsul\t/var/lib/consul
current-manifest file\t/etc/consul.d/consul.hcl\t0640\troot\tconsul\t{sha256_hex(HCL)}
current-manifest unit\tconsul.service\tenabled\tactive\t1111\t-
file /etc/consul.d/consul.hcl 640 root consul {len(HCL)} -
file /usr/local/bin/consul 755 root root 150000000 {"c" * 64}
not-regular /etc/nexus/host.json
checksum /etc/consul.d/consul.hcl {sha256_hex(HCL)}
"""


def make_tar(**files: bytes) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for name, content in files.items():
            info = tarfile.TarInfo(name)
            info.size = len(content)
            tar.addfile(info, io.BytesIO(content))
    return out.getvalue()


def probe_output(text: str = RECORDED, tail: bytes | None = None) -> bytes:
    return text.encode() + b"contents\n" + (make_tar(**{"etc/consul.d/consul.hcl": HCL}) if tail is None else tail)


def test_recorded_output_is_parsed() -> None:
    """The recording is from a deployed Debian manager."""
    facts = parse_probe_output("m1", probe_output())
    assert (facts.arch, facts.bits, facts.cpus, facts.memory_kb, facts.disk_kb) == ("amd64", 64, 2, 4026532, 80000000)
    assert (facts.os_id, facts.os_version, facts.os_name) == ("debian", "12", "Debian GNU/Linux 12 (bookworm)")
    assert (facts.python, facts.systemd, facts.now) == ((3, 11, 2), 252, 1700000000.123456789)
    assert (facts.default_device, facts.default_address()) == ("eth1", "10.0.0.1")
    assert facts.users == {"root", "daemon", "consul"}
    assert (facts.current, facts.pending, facts.store) == ("0123456789ab", None, {"a" * 64, "b" * 64})
    assert facts.stamps == {"consul.service": "1111 -"}
    assert facts.not_regular == {"/etc/nexus/host.json"}
    assert facts.manifest == Manifest(
        (Account("consul", "/var/lib/consul"),),
        (),
        (File("/etc/consul.d/consul.hcl", sha256_hex(HCL), "0640", "root", "consul"),),
        (Unit("consul.service", "1111", "-"),),
    )


def test_routes_are_parsed() -> None:
    routes = parse_probe_output("m1", probe_output()).routes
    assert routes == (Route(IPv4Network("192.0.2.0/24"), "eth0"), Route(IPv4Network("172.17.0.0/16"), "docker0"))
    assert [route.is_external for route in routes] == [True, False]


@pytest.mark.parametrize(
    "line",
    [
        pytest.param("net nexus0 00014D0A 00FFFFFF", id="bridge"),
        pytest.param("net nexus-wg 00004D0A 0000FFFF", id="mesh"),
        pytest.param("net * 00004D0A 0000FFFF", id="unreachable"),
        pytest.param("net tun0 00000080 00000080", id="default route of a VPN"),
    ],
)
def test_routes_that_cannot_conflict_with_the_cluster_network_are_omitted(line: str) -> None:
    facts = parse_probe_output("m1", probe_output(f"{RECORDED}{line}\n"))
    assert [route.device for route in facts.routes] == ["eth0", "docker0"]


def test_only_permanent_global_ipv6_addresses_are_parsed() -> None:
    """They are sorted, so that the peer lists do not depend on the kernel's order."""
    flags = ("temporary dynamic", "deprecated", "tentative", "dadfailed")
    lines = [f"2: eth0    inet6 2a01:4f8::a{n}/64 scope global {flag} " for n, flag in enumerate(flags)]
    lines += ["2: eth0    inet6 fd00::1/64 scope global ", "3: eth1    inet6 2600:1f18::5/128 scope global dynamic "]
    facts = parse_probe_output("m1", probe_output(RECORDED + "\n".join(lines) + "\n"))
    assert facts.ipv6_addresses == ("2600:1f18::5", "2a01:4f8::1")
    assert facts.external_addresses() == ["192.0.2.1", "10.0.0.1", "2600:1f18::5", "2a01:4f8::1"]


def test_missing_network_programs_are_parsed() -> None:
    assert parse_probe_output("m1", probe_output(f"{RECORDED}lacks wg\n")).lacks == {"wg", "wireguard"}
    assert parse_probe_output("m1", probe_output(RECORDED.replace("lacks wireguard\n", ""))).lacks == set()


def test_computed_checksum_overrides_recorded_one() -> None:
    """Small files also include their content, and modes have four digits."""
    files = parse_probe_output("m1", probe_output()).files
    config, binary = files["/etc/consul.d/consul.hcl"], files["/usr/local/bin/consul"]
    assert (config.sha256, config.mode, config.group, config.content) == (sha256_hex(HCL), "0640", "consul", HCL)
    assert (binary.sha256, binary.mode, binary.size, binary.content) == ("c" * 64, "0755", 150000000, None)


def test_unit_states_are_parsed() -> None:
    """A unit that has a file but is not loaded by systemd is inactive."""
    units = parse_probe_output("m1", probe_output()).units
    assert units == {
        "consul.service": UnitFact("loaded", "active", "running", enabled=True),
        "caddy.service": UnitFact("loaded", "inactive", "dead", enabled=False, outdated=True),
        "nexus-worker.service": UnitFact("loaded", "failed", "failed", enabled=True),
        "nexus-balancer.service": UnitFact("masked", "inactive", "dead", enabled=False),
        "nexus-snapshot.timer": UnitFact("loaded", "active", "waiting", enabled=True),
    }
    assert [name for name, unit in units.items() if unit.running] == ["consul.service", "nexus-snapshot.timer"]


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("rules-loaded 0f\nrules-loaded 1e\nrules-active 2d  -\n", FirewallRulesFact("0f", "1e", "2d")),
        ("rules-loaded 0f\nrules-loaded 1e\nrules-active -\n", FirewallRulesFact("0f", "1e", None)),
        ("rules-active 2d  -\n", FirewallRulesFact(None, None, "2d")),
        ("rules-loaded 0f\nrules-active 2d  -\n", FirewallRulesFact(None, None, "2d")),
        ("", None),
    ],
)
def test_loaded_and_active_firewall_rules_are_parsed(lines: str, expected: FirewallRulesFact | None) -> None:
    """An incomplete record of the loaded rules is ignored."""
    text = "".join(line for line in RECORDED.splitlines(keepends=True) if not line.startswith("rules-"))
    assert parse_probe_output("m1", probe_output(text + lines)).rules == expected


def test_agent_status_text_is_parsed() -> None:
    assert parse_probe_output("m1", probe_output()).status_texts == {
        "nexus-worker.service": "cannot read nexus/assignments/w1/services since 2026-11-25 03:00:00 UTC: 403 ACL not found"
    }


def test_lock_is_parsed() -> None:
    lock = parse_probe_output("m1", probe_output()).lock
    assert lock is not None
    assert (lock.id, lock.owner, lock.operation, lock.origin) == (
        "77aa",
        "ann@laptop",
        "deploy --hosts all",
        "laptop:boot:4242",
    )
    assert (lock.since, lock.expires) == (1699999000, 1700000800)


@pytest.mark.parametrize(
    ("machine", "bits", "arch"),
    [
        ("x86_64", 64, "amd64"),
        ("amd64", 64, "amd64"),
        ("aarch64", 64, "arm64"),
        ("arm64", 64, "arm64"),
        ("armv7l", 32, "armv7"),
        ("armv8l", 32, "armv7"),
        ("aarch64", 32, "armv7"),
        ("riscv64", 64, None),
        ("armv6l", 32, None),
        ("i686", 32, None),
        ("ppc64le", 64, None),
        ("s390x", 64, None),
    ],
)
def test_machine_and_userland_map_to_architecture(machine: str, bits: int, arch: str | None) -> None:
    text = RECORDED.replace("machine x86_64", f"machine {machine}").replace("bits 64", f"bits {bits}")
    facts = parse_probe_output("m1", probe_output(text))
    assert (facts.machine, facts.arch) == (machine, arch)


def test_32_bit_userland_on_x86_64_is_unsupported() -> None:
    assert parse_probe_output("m1", probe_output(RECORDED.replace("bits 64", "bits 32"))).arch is None


@pytest.mark.parametrize(
    ("line", "python"),
    [("python Python 3.9.2", (3, 9, 2)), ("python Python 3.13.0rc1", (3, 13, 0)), ("python ", ()), ("", ())],
)
def test_python_version_is_parsed_as_tuple(line: str, python: tuple[int, ...]) -> None:
    assert parse_probe_output("m1", probe_output(RECORDED.replace("python Python 3.11.2", line))).python == python


@pytest.mark.parametrize(("line", "number"), [("systemd 252.22-1~deb12u1\n", 252), ("systemd 257~rc1\n", 257), ("", 0)])
def test_systemd_version_is_parsed_as_number(line: str, number: int) -> None:
    """Distribution suffixes are ignored. Without systemd, the version is 0."""
    assert parse_probe_output("m1", probe_output(RECORDED.replace("systemd 252\n", line))).systemd == number


def test_minimal_host_gets_default_facts() -> None:
    """The host has no ip, systemd, Python or managed files."""
    text = "nexus-probe 1\nnow 1.5\nmachine x86_64\nbits 64\ncpus 1\nmemory_kb 1\npython \nusers root\nstore\n"
    facts = parse_probe_output("h1", probe_output(text, b""))
    assert (facts.default_address(), facts.default_device, facts.units, facts.files) == (None, None, {}, {})
    assert (facts.current, facts.previous, facts.lock, facts.store) == (None, None, None, frozenset())
    assert (facts.os_id, facts.os_name, facts.systemd, facts.python) == ("unknown", "unknown", 0, ())


@pytest.mark.parametrize(
    "output",
    [
        b"",
        b"\n",
        b"contents\n",
        b"Welcome to the machine!\n",
        b"nexus-probe 2\nnow 1\ncontents\n",
        b"Welcome\n" + probe_output(),
        probe_output().split(b"\ncontents\n")[0],
        b"nexus-probe 1\ncontents\n",
        probe_output(RECORDED.replace("cpus 2", "cpus two")),
        probe_output(RECORDED.replace("bits 64\n", "")),
        probe_output(RECORDED.replace("now 1700000000.123456789", "now ")),
        probe_output(RECORDED.replace("unit caddy.service disabled", "unit caddy.service")),
        probe_output(RECORDED.replace("file /usr", "file u /usr")),
        probe_output(RECORDED.replace("lock since 1699999000", "lock since yesterday")),
        probe_output(RECORDED.replace("not-regular /etc/nexus/host.json", "not-regular ")),
    ],
)
def test_truncated_or_malformed_output_raises_host_error(output: bytes) -> None:
    with pytest.raises(HostError) as caught:
        parse_probe_output("m1", output)
    assert caught.value.host == "m1"


@pytest.mark.parametrize("tail", [b"garbage", make_tar(a=b"x" * 2000)[:1000], b"\xff" * 2048])
def test_corrupt_contents_archive_raises_host_error(tail: bytes) -> None:
    with pytest.raises(HostError) as caught:
        parse_probe_output("m1", probe_output(tail=tail))
    assert caught.value.host == "m1"


@given(st.integers(0, len(RECORDED)), st.binary(max_size=8))
def test_output_truncated_anywhere_raises_only_host_error(cut: int, noise: bytes) -> None:
    with pytest.raises(HostError):
        parse_probe_output("m1", RECORDED.encode()[:cut] + noise)
