"""Tests for scripts/fault, with real processes, signals, files and timers.

The host is provided by tests/support/hosts/fault_host.py.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from fabfile.chaos.faults.catalog import GAMEDAY_FAULTS, resolve_arguments, script_arguments
from fabfile.chaos.runner import drivers
from fabfile.common.resources import SCRIPTS_DIR
from fabfile.common.scripts import load_shell_script
from tests.support.hosts.fault_host import FaultyHost, faulty_host, is_running, process_state, wait_until
from tests.support.hosts.script_host import SHELLS, call, state_dir, tree

REQUIRED_PROGRAMS = ("flock", "setsid", "timeout", "fallocate")
pytestmark = [
    pytest.mark.parametrize("shell", SHELLS),
    pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="needs Linux /proc"),
    pytest.mark.skipif(
        any(shutil.which(n) is None for n in REQUIRED_PROGRAMS), reason=f"needs {', '.join(REQUIRED_PROGRAMS)}"
    ),
]
WEB = "nexus-svc-web.service"
ORCHESTRATOR = "nexus-orchestrator.service"
MALICIOUS = ["a b", "$(touch x)", "`id`", "a;b", "a\nb", "ä", "a'b", 'a"b', "*", "a|b", "", "\\"]


@pytest.fixture
def host(shell: str, tmp_path: Path) -> Iterator[FaultyHost]:
    with faulty_host(shell, tmp_path) as fault_host:
        yield fault_host


def prepare_disk(host: FaultyHost) -> Path:
    """Give the host enough free space for `fill-disk 20`, and return the file that the fault creates."""
    report_free_space(host, megabytes=22)
    return host.fault_dir / "fill"


# --- families ----------------------------------------------------------------------------------------------------------

_CLAIMS = """
refuse() { exit 3; }
for family in $families; do
  for function in handles check inject applied present undo; do
    if ! has "${family}_$function"; then say "missing ${family}_$function"; fi
  done
  for fault in "$@"; do
    code=0
    ("${family}_handles") || code=$?
    if [ "$code" != 1 ]; then say "$fault $family"; fi
  done
