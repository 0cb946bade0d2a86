"""Tests for scripts/host/doctor.sh, run on a temporary root."""

from __future__ import annotations

import os
import socket
import subprocess
import time
from pathlib import Path
from threading import Thread

import pytest

from fabfile.session.facts.diagnostics import HostDiagnostics, parse_host_diagnostics
from tests.support.hosts.fake_programs import script_with_fakes
from tests.support.hosts.script_host import SHELLS, make_root, tree

pytestmark = pytest.mark.parametrize("shell", SHELLS)
SYSTEMCTL = """#!/bin/sh
case "$*" in
  list-units*) echo "cron.service loaded failed failed Regular programs" ;;
  *) printf 'Id=%s\\nActiveState=failed\\nStateChangeTimestamp=Fri 2026-12-18 18:36:22 %s\\n\\n' "$5" "$TZ"
     [ "$4 $5 $6" = "consul.service caddy.service cron.service" ] || echo "$*" >&2 ;;
esac
"""


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return make_root(tmp_path / "root")


def diagnose(shell: str, root: Path, units: str = "") -> HostDiagnostics:
    programs = root.parent / "programs"
    programs.mkdir(exist_ok=True)
    (programs / "systemctl").write_text(SYSTEMCTL if units else "#!/bin/sh\nexit 1\n")
    (programs / "systemctl").chmod(0o755)
    result = subprocess.run(
        [shell, "-s", "--", str(root), units, "full"],
        input=script_with_fakes("doctor", programs).encode(),
        capture_output=True,
        timeout=30,
        check=False,
    )
    assert (result.returncode, result.stderr) == (0, b"")
    return parse_host_diagnostics("w1", result.stdout)


def put(root: Path, path: str, text: str) -> None:
    (root / path).parent.mkdir(parents=True, exist_ok=True)
    (root / path).write_text(text)


def test_undeployed_host_reports_resources_and_is_unchanged(shell: str, root: Path) -> None:
    before = tree(root)
    diagnostics = diagnose(shell, root)
    assert tree(root) == before
    assert 0 < diagnostics.available_memory <= diagnostics.memory
    assert diagnostics.load is not None
    [disk] = diagnostics.disks
    assert 0 < disk.free < disk.size
    assert not disk.read_only
    assert (diagnostics.units, diagnostics.reboot_required_since, diagnostics.certificates) == ({}, None, {})


