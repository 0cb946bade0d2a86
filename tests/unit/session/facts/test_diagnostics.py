"""Tests for parsing the diagnostics that a host reports to `inv doctor`."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.common.errors import HostError
from fabfile.common.formatting import sanitize_line
from fabfile.observe.doctor.diagnose import diagnose
from fabfile.session.facts.diagnostics import Disk, HostDiagnostics, parse_host_diagnostics
from tests.support.samples.diagnostics import make_diagnostics

RECORDED = b"""nexus-doctor 1
now 1797619123.4
disk 1000 500 - - rw /mnt/a b
disk 1000 500 64 32 ro /
memory 4000 1000
load 0.42
Id=cron.service
ActiveState=failed
StateChangeTimestamp=Fri 2026-12-18 18:36:22 UTC

Id=consul.service
ActiveState=inactive
StateChangeTimestamp=

reboot 1797619123 libc6 linux-image
snapshot 0 1797619000
no-udp w2
stale cron.service
stale ssh.service
mute 10.0.0.2
contents
"""


def test_recorded_output_is_parsed() -> None:
    """Sizes become bytes, and times become Unix seconds."""
    assert parse_host_diagnostics("w1", RECORDED) == HostDiagnostics(
        (Disk("/mnt/a b", 1_024_000, 512_000), Disk("/", 1_024_000, 512_000, 64, 32, True)),
        4_096_000,
        1_024_000,
        {"cron.service": ("failed", 1_797_618_982.0), "consul.service": ("inactive", None)},
        1_797_619_123.0,
        "libc6 linux-image",
        {},
        (0.0, 1_797_619_000.0),
        load=0.42,
        tcp_only_peers=("w2",),
        stale_units=("cron.service", "ssh.service"),
        unresponsive_nameservers=("10.0.0.2",),
    )


@pytest.mark.parametrize(
    "output",
    [
        b"",
        b"hello\ncontents\n",
        RECORDED.partition(b"contents")[0],
        RECORDED.replace(b"memory 4000", b"memory x"),
        RECORDED.replace(b"disk 1000 500 -", b"disk 1000"),
        RECORDED.replace(b"reboot 1797619123", b"reboot soon"),
        RECORDED.replace(b"snapshot 0 ", b"snapshot "),
        RECORDED.replace(b"snapshot 0", b"snapshot x"),
        RECORDED + b"no archive at all",
    ],
)
def test_truncated_or_malformed_output_raises_host_error(output: bytes) -> None:
    with pytest.raises(HostError) as caught:
        parse_host_diagnostics("w1", output)
    assert caught.value.host == "w1"


def test_escape_sequences_in_names_are_sanitized() -> None:
    """The names of mounts, units and packages are untrusted."""
    output = RECORDED.replace(b"/mnt/a b", b"/mnt/\x1b[2J").replace(b"Id=cron", b"Id=\x1b[2J").replace(b"libc6", b"\x1b[2J")
    diagnostics = parse_host_diagnostics("w1", output)
    assert "\x1b" not in f"{diagnostics.disks[0].mount}{list(diagnostics.units)}{diagnostics.reboot_packages}"


WORD = st.sampled_from(["0", "-", "-5", "1e999", "nan", "9" * 30, "9" * 5000, "=", "web=", "ro", "{0}", "\x1b"]) | st.text()
UNIT = "Id=x\nActiveState=failed\nStateChangeTimestamp="
KEY = st.sampled_from(["disk", "memory", "load", "reboot", "names", "snapshot", UNIT])


@given(st.lists(st.tuples(KEY, st.lists(WORD, max_size=7)), max_size=6))
def test_arbitrary_output_is_diagnosed_safely_or_raises_host_error(lines: list[tuple[str, list[str]]]) -> None:
    text = "".join(f"{key} {' '.join(fields)}\n" for key, fields in lines)
    try:
        diagnostics = parse_host_diagnostics("w1", f"nexus-doctor 1\n{text}contents\n".encode("utf-8", "replace"))
    except HostError:
        return
    diagnosis = diagnose(make_diagnostics(vitals={"w1": diagnostics}))
    output_lines = [line for finding in diagnosis.findings for line in (finding.line, *finding.fix_steps)]
    assert [line for line in output_lines if not line or sanitize_line(line) != line] == []


def test_update_or_newer_kernel_requires_reboot() -> None:
    """The host's reboot-required marker takes precedence over the kernel comparison."""
    kernels = b"kernel 6.1.0-18-amd64 6.1.0-18-amd64 6.1.0-21-amd64\ncontents\n"
    newer = RECORDED.replace(b"contents\n", kernels)
    assert parse_host_diagnostics("w1", newer).reboot_reason == "an update requires it (libc6 linux-image)"
    unmarked = newer.replace(b"reboot 1797619123 libc6 linux-image\n", b"")
    assert (
        parse_host_diagnostics("w1", unmarked).reboot_reason
        == "kernel 6.1.0-21-amd64 is installed, but an older one is running"
    )
    assert parse_host_diagnostics("w1", RECORDED.replace(b"reboot 1797619123 libc6 linux-image\n", b"")).reboot_reason == ""