done
"""


def test_each_fault_belongs_to_one_family(shell: str) -> None:
    """Each family is named after its file and defines all functions. No family handles an unknown fault."""
    text = load_shell_script("fault").removesuffix('main "$@"\n') + _CLAIMS
    result = call(shell, "-c", text, shell, *GAMEDAY_FAULTS, "no-such")
    assert result.err == ""
    rows = [line.split() for line in result.lines]
    assert sorted(fault for fault, _ in rows) == sorted(GAMEDAY_FAULTS)
    files = {p.stem for p in (SCRIPTS_DIR / "fault").rglob("*.sh") if "\n# faults: " in p.read_text()}
    assert {family for _, family in rows} == files


# --- arming ------------------------------------------------------------------------------------------------------------


def test_arm_stores_record_and_script_and_starts_timer(host: FaultyHost) -> None:
    host.unit(WEB)
    assert host.arm("kill-service", "web", ttl=90).lines == ("armed",)
    assert host.fault_dir.stat().st_mode & 0o777 == 0o700
    assert (host.fault_dir / "fault.sh").read_bytes() == host.script.read_bytes()
    record = dict(line.split(" ", 1) for line in (host.fault_dir / "record").read_text().splitlines() if " " in line)
    assert (record["fault"], record["arguments"], record["ttl"]) == ("kill-service", "web", "90")
    timer = next(line for line in host.log if line.startswith("systemd-run"))
    assert "--on-active=90 --timer-property=AccuracySec=100ms --property=Restart=on-failure" in timer
    assert timer.endswith(f"/bin/sh {host.fault_dir}/fault.sh {host.root} revert {host.id} --timer")


def test_arm_and_revert_without_inject_change_nothing(host: FaultyHost) -> None:
    prepare_disk(host)
    before = tree(host.root)
    assert host.arm("fill-disk", 20).lines == ("armed",)
    assert host.observe() == "absent"
    assert host.revert() == ("reverted",)
    assert tree(host.root) == before
    assert list((host.fake / "timers").iterdir()) == []


@pytest.mark.parametrize("name", GAMEDAY_FAULTS)
def test_script_accepts_default_arguments_of_every_catalog_fault(host: FaultyHost, name: str) -> None:
    """A fault may be refused because of the host, but never because of its arguments."""
    fault = GAMEDAY_FAULTS[name]
    for unit in (WEB, ORCHESTRATOR, "nexus-worker.service", "caddy.service", "consul.service", "docker.service"):
        host.unit(unit)
    host.unit("nexus-mesh.service")
    host.unit("nexus-dns.service")
    prepare_disk(host)
    args = script_arguments(fault, resolve_arguments(fault, {}), "web", ["198.18.9.2"] if fault.peers != "none" else [])
    if name == "kill-database":
        run_web_in_container(host)
    result = host.arm(name, *args)
    assert result.lines == ("armed",) or result.lines[0].startswith(
        (
            "refused nft",
            "refused tc",
            "refused the kernel",
            "refused unshare",
            "refused this host",
            "refused no recovery method",
        )
    )


@pytest.mark.parametrize(
    ("args", "reason"),
    [
        (("kill-service", "gone"), "nexus-svc-gone.service is not running on this host"),
        (("kill-service",), "invalid service name: (empty)"),
        (("kill-service", "../x"), "invalid service name: ../x"),
        (("kill-agent", "sshd"), "nexus-router, not sshd"),
        (("no-such",), "unknown fault no-such"),
        (("fill-disk", "0"), "leave must be an integer from 1 to 1000000, not 0"),
        (("fill-disk", "999999"), "MB are free"),
        (("burn-cpu", "1000"), "cores must be an integer from 1 to 256, not 1000"),
        (("eat-memory", "999999"), "MB of memory are free"),
        (("eat-memory", "010"), "mb must be an integer from 1 to 1000000, not 010"),
        (("partition", "sideways", "198.18.9.2"), "mode must be both, in, out or udp, not sideways"),
        (("packet-loss", "0", "198.18.9.2"), "percent must be an integer from 1 to 100, not 0"),
        (("stop-host", "power-off"), "no recovery method is set"),
        (("lose-volume-host", "power-off", "198.18.9.2"), "cannot power itself back on"),
        (("stop-docker",), "docker.service is not running on this host"),
        (("skew-clock", "0"), "must be an integer from 1 to 86400, not 0"),
    ],
)
def test_invalid_fault_is_refused_without_leaving_files_or_timers(
    host: FaultyHost, args: tuple[str, ...], reason: str
) -> None:
    before = tree(host.root)
    result = host.arm(*args)
    assert result.code == 3
    assert len(result.lines) == 1
    assert result.lines[0].startswith("refused ")
    assert reason in result.lines[0]
    assert tree(host.root, without=["var/lib/nexus"]) == {k: v for k, v in before.items() if k != "var/lib/nexus"}
    assert not (state_dir(host.root) / "faults").exists()
    assert list((host.fake / "timers").iterdir()) == []


@pytest.mark.parametrize("peer", ["127.0.0.1", "0.0.0.0", "10.0.0", "10.0.0.256", "::1", "10.0.0.1/8", "010.0.0.1", "x"])
@pytest.mark.skipif(shutil.which("nft") is None, reason="nft is not installed")
def test_partition_refuses_invalid_or_loopback_peer(host: FaultyHost, peer: str) -> None:
    assert f"{peer} is not an IPv4 address" in host.arm("partition", "both", peer).lines[0]


@pytest.mark.parametrize("value", MALICIOUS)
@pytest.mark.parametrize("position", [0, 1, 2])
def test_arguments_with_unsafe_characters_are_refused(host: FaultyHost, position: int, value: str) -> None:
    args: list[object] = ["kill-service", 60, "web"]
    args[position] = value
    before = tree(host.root)
    assert host.run("arm", host.id, *args).lines == ("refused arguments may contain only A-Z a-z 0-9 . _ : / -",)
    assert tree(host.root) == before


@pytest.mark.parametrize("value", [*MALICIOUS, "../x", "A1", "a" * 33, "a-b", "."])
@pytest.mark.parametrize("verb", ["arm", "inject", "revert", "observe"])
def test_invalid_fault_id_is_refused_by_every_verb(host: FaultyHost, verb: str, value: str) -> None:
    """The ID is used as a directory name."""
    assert host.run(verb, value, "burn-cpu", 60, 1).lines == ("refused ID must be 1-32 characters of a-z, 0-9",)


def test_arm_is_refused_if_timer_cannot_be_started(host: FaultyHost) -> None:
    (host.fake / "broken").touch()
    lines = host.arm("burn-cpu", 1).lines
    assert lines == ("refused failed to arm the undo: Failed to connect to bus",)
    (host.fake / "broken").unlink()
    (host.fake / "inactive-timer").touch()
    assert host.arm("burn-cpu", 1).lines == ("refused the undo is not armed: its timer is not active",)
    assert not host.fault_dir.parent.exists()


def test_duplicate_fault_id_is_refused(host: FaultyHost) -> None:
    assert host.arm("burn-cpu", 1).lines == ("armed",)
    assert host.arm("burn-cpu", 2).lines[0].startswith(f"refused the fault {host.id} already exists on this host")
    assert host.run("list").lines[0].startswith(f"left {host.id} burn-cpu armed ")


def test_arm_is_refused_if_script_is_read_from_pipe(host: FaultyHost, shell: str, tmp_path: Path) -> None:
    """The script must be able to store a complete copy of itself for the revert."""
    piped = subprocess.run(
        [shell, "-s", "--", host.root, "arm", host.id, "burn-cpu", "60", "1"],
        input=host.script.read_bytes(),
        capture_output=True,
        check=False,
        env={**os.environ, **host.env},
    )
    assert piped.stdout == b"refused arm must be run from a file that contains the complete script\n"


def test_driver_command_arms_fault_on_host_without_script(host: FaultyHost, tmp_path: Path) -> None:
    host.unit(WEB)
    argv = drivers.arm_argv(host.id, "kill-service", 60, ["web"])
    argv[4] = str(host.root)
    result = subprocess.run(
        argv,
        input=host.script.read_bytes(),
        capture_output=True,
        check=False,
        env={**os.environ, **host.env, "TMPDIR": str(tmp_path)},
    )
    assert drivers.parse_script_result(result.stdout) == drivers.ScriptResult("armed")
    assert (host.fault_dir / "fault.sh").read_bytes() == host.script.read_bytes()
    assert not list(tmp_path.glob("tmp.*"))


# --- lifecycle ---------------------------------------------------------------------------------------------------------


def test_inject_is_refused_without_armed_timer(host: FaultyHost) -> None:
    assert host.run("inject", host.id).lines == (f"refused the fault {host.id} is not armed on this host",)
    pid = host.unit(WEB)
    host.arm("kill-service", "web")
    (host.fake / f"timers/nexus-fault-{host.id}.timer").unlink()
    assert host.run("inject", host.id).lines == (f"refused the undo of the fault {host.id} is not armed",)
    assert is_running(pid)


def test_second_inject_is_refused(host: FaultyHost) -> None:
    host.arm_and_inject("burn-cpu", 1)
    assert host.run("inject", host.id).lines == (f"refused the fault {host.id} has already been injected",)


def test_revert_of_unknown_fault_succeeds(host: FaultyHost) -> None:
    assert host.revert() == ("reverted",)
    assert host.revert() == ("reverted",)


def test_timer_reverts_fault_and_removes_its_files(host: FaultyHost) -> None:
    path = prepare_disk(host)
    before = tree(host.root)
    with host.timers_held():
        host.arm_and_inject("fill-disk", 20, ttl=77)
        assert path.exists()
    assert any(" --on-active=77 " in line for line in host.log)
    assert wait_until(lambda: not host.fault_dir.parent.exists())  # the last thing that the undo removes
    after = tree(host.root)
    assert after == before
    assert wait_until(lambda: (host.fake / "timed").read_text() == "reverted\n")


@pytest.mark.slow
def test_failed_revert_is_reported_and_can_be_retried(host: FaultyHost) -> None:
    host.unit(ORCHESTRATOR)
    host.arm_and_inject("stop-primary")
    host.reap()
    systemctl = (host.fake / "bin/systemctl").read_text()
    host.program("systemctl", '#!/bin/sh\necho "no way" >&2\nexit 1\n')
    result = host.run("revert", host.id)
    assert result.lines == ("failed stop-primary is still active: no way",)
    assert result.code == 3
    host.program("systemctl", systemctl)
    assert host.run("list").lines[0].startswith(f"left {host.id} stop-primary injected ")
    assert host.revert() == ("reverted",)
    assert host.run("list").lines == ()


def test_list_shows_armed_injected_partial_and_orphaned_faults(host: FaultyHost) -> None:
    host.unit(WEB)
    other = f"b{host.id}"
    host.arm("kill-service", "web", ttl=50)
    host.run("arm", other, "burn-cpu", 40, 1)
    host.run("inject", other)
    (host.fault_dir.parent / "c3").mkdir()
    (host.fake / "timers/nexus-fault-d4.timer").touch()
    leftovers = drivers.parse_leftovers("\n".join(host.run("list").lines).encode())
    assert {(x.id, x.fault, x.state) for x in leftovers} == {
        (host.id, "kill-service", "armed"),
        (other, "burn-cpu", "injected"),
        ("c3", "-", "partial"),
        ("d4", "-", "orphan"),
    }
    seconds = {x.id: x.seconds for x in leftovers}
    assert 47 <= seconds[host.id] <= 50
    assert 37 <= seconds[other] <= 40
    for leftover in leftovers:
        assert host.run("revert", leftover.id).lines == ("reverted",)
    assert host.run("list").lines == ()
    assert not host.fault_dir.parent.exists()


def test_fault_from_previous_boot_is_listed_as_lost_and_reverted(host: FaultyHost) -> None:
    report_free_space(host, megabytes=21)
    host.arm_and_inject("fill-disk", 10)
    simulate_reboot(host)
    assert host.run("list").lines == (f"left {host.id} fill-disk lost 0",)
    assert host.observe() == "present"
    assert host.revert() == ("reverted",)
    assert not host.fault_dir.exists()


def simulate_reboot(host: FaultyHost) -> None:
    """Change the recorded boot ID and remove all timers."""
    update_record(host, boot="other")
    for timer in (host.fake / "timers").iterdir():
        timer.unlink()


@contextmanager
def fault_locked(host: FaultyHost) -> Iterator[None]:
    """Hold the fault's lock, as a running command does."""
    lock = os.open(host.fault_dir, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
    finally:
        os.close(lock)


def update_record(host: FaultyHost, **values: object) -> None:
    """Set these keys in the fault's `what` file."""
    record = host.fault_dir / "record"
    current = dict(line.partition(" ")[::2] for line in record.read_text().splitlines())
    record.write_text("".join(f"{key} {value}".strip() + "\n" for key, value in {**current, **values}.items()))


def test_boot_revert_undoes_only_faults_from_previous_boot(host: FaultyHost) -> None:
    path = prepare_disk(host)
    before = tree(host.root)
    host.arm_and_inject("fill-disk", 20)
    with fault_locked(host):
        assert host.run("revert", host.id, "--boot").lines == ("armed",)
    assert path.exists()
    simulate_reboot(host)
    assert host.run("revert", host.id, "--boot").lines == ("reverted",)
    assert tree(host.root) == before


def test_boot_revert_starts_units_without_blocking(host: FaultyHost) -> None:
    """The units are ordered after the recovery unit, so waiting for them would deadlock."""
    host.unit(ORCHESTRATOR)
    host.arm_and_inject("stop-primary")
    simulate_reboot(host)
    assert host.run("revert", host.id, "--boot").lines == ("reverted",)
    assert f"systemctl start --no-block {ORCHESTRATOR}" in host.log


def test_fault_without_timer_is_lost_and_reverted_when_overdue(host: FaultyHost) -> None:
    """The recovery unit reverts it once it is more than a minute past its TTL."""
    path = prepare_disk(host)
    host.arm_and_inject("fill-disk", 20, ttl=50)
    (host.fake / f"timers/nexus-fault-{host.id}.timer").unlink()
    assert host.run("list").lines[0].startswith(f"left {host.id} fill-disk lost ")
    assert host.run("revert", host.id, "--boot").lines == ("armed",)
    update_record(host, since=int(float(Path("/proc/uptime").read_text().split()[0])) - 50 - 70)
    assert host.run("revert", host.id, "--boot").lines == ("reverted",)
    assert not path.exists()


def test_revert_during_another_command_keeps_record_for_retry(host: FaultyHost, shell: str) -> None:
    """The other command may still inject the fault, so the revert must run again."""
    path = prepare_disk(host)
    host.arm_and_inject("fill-disk", 20)
    short_timeout = host.script.read_text().replace("lock_fault 20", "lock_fault 0.2")
    host.script.write_text(short_timeout)
    with fault_locked(host):
        result = host.run("revert", host.id)
        assert result.code == 3
        assert result.lines[0].endswith("but another command is still running on it")
        assert not path.exists()
        assert host.fault_dir.exists()
    assert host.revert() == ("reverted",)
    assert not host.fault_dir.exists()


def test_concurrent_reverts_all_succeed(host: FaultyHost, shell: str) -> None:
    """The timer and the operator may revert at the same time."""
    prepare_disk(host)
    host.arm_and_inject("fill-disk", 20)
    argv = [shell, str(host.script), str(host.root), "revert", host.id]
    processes = [subprocess.Popen(argv, stdout=subprocess.PIPE, env={**os.environ, **host.env}) for _ in range(8)]
    assert {process.communicate(timeout=30)[0] for process in processes} == {b"reverted\n"}


# --- processes ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fault", "args", "unit"),
    [
        ("kill-service", ["web"], WEB),
        ("kill-agent", ["nexus-worker"], "nexus-worker.service"),
        ("kill-mesh", [], "nexus-mesh.service"),
        ("kill-dns", [], "nexus-dns.service"),
        ("kill-service", ["web.2"], "nexus-svc-web.2.service"),
        ("kill-primary", [], ORCHESTRATOR),
        ("kill-balancer", [], "caddy.service"),
    ],
)
def test_kill_fault_is_present_until_unit_has_new_process(host: FaultyHost, fault: str, args: list[str], unit: str) -> None:
    pid = host.unit(unit)
    host.arm_and_inject(fault, *args)
    assert host.spawned[0].wait(30) == -signal.SIGKILL
    assert host.observe() == "present"
    host.unit(unit)
    assert host.observe() == "absent"
    assert host.revert() == ("reverted",)
    assert host.pid(unit) != pid
    assert not [line for line in host.log if line.startswith("systemctl start")]