def test_file_system_that_is_being_written_is_reported_once(shell: str, root: Path) -> None:
    put(
        root.parent,
        "programs/df",
        "#!/bin/sh\necho header; echo 900 500 90 50 /; echo 900 496 90 49 /; echo 900 8 90 9 /run\n",
    )
    (root.parent / "programs/df").chmod(0o755)
    assert [disk.free // 1024 for disk in diagnose(shell, root).disks] == [500, 8]


def test_failed_and_managed_units_are_queried_together_in_utc(shell: str, root: Path) -> None:
    assert diagnose(shell, root, "consul.service,caddy.service").units == {"caddy.service": ("failed", 1_797_618_982.0)}


def test_tcp_migration_setting_is_read_from_kernel(shell: str, root: Path) -> None:
    """Old kernels do not have the setting, which is not a problem."""
    assert not diagnose(shell, root).tcp_migration_disabled
    for value in (0, 1):
        put(root, "proc/sys/net/ipv4/tcp_migrate_req", f"{value}\n")
        assert diagnose(shell, root).tcp_migration_disabled == (not value)


def test_required_reboot_is_reported_with_time_and_packages(shell: str, root: Path) -> None:
    put(root, "run/reboot-required", "*** System restart required ***\n")
    put(root, "run/reboot-required.pkgs", "linux-base\nlibc6\nlinux-base\n")
    os.utime(root / "run/reboot-required", (5, 5))
    diagnostics = diagnose(shell, root)
    assert (diagnostics.reboot_required_since, diagnostics.reboot_packages.split()) == (5.0, ["libc6", "linux-base"])


def test_newest_complete_snapshot_is_reported(shell: str, root: Path) -> None:
    """The timer's installation time is reported too, because a new manager has no snapshots yet."""
    assert diagnose(shell, root).snapshot is None
    put(root, "etc/systemd/system/nexus-snapshot.timer", "")
    newest, timer_installed_at = diagnose(shell, root).snapshot or (1.0, 0.0)
    assert (newest, time.time() - timer_installed_at < 60) == (0.0, True)
    for number, name in enumerate(("20260101T000000Z-m1-scheduled.snap", "20260102T000000Z-deploy.snap", ".new.abc"), 5):
        put(root, f"var/lib/nexus-snapshots/{name}", "x")
        os.utime(root / f"var/lib/nexus-snapshots/{name}", (number, number))
    assert (diagnose(shell, root).snapshot or (0.0,))[0] == 6.0


def test_udp_probe_failures_in_consul_log_are_reported(shell: str, root: Path) -> None:
    """Covers the messages of Consul 1.8 and 1.22. Fewer than ten messages are ignored."""
    prefix = "[WARN]  agent.client.memberlist.lan: memberlist: Was able to connect to"
    lines = [f"{prefix} w2 but other probes failed, network may be misconfigured"] * 9
    lines.append(f"{prefix} lb1 over TCP but UDP probes failed, network may be misconfigured")
    journal = root.parent / "programs/journalctl"
    journal.parent.mkdir()
    for count, expected in ((9, ()), (10, ("lb1", "w2"))):
        journal.write_text("#!/bin/sh\ncat <<'END'\n" + "\n".join(lines[:count]) + "\nEND\n")
        journal.chmod(0o755)
        assert diagnose(shell, root).tcp_only_peers == expected


def test_unresponsive_nameservers_are_reported(shell: str, root: Path) -> None:
    """Any response counts, including an error. The resolver uses only the first three servers."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        try:
            server.bind(("127.9.9.1", 53))
        except PermissionError:
            pytest.skip("binding port 53 needs root")

        def serve() -> None:
            while (query := server.recvfrom(512))[0]:  # after a stall, the script sends a second query
                question, client = query
                server.sendto(question[:3] + b"\x85" + question[4:], client)  # refused

        thread = Thread(target=serve, daemon=True)
        thread.start()
        servers = ("127.9.9.1", "127.9.9.2", "127.9.9.3", "127.9.9.4")
        put(root, "etc/resolv.conf", "# none\nsearch a.test\n" + "".join(f"nameserver {s}\n" for s in servers))
        unresponsive = diagnose(shell, root).unresponsive_nameservers
        server.sendto(b"", server.getsockname())  # ends the thread, which would keep the port bound
        thread.join()
        assert unresponsive == ("127.9.9.2", "127.9.9.3")


def test_only_domain_certificates_are_collected(shell: str, root: Path) -> None:
    """Private keys and the certificate of Caddy's internal CA must not leave the host."""
    directory = "var/lib/caddy/caddy/certificates/acme/a.test"
    put(root, f"{directory}/a.test.crt", "PUBLIC")
    put(root, f"{directory}/a.test.key", "PRIVATE")
    put(root, "var/lib/caddy/caddy/pki/authorities/local/root.crt", "ROOT")
    assert diagnose(shell, root).certificates == {f"/{directory}/a.test.crt": b"PUBLIC"}


def test_consul_files_with_security_settings_are_listed(shell: str, root: Path) -> None:
    put(root, "etc/consul.d/a.hcl", 'acl {\n  default_policy = "allow"\n}')
    put(root, "etc/consul.d/b c.json", '{"client_addr": "0.0.0.0"}')
    put(root, "etc/consul.d/service.hcl", "# acl = none\nservice { port = 80, tagged_addresses = {} }")
    put(root, "etc/consul.d/a.hcl.bak", "acl {}")
    assert diagnose(shell, root).overrides == (
        ("consul.service", "/etc/consul.d/a.hcl"),
        ("consul.service", "/etc/consul.d/b c.json"),
    )
