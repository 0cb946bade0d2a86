"""Tests that untrusted probe output yields usable facts or an error, and cannot exhaust memory."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import tarfile
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from fabfile.common.errors import HostError, NexusError
from fabfile.config.inventory import parser
from fabfile.deploy.commands import _fact_json, _fact_row
from fabfile.deploy.plan import checks as plan_checks
from fabfile.session.consul_client.lock_holders import describe_cluster_lock, is_other_process
from fabfile.session.facts import identity
from fabfile.session.facts.addresses import resolve_addresses
from fabfile.session.facts.model import Facts
from fabfile.session.facts.probe import parse_probe_output
from fabfile.session.facts.tar_reader import read_tar_files
from fabfile.session.network import checks as network_checks
from fabfile.session.network.peers import choose_endpoints, vantage_of
from tests.unit.session.facts.test_probe import RECORDED, make_tar, probe_output

HOSTILE_FIELDS = st.sampled_from(
    [
        "",
        " ",
        "x",
        "-",
        "-1",
        "0",
        "1.5",
        "nan",
        "inf",
        "1e400",
        "9" * 18,
        "9" * 400,
        "9" * 5000,
        "²",
        "٣",
        "1_0",
        "0x10",
        "999.1.1.1",
        "01.2.3.4",
        "1.2.3.4",
        "::1",
        "fe80::1%eth0",
        "1.2.3",
        "UNKNOWN",
        "a\x1b]0;t\x07",
        "\u202e",
        "a\x85b",
        "\t",
        "\0",
    ]
)


def use_facts(facts: Facts) -> None:
    """Use one host's facts as plan, deploy, detect, unlock and the safety checks do."""
    text = "cluster: c\nhosts: {m1: {ssh: 192.0.2.1, roles: [manager, worker]}}\nadmin_from: [192.0.2.0/24]\n"
    cluster, _ = parser.parse_inventory(text, Path("hosts.yml"), state_root=Path("/nowhere"), home=Path("/nowhere"))
    by_host = {"m1": facts}
    _fact_row("m1", facts, None)
    _fact_json(cluster.hosts[0], facts, None)
    if facts.lock:
        describe_cluster_lock(facts.lock)
        is_other_process(facts.lock.origin)
    addresses = resolve_addresses(cluster, by_host, {})
    plan_checks.check_host_requirements(by_host)
    plan_checks.check_admin_access(cluster, by_host, addresses)
    identity.read_identities(by_host)
    network_checks.missing_packages(cluster.hosts[0], facts, mesh=True)
    network_checks.check_range_unused(cluster, by_host, addresses)
    choose_endpoints(addresses["m1"], vantage_of(facts))


@st.composite
def mutated_outputs(draw: st.DrawFn) -> bytes:
    """Generate the recorded output with some fields replaced and arbitrary bytes appended."""
    lines = RECORDED.splitlines()
    for _ in range(draw(st.integers(1, 4))):
        n = draw(st.integers(1, len(lines) - 1))
        fields = lines[n].split(" ")
        fields[draw(st.integers(0, len(fields) - 1))] = draw(HOSTILE_FIELDS)
        lines[n] = " ".join(fields)
    if draw(st.booleans()):
        lines.append(f"ssh {draw(HOSTILE_FIELDS)} {draw(HOSTILE_FIELDS)}")
    text = "\n".join(lines)
    return text.encode("utf-8", "surrogatepass") + b"\ncontents\n" + draw(st.just(b"") | st.binary(max_size=40))


@given(
    mutated_outputs()
    | st.binary(max_size=200)
    | st.binary(max_size=99).map(lambda b: b"nexus-probe 1\n" + b + b"\ncontents\n")
)
def test_mutated_output_gives_usable_facts_or_nexus_error(output: bytes) -> None:
    with suppress(NexusError):
        use_facts(parse_probe_output("m1", output))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("memory_kb 4026532", "memory_kb 1" + "0" * 400),
        ("cpus 2", "cpus " + "9" * 5000),
        ("10.0.0.1/", "999.0.0.1/"),
        ("2a01:4f8::1/", "2a01:::1/"),
        ("000200C0 00FFFFFF", "000200C0"),
        ("000200C0 00FFFFFF", "000200C0 00FFFFFF 00FFFFFF"),
        ("000200C0 00FFFFFF", "000200C000 00FFFFFF"),
        ("000200C0 00FFFFFF", "000200C0 mask"),
        ("lacks wireguard", "lacks "),
        ("now 1700000000.123456789", "now inf"),
        ("now 1700000000.123456789", "now 1e300"),
    ],
)
def test_out_of_range_value_raises_host_error(old: str, new: str) -> None:
    assert old in RECORDED
    with pytest.raises(HostError, match=r"^m1: the probe output is invalid \("):
        parse_probe_output("m1", probe_output(RECORDED.replace(old, new)))