@pytest.mark.parametrize(
    ("fault", "args", "survives"),
    [("kill-service", ["web"], False), ("hang-service", ["web"], True), ("stop-docker", [], True)],
)
def test_fault_marker_remains_unless_instance_survives(
    host: FaultyHost, fault: str, args: list[str], survives: bool
) -> None:
    markers, units = host.root / "run/nexus-worker", host.root / "run/systemd/system"
    markers.mkdir(parents=True)
    units.mkdir(parents=True)
    (units / WEB).write_text("Wants=docker.service\n" if fault == "stop-docker" else "")
    (units / "nexus-svc-other.service").touch()
    pid, *_ = map(host.unit, (WEB, "nexus-svc-other.service", "docker.service"))
    host.reap_on_exit()
    host.arm_and_inject(fault, *args)
    assert {path.name: path.read_text() for path in markers.iterdir()} == {f"{WEB}.fault": f"{pid}\n"}
    if not survives:
        host.unit(WEB)
    assert host.revert() == ("reverted",)
    assert any(markers.iterdir()) != survives


def test_kill_consul_keeps_the_unit_stopped_until_the_revert(host: FaultyHost) -> None:
    host.unit("consul.service")
    host.arm_and_inject("kill-consul")
    assert "systemctl stop consul.service" in host.log
    assert host.observe() == "present"
    assert host.revert() == ("reverted",)
    assert is_running(host.pid("consul.service"))


@pytest.mark.slow
def test_revert_starts_unit_that_systemd_did_not_restart(host: FaultyHost) -> None:
    host.unit(WEB)
    host.arm_and_inject("kill-service", "web")
    host.reap()
    assert host.revert() == ("reverted",)
    assert f"systemctl start --no-block {WEB}" in host.log
    assert is_running(host.pid(WEB))


def test_revert_succeeds_after_instance_moved_to_another_host(host: FaultyHost) -> None:
    host.unit(WEB)
    host.arm_and_inject("kill-service", "web")
    host.reap()
    (host.fake / "units" / WEB).unlink()
    assert host.observe() == "absent"
    assert host.revert() == ("reverted",)


@pytest.mark.parametrize(("fault", "args", "unit"), [("hang-service", ["web"], WEB), ("freeze-primary", [], ORCHESTRATOR)])
def test_hang_fault_stops_process_and_revert_resumes_it(host: FaultyHost, fault: str, args: list[str], unit: str) -> None:
    pid = host.unit(unit)
    host.arm_and_inject(fault, *args)
    assert process_state(pid) == "T"
    assert host.observe() == "present"
    assert host.revert() == ("reverted",)
    assert is_running(pid)
    assert host.revert() == ("reverted",)


def test_revert_resumes_stopped_process_whose_unit_is_gone(host: FaultyHost) -> None:
    pid = host.unit(WEB)
    host.arm_and_inject("hang-service", "web")
    (host.fake / "units" / WEB).unlink()
    assert host.observe() == "present"
    assert host.revert() == ("reverted",)
    assert is_running(pid)