def test_route_device_cannot_inject_control_characters() -> None:
    """The error about an overlapping range prints it."""
    facts = parse_probe_output("m1", probe_output(f"{RECORDED}net a\x1b]0;t\x07 00004D0A 0000FFFF\n"))
    assert facts.routes[-1].device.isprintable()


@pytest.mark.parametrize("line", ["ssh UNKNOWN 65535", "ssh garbage 22", "ssh 192.0.2.9 x", "ssh 192.0.2.9 99999", "ssh "])
def test_invalid_ssh_client_address_is_unknown(line: str) -> None:
    """sshd reports UNKNOWN if its connection is not a socket. The operator's address cannot be checked then."""
    facts = parse_probe_output("m1", probe_output(f"{RECORDED}{line}\n"))
    assert (facts.ssh_client, facts.ssh_port) == (None, None)
    known = parse_probe_output("m1", probe_output(f"{RECORDED}ssh fe80::1%eth0 2222\n"))
    assert (known.ssh_client, known.ssh_port) == ("fe80::1%eth0", 2222)


@pytest.mark.parametrize("since", ["1" + "0" * 30, "-5", "253402300799999"])
def test_lock_with_out_of_range_times_is_still_parsed(since: str) -> None:
    """It must be reported so that `unlock` can remove it."""
    text = RECORDED.replace("lock since 1699999000", f"lock since {since}")
    lock = parse_probe_output("m1", probe_output(text.replace("lock expires 1700000800", f"lock expires {'9' * 25}"))).lock
    assert lock
    assert lock.expires > 1.7e9
    assert "ann@laptop" in describe_cluster_lock(lock)


def tar_of(*members: tuple[tarfile.TarInfo, bytes], tar_format: int = tarfile.GNU_FORMAT) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w", format=tar_format) as tar:
        for info, content in members:
            info.size = len(content)
            tar.addfile(info, io.BytesIO(content))
    return out.getvalue()


def entry(name: str, kind: bytes = tarfile.REGTYPE, link: str = "") -> tarfile.TarInfo:
    info = tarfile.TarInfo(name)
    info.type, info.linkname = kind, link
    return info


def test_tar_reader_skips_links_devices_and_directories() -> None:
    special = [
        entry("self", tarfile.SYMTYPE, "self"),
        entry("hard", tarfile.LNKTYPE, "hard"),
        entry("a", tarfile.SYMTYPE, "b"),
        entry("null", tarfile.CHRTYPE),
        entry("pipe", tarfile.FIFOTYPE),
        entry("directory", tarfile.DIRTYPE),
    ]
    packed = tar_of((entry("etc/a"), b"A"), *((info, b"") for info in special), (entry("etc/b"), b""))
    assert read_tar_files(packed) == {"/etc/a": b"A", "/etc/b": b""}


@pytest.mark.parametrize("compress", [gzip.compress, bz2.compress, lzma.compress])
def test_compressed_archive_is_refused(compress: object) -> None:
    """2 MB of compressed input could expand to 2 GB."""
    with pytest.raises(HostError, match="is invalid"):
        parse_probe_output("m1", probe_output(tail=compress(tar_of((entry("a"), b"\0" * 5_000_000)))))  # type: ignore[operator]


@given(st.integers(0, 1600), st.binary(min_size=1, max_size=16), st.booleans())
@example(124, b"\xff" * 12, False)  # a negative size in tar's base-256 encoding
@example(124, b"77777777777\0", True)
def test_corrupt_archive_never_yields_more_than_its_size(offset: int, noise: bytes, fix_checksum: bool) -> None:
    """The reader terminates or raises ValueError, even if the header checksum is valid."""
    packed = bytearray(make_tar(a=b"x" * 600, b=b"y"))
    packed[offset : offset + len(noise)] = noise
    if fix_checksum:
        total = sum(packed[:148]) + 8 * 32 + sum(packed[156:512])
        packed[148:156] = b"%06o\0 " % total
    try:
        files = read_tar_files(bytes(packed))
    except ValueError:
        return
    assert sum(map(len, files.values())) <= len(packed)