def test_hang_fault_is_absent_after_process_is_replaced(host: FaultyHost) -> None:
    pid = host.unit(WEB)
    host.arm_and_inject("hang-service", "web")
    os.kill(pid, signal.SIGKILL)
    host.spawned[0].wait(30)
    new = host.unit(WEB)
    assert host.observe() == "absent"
    assert host.revert() == ("reverted",)
    assert is_running(new)


def test_stop_primary_revert_starts_orchestrator(host: FaultyHost) -> None:
    host.unit(ORCHESTRATOR)
    host.arm_and_inject("stop-primary")
    host.reap()
    assert host.observe() == "present"
    assert host.revert() == ("reverted",)
    assert is_running(host.pid(ORCHESTRATOR))


# --- containers --------------------------------------------------------------------------------------------------------


def run_web_in_container(host: FaultyHost) -> None:
    unit = host.root / "run/systemd/system" / WEB
    unit.parent.mkdir(parents=True)
    unit.write_text("[Unit]\nWants=docker.service\n")
    pid = host.unit(WEB)
    (host.fake / "container").write_text(f"{pid}\n")


def test_kill_service_uses_docker_kill_for_container(host: FaultyHost) -> None:
    """Killing the Docker client would leave the container running."""
    run_web_in_container(host)
    host.arm_and_inject("kill-service", "web")
    assert "docker kill nexus-svc-web" in host.log


def test_hang_service_uses_docker_pause_for_container(host: FaultyHost) -> None:
    """Stopping the Docker client would not affect the container."""
    run_web_in_container(host)
    host.arm_and_inject("hang-service", "web")
    assert (host.fake / "paused").exists()
    assert host.observe() == "present"
    assert host.revert() == ("reverted",)
    assert not (host.fake / "paused").exists()


@pytest.mark.slow
def test_kill_database_freezes_the_container_and_the_undo_kills_it(host: FaultyHost) -> None:
    run_web_in_container(host)
    host.arm_and_inject("kill-database", "web")
    assert (host.fake / "paused").exists()
    assert "docker kill nexus-svc-web" not in host.log
    assert host.observe() == "present"
    assert host.revert() == ("reverted",)
    assert "docker kill nexus-svc-web" in host.log


@pytest.mark.parametrize("was_restarted", [False, True])
def test_kill_database_undo_spares_a_container_that_it_did_not_freeze(host: FaultyHost, was_restarted: bool) -> None:
    run_web_in_container(host)
    if was_restarted:
        host.arm_and_inject("kill-database", "web")
        host.unit(WEB)
    else:
        host.arm("kill-database", "web")
    assert host.revert() == ("reverted",)
    assert "docker kill nexus-svc-web" not in host.log


def test_stop_docker_revert_starts_only_previously_active_units(host: FaultyHost) -> None:
    host.unit("docker.service")
    host.arm_and_inject("stop-docker")
    host.reap()
    assert "systemctl stop docker.socket docker.service" in host.log
    assert host.observe() == "present"
    assert host.revert() == ("reverted",)
    assert [x for x in host.log if x.startswith("systemctl start")] == ["systemctl start docker.service"]


def test_stop_docker_revert_starts_unmanaged_containers_once(host: FaultyHost) -> None:
    """They stop with Docker. One that exits again afterwards is not restarted."""
    host.unit("docker.service")
    host.container("a1", "theirs")
    host.container("b2", "job")
    host.arm_and_inject("stop-docker")
    host.reap()
    assert host.running_containers == set()
    assert host.observe() == "present"
    (host.fake / "others" / "b2").unlink()  # removed during the fault
    assert host.revert() == ("reverted",)
    assert host.running_containers == {"a1"}
    assert [x for x in host.log if x.startswith("docker start")] == ["docker start a1"]


@pytest.mark.slow
def test_stop_docker_is_present_until_unmanaged_containers_run(host: FaultyHost) -> None:
    """Docker itself may already be running again, because the managed services depend on it."""
    host.unit("docker.service")
    host.container("a1", "theirs")
    host.arm_and_inject("stop-docker")
    host.unit("docker.service")
    assert host.observe() == "present"
    host.program("docker", (host.fake / "bin/docker").read_text().replace("start) :", "start) echo no port; exit 1; :"))
    [line] = host.revert()
    reason = "failed to restart the unmanaged container theirs: no port"
    assert line == f"failed stop-docker is still active: {reason}"
    host.program("docker", (host.fake / "bin/docker").read_text().replace("echo no port; exit 1; ", ""))
    assert host.revert() == ("reverted",)
    assert host.running_containers == {"a1"}


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"remove": True}, "unmanaged container theirs was started with --rm"),
        ({"paused": True}, "unmanaged container theirs is paused"),
    ],
)
def test_stop_docker_refuses_if_container_cannot_be_restored(
    host: FaultyHost, options: dict[str, bool], reason: str
) -> None:
    host.unit("docker.service")
    host.container("a1", "theirs", **options)
    [line] = host.arm("stop-docker").lines
    assert line.startswith("refused ")
    assert reason in line
    assert host.running_containers == {"a1"}
    assert not host.fault_dir.exists()


# --- files -------------------------------------------------------------------------------------------------------------


def report_free_space(host: FaultyHost, megabytes: int) -> None:
    """Replace `df`. Parallel tests change the real free space between any two readings."""
    host.program("df", f"#!/bin/sh\necho header\necho /dev/sda1 999999 1 {megabytes << 10} 1% /\n")


def test_fill_disk_leaves_requested_free_space(host: FaultyHost) -> None:
    report_free_space(host, megabytes=70)
    host.arm_and_inject("fill-disk", 20)
    assert (host.fault_dir / "fill").stat().st_blocks * 512 >> 20 == 50
    assert host.observe() == "present"
    assert host.revert() == ("reverted",)
    assert not host.fault_dir.parent.exists()


# --- load and clock ----------------------------------------------------------------------------------------------------


def test_burn_cpu_runs_loops_in_time_limited_unit(host: FaultyHost) -> None:
    host.arm_and_inject("burn-cpu", 2)
    assert host.observe() == "present"
    line = next(x for x in host.log if f"nexus-fault-{host.id}-load" in x)
    assert "--property=RuntimeMaxSec=75" in line
    main = host.pid(f"nexus-fault-{host.id}-load.service")
    assert wait_until(lambda: [process_state(p) for p in children(main)] == ["R", "R"])
    assert host.revert() == ("reverted",)
    assert process_state(main) in ("", "Z")
    assert host.observe() == "absent"


def children(pid: int) -> list[int]:
    return [int(p) for p in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def test_eat_memory_allocates_resident_memory_in_limited_unit(host: FaultyHost) -> None:
    host.arm_and_inject("eat-memory", 48)
    line = next(x for x in host.log if f"nexus-fault-{host.id}-load" in x)
    assert "--property=MemoryMax=112M --property=MemorySwapMax=0 --property=OOMScoreAdjust=1000" in line
    pid = host.pid(f"nexus-fault-{host.id}-load.service")
    assert wait_until(lambda: rss_mb(pid) >= 48)
    assert host.observe() == "present"
    assert host.revert() == ("reverted",)
    assert host.observe() == "absent"


def rss_mb(pid: int) -> int:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next((int(line.split()[1]) >> 10 for line in lines if line.startswith("VmRSS")), 0)


def test_fill_disk_is_refused_in_container_except_on_tmpfs(host: FaultyHost) -> None:
    """A container shares its disk with the machine, but a tmpfs has its own size limit."""
    (host.fake / "container-host").touch()
    host.program("stat", "#!/bin/sh\necho overlayfs\n")
    assert host.arm("fill-disk", 20).lines == (
        "refused this host is a container: filling its disk would affect the whole machine",
    )
    host.program("stat", "#!/bin/sh\necho tmpfs\n")
    assert host.arm("fill-disk", 20).lines == ("armed",)


def test_skew_clock_is_refused_in_container(host: FaultyHost) -> None:
    (host.fake / "container-host").touch()
    assert host.arm("skew-clock", 60).lines == (
        "refused this host is a container: changing its clock would affect the whole machine",
    )


@pytest.mark.skipif(os.geteuid() != 0, reason="setting the clock needs root")
@pytest.mark.parametrize("seconds", [90, -3600])
def test_skew_clock_is_reverted_unless_already_corrected(host: FaultyHost, seconds: int) -> None:
    """The revert computes the correct time from the uptime."""
    host.with_clock()
    host.arm_and_inject("skew-clock", seconds)
    offset = host.fake / "offset"
    assert abs(int(offset.read_text()) - seconds * 1000) < 500
    assert host.observe() == "present"
    assert host.revert() == ("reverted",)
    assert abs(int(offset.read_text())) < 500
    host.arm_and_inject("skew-clock", seconds)
    offset.write_text("3\n")
    assert host.observe() == "absent"
    assert host.revert() == ("reverted",)
    assert offset.read_text() == "3\n"


# --- host --------------------------------------------------------------------------------------------------------------


def test_stop_host_reboots_only_if_sshd_is_enabled(host: FaultyHost) -> None:
    """The reboot is triggered one second after the script responds."""
    trigger = host.root / "proc/sysrq-trigger"
    trigger.parent.mkdir()
    trigger.touch()
    assert "sshd is not enabled" in host.arm("stop-host", "reboot").lines[0]
    (host.fake / "enabled/ssh.service").touch()
    host.program("sync", "#!/bin/sh\n")
    host.arm_and_inject("stop-host", "reboot")
    assert trigger.read_text() == ""
    assert host.observe() == "present"
    assert wait_until(lambda: trigger.read_text() == "b\n")
    assert host.observe() == "absent"
    assert host.revert() == ("reverted",)


def test_stop_host_is_refused_in_container(host: FaultyHost) -> None:
    """The script would reboot the underlying machine."""
    (host.fake / "container-host").touch()
    assert host.arm("stop-host", "reboot").lines[0].startswith("refused this host is a container")


# --- latency (with a fake `tc`, because the kernel may lack netem) -----------------------------------------------------

_TC = """#!/bin/sh
echo "tc $*" >>"$FAKE/log"
case "$*" in
  "qdisc show dev eth9") cat "$FAKE/queue" ;;
  "qdisc add dev eth9 root handle 1fa0: "*) echo "qdisc prio 1fa0: root refcnt 2" >"$FAKE/queue" ;;
  "qdisc add dev eth9 parent"*) [ ! -e "$FAKE/no-child" ] ;;
  "qdisc del dev eth9 root") echo "qdisc pfifo_fast 0: root refcnt 2" >"$FAKE/queue" ;;
esac
"""


def with_netem(host: FaultyHost, queue: str = "qdisc pfifo_fast 0: root refcnt 2") -> None:
    host.program("tc", _TC)
    host.program("unshare", '#!/bin/sh\nshift\nexec "$@"\n')
    host.program("ip", '#!/bin/sh\necho "198.18.9.2 via 198.18.0.1 dev eth9 src 198.18.9.1 uid 0"\n')
    (host.fake / "queue").write_text(f"{queue}\n")


def test_latency_delays_packets_to_peers_except_ssh(host: FaultyHost) -> None:
    with_netem(host)
    host.arm_and_inject("latency", 150, "198.18.9.2", "198.18.9.3")
    calls = [x for x in host.log if x.startswith("tc") and " eth9 " in x and " show " not in x]
    assert calls[1] == "tc qdisc add dev eth9 parent 1fa0:4 handle 1fa1: netem delay 150ms"
    ssh = "tc filter add dev eth9 parent 1fa0: protocol ip prio 1 u32 match ip protocol 6 0xff match ip"
    peer = "tc filter add dev eth9 parent 1fa0: protocol ip prio 2 u32 match ip dst"
    assert f"{ssh} dport 22 0xffff flowid 1fa0:1" in calls
    assert f"{ssh} sport 22 0xffff flowid 1fa0:1" in calls
    assert calls[-2:] == [f"{peer} 198.18.9.2 flowid 1fa0:4", f"{peer} 198.18.9.3 flowid 1fa0:4"]
    assert host.observe() == "present"
    for _ in range(2):
        assert host.revert() == ("reverted",)
    assert [x for x in host.log if " del " in x] == ["tc qdisc del dev eth9 root"]


def test_partially_injected_latency_is_undone(host: FaultyHost) -> None:
    with_netem(host)
    (host.fake / "no-child").touch()
    assert host.arm("latency", 150, "198.18.9.2").lines == ("armed",)
    result = host.run("inject", host.id)
    assert (result.code, result.lines) == (3, ("failed latency did not take effect and was undone",))
    assert host.observe() == "absent"
    assert host.revert() == ("reverted",)


def test_latency_is_refused_on_device_with_custom_qdisc(host: FaultyHost) -> None:
    """The administrator's qdisc could not be restored."""
    with_netem(host, "qdisc htb 1: root refcnt 2 r2q 10")
    assert "eth9 already has a custom qdisc" in host.arm("latency", 150, "198.18.9.2").lines[0]
