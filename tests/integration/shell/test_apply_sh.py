"""Tests for scripts/apply, run on a temporary root with the payloads that a deploy sends."""

from __future__ import annotations

import fcntl
import gzip
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.common.scripts import load_shell_script
from fabfile.deploy.plan.diff import HostPlan, diff_host
from fabfile.session.facts.manifest import Directory, Manifest, Unit
from tests.support.hosts.fake_programs import PATH, script_with_fakes
from tests.support.hosts.script_host import (
    GROUP,
    SHELLS,
    USER,
    ScriptResult,
    apply,
    call,
    copy_root,
    file,
    file_bytes,
    make_root,
    manifest_paths,
    packed_file,
    prefer_programs,
    probe,
    read_content,
    sha256_hex,
    state_dir,
    tree,
    unpack,
)

PROGRAM, CONFIG = "/usr/local/bin/consul", "/etc/consul.d/consul.hcl"
BIG, IDENTITY = "/usr/local/bin/big", "/etc/nexus/host.json"
ACCEPTS = b"#!/bin/sh\nexit 0\n"
REJECTS = b"#!/bin/sh\necho 'unknown key frobnicate'\necho 'line 3' >&2\nexit 1\n"
BIG_SIZE = 1_200_000  # bytes; large enough to be hard-linked to the store
WORKERS = 4
COMMANDS = 50  # upper bound on the number of modifying commands in one deploy


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return make_root(tmp_path / "root")


def old_generation(directory: Path) -> Manifest:
    return Manifest(
        directories=(Directory("/etc/consul.d", "0750", USER, GROUP),),
        files=(
            file(PROGRAM, ACCEPTS, "0755"),
            file(CONFIG, b"old = 1\n" * 40, "0640"),
            file(IDENTITY, b"{}\n"),
            file("/etc/nexus/removed", b"l\n" * 30),
            packed_file(BIG, b"o" * BIG_SIZE, directory),
        ),
        units=(Unit("consul.service", "r1", "l1"),),
    )


def new_generation(directory: Path) -> Manifest:
    return Manifest(
        directories=(Directory("/etc/consul.d", "0700", USER, GROUP),),
        files=(
            file(PROGRAM, ACCEPTS, "0755"),
            file(CONFIG, b"new = 22\n" * 50, "0600"),
            file(IDENTITY, b"{}\n"),
            file("/etc/nexus/added", b"c\n" * 30, "0600"),
            packed_file(BIG, b"n" * BIG_SIZE, directory),
        ),
        units=(Unit("consul.service", "r2", "l1"),),
    )


def plan_for(shell: str, root: Path, desired: Manifest, *known: Manifest) -> HostPlan:
    """Return the plan that a deploy would make from a fresh probe."""
    return diff_host("h1", desired, probe(shell, root, *manifest_paths(desired, *known)))


def deploy(shell: str, root: Path, desired: Manifest, directory: Path, *known: Manifest) -> ScriptResult:
    return apply(shell, unpack(plan_for(shell, root, desired, *known), directory), root)


def assert_generation(shell: str, root: Path, desired: Manifest, *known: Manifest) -> None:
    """Assert that the host has exactly the desired files, and that a new plan is empty."""
    for item in desired.files:
        assert read_content(root, item.path) == file_bytes(item), item.path
        target = root / item.path.lstrip("/")
        assert oct(target.stat().st_mode & 0o7777)[2:].rjust(4, "0") == item.mode, item.path
    for path in set(manifest_paths(*known)) - set(manifest_paths(desired)):
        assert read_content(root, path) is None, path
    plan = plan_for(shell, root, desired, *known)
    assert (plan.files, plan.is_recorded) == ((), True)
    assert not list(root.rglob("*.nexus-new-*"))


@pytest.fixture
def old(tmp_path: Path) -> Manifest:
    return old_generation(tmp_path)


@pytest.fixture(scope="module")
def old_host(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A host with the old generation, for tests to copy."""
    directory = tmp_path_factory.mktemp("template")
    root = make_root(directory / "root")
    assert deploy("sh", root, old_generation(directory), directory / "in").code == 0
    return root


@pytest.fixture
def new(tmp_path: Path) -> Manifest:
    return new_generation(tmp_path)


@pytest.mark.parametrize("shell", SHELLS)
def test_first_deploy_creates_generation_and_removes_payload(shell: str, root: Path, old: Manifest, tmp_path: Path) -> None:
    result = deploy(shell, root, old, tmp_path / "in")
    assert (result.code, result.lines[-1]) == (0, f"done {old.id}")
    assert_generation(shell, root, old)
    assert oct((root / "etc/consul.d").stat().st_mode & 0o777) == "0o750"
    assert result.lines_with_prefix("step put") == [f.path for f in old.files]
    assert result.lines_with_prefix("step check") == [os.path.dirname(CONFIG)]
    assert not (tmp_path / "in").exists()
    facts = probe(shell, root)
    assert (facts.current, facts.pending, facts.manifest) == (
        old.id,
        None,
        Manifest(old.accounts, old.directories, facts.manifest.files, old.units),
    )
    assert facts.manifest.id == old.id
    assert facts.stamps == {"consul.service": "r1 l1"}


@pytest.mark.parametrize("shell", SHELLS)
def test_second_deploy_retains_first_generation_as_previous(
    shell: str, root: Path, old: Manifest, new: Manifest, tmp_path: Path
) -> None:
    deploy(shell, root, old, tmp_path / "in1")
    plan = plan_for(shell, root, new)
    assert {c.path for c in plan.files} == {CONFIG, BIG, "/etc/nexus/added", "/etc/nexus/removed"}
    result = apply(shell, unpack(plan, tmp_path / "in2"), root)
    assert (result.code, result.err) == (0, "")
    assert_generation(shell, root, new, old)
    assert oct((root / "etc/consul.d").stat().st_mode & 0o777) == "0o700"
    facts = probe(shell, root, previous=True)
    assert facts.previous is not None
    assert (facts.current, facts.previous.id) == (new.id, old.id)
    assert {f.sha256 for f in (*old.files, *new.files)} == facts.store
    assert facts.stamps == {"consul.service": "r2 l1"}


@pytest.mark.parametrize("shell", SHELLS)
def test_rollback_needs_no_blobs(shell: str, root: Path, old: Manifest, new: Manifest, tmp_path: Path) -> None:
    deploy(shell, root, old, tmp_path / "in1")
    deploy(shell, root, new, tmp_path / "in2")
    for n, desired in enumerate((old, new)):
        facts = probe(shell, root, *manifest_paths(old, new), previous=True)
        assert facts.previous is not None
        plan = diff_host("h1", facts.previous, facts)
        assert plan.missing_blobs() == ()
        directory = unpack(plan, tmp_path / f"back{n}")
        assert not (directory / "blobs").exists()
        assert apply(shell, directory, root).code == 0
        assert_generation(shell, root, desired, old, new)


@pytest.mark.parametrize("shell", SHELLS)
def test_third_deploy_prunes_oldest_generation_and_its_blobs(
    shell: str, root: Path, old: Manifest, new: Manifest, tmp_path: Path
) -> None:
    third = Manifest(files=(file(PROGRAM, ACCEPTS, "0755"), file(CONFIG, b"third\n")))
    for n, desired in enumerate((old, new, third)):
        assert deploy(shell, root, desired, tmp_path / f"in{n}").code == 0
    facts = probe(shell, root)
    assert facts.store == {f.sha256 for f in (*new.files, *third.files)}
    assert {p.name for p in (state_dir(root) / "generations").iterdir()} == {new.id, third.id}


@pytest.mark.parametrize("shell", SHELLS)
def test_deploy_writes_checksum_ledger_that_probe_trusts(shell: str, root: Path, old: Manifest, tmp_path: Path) -> None:
    deploy(shell, root, old, tmp_path / "in")
    ledger = state_dir(root) / "checksums"
    ledger.write_text(ledger.read_text().replace(old.files[0].sha256, "f" * 64))
    assert ledger.read_text().count("\n") == len(old.files)
    assert probe(shell, root, PROGRAM).files[PROGRAM].sha256 == "f" * 64


@pytest.mark.parametrize("shell", SHELLS)
def test_history_records_generation_operator_and_command(
    shell: str, root: Path, old_host: Path, old: Manifest, new: Manifest, tmp_path: Path
) -> None:
    copy_root(old_host, root)
    deploy(shell, root, new, tmp_path / "in2")
    rows = [line.split(" ", 2) for line in (state_dir(root) / "history").read_text().splitlines()]
    assert [row[1:] for row in rows] == [[old.id, "op@laptop deploy"], [new.id, "op@laptop deploy"]]


@pytest.mark.parametrize("shell", SHELLS)
def test_unmanaged_file_is_backed_up_before_it_is_replaced(shell: str, root: Path, old: Manifest, tmp_path: Path) -> None:
    target = root / CONFIG.lstrip("/")
    target.parent.mkdir()
    target.write_bytes(b"unmanaged\n")
    result = deploy(shell, root, old, tmp_path / "in")
    assert result.code == 0
    assert_generation(shell, root, old)
    [copy] = result.lines_with_prefix("step save")
    assert Path(copy).read_bytes() == b"unmanaged\n"


@pytest.mark.parametrize("shell", SHELLS)
def test_redeploy_repairs_edited_removed_and_chmodded_files(shell: str, root: Path, old: Manifest, tmp_path: Path) -> None:
    deploy(shell, root, old, tmp_path / "in1")
    (root / CONFIG.lstrip("/")).write_bytes(b"edited\n")
    (root / IDENTITY.lstrip("/")).chmod(0o666)
    (root / "etc/nexus/removed").unlink()
    assert deploy(shell, root, old, tmp_path / "in2").code == 0
    assert_generation(shell, root, old)


# Verified blobs may remain in the store. Every apply also opens the lock file and records the host's original state.
MAY_DIFFER = ("var/lib/nexus/store", "var/lib/nexus/.apply.lock", "var/lib/nexus/origin")


def apply_refused(shell: str, root: Path, directory: Path, env: Mapping[str, str] | None = None) -> ScriptResult:
    """Apply a payload, and assert that it is refused and that the host is unchanged."""
    before = tree(root, MAY_DIFFER)
    result = apply(shell, directory, root, env=env)
    assert result.code != 0
    assert tree(root, MAY_DIFFER) == before
    for blob in (state_dir(root) / "store").glob("*"):
        assert sha256_hex(blob.read_bytes()) == blob.name
    assert not directory.exists()
    return result


@pytest.mark.parametrize("shell", SHELLS)
def test_plan_for_another_base_generation_is_refused(
    shell: str, root: Path, old_host: Path, old: Manifest, new: Manifest, tmp_path: Path
) -> None:
    stale = plan_for(shell, root, new)
    copy_root(old_host, root)
    result = apply_refused(shell, root, unpack(stale, tmp_path / "in2"))
    assert old.id in result.failed
    assert "deploy again" in result.failed


@pytest.mark.slow_variants
@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize("damage", ["plain", "gzip", "wrong checksum in gzip", "absent"])
def test_damaged_or_missing_blob_is_refused(
    shell: str, damage: str, root: Path, old_host: Path, new: Manifest, tmp_path: Path
) -> None:
    copy_root(old_host, root)
    directory = unpack(plan_for(shell, root, new), tmp_path / "in2")
    checksums = {f.path: f.sha256 for f in new.files}
    if damage == "plain":
        (directory / "blobs" / checksums[CONFIG]).write_bytes(b"evil\n")
    elif damage == "gzip":
        blob = directory / "blobs" / f"{checksums[BIG]}.gz"
        blob.write_bytes(blob.read_bytes()[:-20])
    elif damage == "wrong checksum in gzip":
        (directory / "blobs" / f"{checksums[BIG]}.gz").write_bytes(gzip.compress(b"evil\n"))
    else:
        (directory / "blobs" / checksums[CONFIG]).unlink()
    assert apply_refused(shell, root, directory).failed


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize("missing", [("sha256sum",), ("python3",)])
def test_blobs_are_received_without_sha256sum_or_without_python(
    shell: str, missing: tuple[str, ...], root: Path, old: Manifest, tmp_path: Path
) -> None:
    programs = tmp_path / "bin"
    programs.mkdir()
    for name in missing:
        (programs / name).write_text("#!/bin/sh\nexit 127\n")
        (programs / name).chmod(0o755)
    directory = unpack(plan_for(shell, root, old), tmp_path / "in")
    prefer_programs(directory, programs)
    assert apply(shell, directory, root).code == 0
    assert_generation(shell, root, old)


def test_apply_starts_a_bounded_number_of_processes(root: Path, tmp_path: Path) -> None:
    """A first deploy places about 20 files on each host, so every process per file is noticeable."""
    programs, log = tmp_path / "bin", tmp_path / "started"
    programs.mkdir()
    names = "awk cat chmod chown cp cut date find flock grep head id install ln mkdir mv python3 readlink rm sed stat sync"
    for name in [*names.split(), "touch", "tr"]:
        (programs / name).write_text(f'#!/bin/sh\necho {name} >>{log}\nexec {shutil.which(name, path=PATH)} "$@"\n')
        (programs / name).chmod(0o755)
    desired = Manifest(files=tuple(file(f"/etc/nexus/file{n}", b"%d" % n) for n in range(10)))
    directory = unpack(plan_for("sh", root, desired), tmp_path / "in")
    (directory / "apply.sh").write_text(script_with_fakes("apply", programs, alone=True))
    result = apply("sh", directory, root)
    assert (result.code, result.err) == (0, "")
    started = log.read_text().split()
    assert len(started) <= 89, " ".join(sorted(started))


@pytest.mark.parametrize("shell", SHELLS)
def test_truncated_or_missing_action_list_is_refused(
    shell: str, root: Path, old_host: Path, new: Manifest, tmp_path: Path
) -> None:
    copy_root(old_host, root)
    plan = plan_for(shell, root, new)
    actions = unpack(plan, tmp_path / "reference") / "actions"
    complete = actions.read_bytes()
    assert complete.endswith(b"\nend\n")
    for n, length in enumerate((0, 3, len(complete) // 2, len(complete) - 5, len(complete) - 4, len(complete) - 2)):
        directory = unpack(plan, tmp_path / f"cut{n}")
        (directory / "actions").write_bytes(complete[:length])
        assert "incomplete" in apply_refused(shell, root, directory).failed
    directory = unpack(plan, tmp_path / "none")
    (directory / "actions").unlink()
    assert "incomplete" in apply_refused(shell, root, directory).failed


@pytest.mark.parametrize("shell", SHELLS)
def test_failed_config_validation_is_reported_and_changes_nothing(
    shell: str, root: Path, old_host: Path, old: Manifest, tmp_path: Path
) -> None:
    copy_root(old_host, root)
    invalid = Manifest(files=(file(PROGRAM, REJECTS, "0755"), file(CONFIG, b"frobnicate = 1\n")))
    result = apply_refused(shell, root, unpack(plan_for(shell, root, invalid), tmp_path / "in2"))
    assert (result.code, result.lines_with_prefix("log")) == (3, ["unknown key frobnicate", "line 3"])
    assert os.path.dirname(CONFIG) in result.failed
    assert_generation(shell, root, old)


@pytest.mark.parametrize("shell", SHELLS)
def test_new_binary_validates_unchanged_config(
    shell: str, root: Path, old_host: Path, old: Manifest, tmp_path: Path
) -> None:
    """The new version may no longer support the keys in the existing configuration."""
    copy_root(old_host, root)
    invalid = Manifest(files=(file(PROGRAM, REJECTS, "0755"), *old.files[1:]))
    result = apply_refused(shell, root, unpack(plan_for(shell, root, invalid), tmp_path / "in2"))
    assert result.lines_with_prefix("log") == ["unknown key frobnicate", "line 3"]


@pytest.mark.parametrize("shell", SHELLS)
def test_failed_validation_preserves_modes_of_live_files(
    shell: str, root: Path, old_host: Path, old: Manifest, tmp_path: Path
) -> None:
    """Large files are hard-linked to the store, so a mode change on the staged copy would affect them."""
    copy_root(old_host, root)
    invalid = Manifest(files=(file(PROGRAM, REJECTS, "0755"), file(CONFIG, b"x\n"), old.files[-1]))
    apply_refused(shell, root, unpack(plan_for(shell, root, invalid), tmp_path / "in2"))
    assert (root / BIG.lstrip("/")).stat().st_mode & 0o777 == 0o755


@pytest.mark.parametrize("shell", SHELLS)
def test_blob_damaged_through_hard_link_is_refused_then_uploaded(
    shell: str, root: Path, old: Manifest, tmp_path: Path
) -> None:
    """An in-place edit also damages the stored copy. One deploy detects that, and the next uploads it again."""
    deploy(shell, root, old, tmp_path / "in1")
    target = root / BIG.lstrip("/")
    assert target.stat().st_nlink == 2
    with target.open("r+b") as program:
        program.write(b"damaged")
    result = apply_refused(shell, root, unpack(plan_for(shell, root, old), tmp_path / "in2"))
    assert BIG in result.failed
    assert "deploy again" in result.failed
    assert deploy(shell, root, old, tmp_path / "in3").code == 0
    assert_generation(shell, root, old)


UNIT_MANIFEST = "".join(
    f"file\t/etc/systemd/system/{path}\t0644\troot\troot\tsum\n"
    for path in ("consul.service", "nftables.service.d/nexus-firewall.conf")
)
SHOW_OUTPUT = "Id={}\nLoadState={}\nNeedDaemonReload={}\n"


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize(
    ("consul", "nftables", "actions", "needs_reload"),
    [
        (("loaded", "no"), ("loaded", "no"), "", False),
        (("loaded", "yes"), ("loaded", "no"), "", True),
        (("error", "no"), ("loaded", "no"), "", True),
        (("bad-setting", "no"), ("loaded", "no"), "", True),
        (("not-found", "no"), ("loaded", "no"), "", True),
        (("masked", "no"), ("loaded", "no"), "", False),
        (("loaded", "no"), ("loaded", "yes"), "", True),
        (("loaded", "no"), ("not-found", "no"), "", False),
        (("loaded", "no"), ("loaded", "no"), "drop\t/etc/systemd/system/x.service\n", True),
        (("loaded", "no"), ("loaded", "no"), "drop\t/etc/nexus/x\n", False),
    ],
)
def test_daemon_reload_runs_only_when_needed(
    shell: str, tmp_path: Path, consul: tuple[str, str], nftables: tuple[str, str], actions: str, needs_reload: bool
) -> None:
    """It is needed if a unit file changed or was removed, or if systemd considers a managed unit broken or missing."""
    (tmp_path / "manifest").write_text(UNIT_MANIFEST)
    (tmp_path / "actions").write_text(actions)
    states = (SHOW_OUTPUT.format("consul.service", *consul), SHOW_OUTPUT.format("nftables.service", *nftables))
    (tmp_path / "states").write_text("\n".join(states))
    functions = load_shell_script("apply").removesuffix('main "$@"\n')
    ctl = f'ctl() {{ echo "$*" >>{tmp_path}/calls; if [ "$1" = show ]; then cat {tmp_path}/states; fi; }}'
    text = f"{functions}\n{ctl}\ngeneration={tmp_path} tab=$(printf '\\t')\nreload_systemd\n"
    result = subprocess.run([shell, "-c", text], capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")
    calls = (tmp_path / "calls").read_text() if (tmp_path / "calls").exists() else ""
    assert ("daemon-reload" in calls) == needs_reload
    if "-- " in calls:
        assert "-- consul.service nftables.service\n" in calls


@pytest.mark.skipif(shutil.which("flock") is None, reason="flock is not installed")
@pytest.mark.parametrize("shell", SHELLS)
def test_finish_does_nothing_while_deploy_is_running(shell: str, root: Path, old_host: Path) -> None:
    """The units that a deploy restarts pull in the recovery unit, which runs `--finish`."""
    copy_root(old_host, root)
    (state_dir(root) / "pending").symlink_to(os.readlink(state_dir(root) / "current"))
    before = tree(root, MAY_DIFFER)
    with (state_dir(root) / ".apply.lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert call(shell, state_dir(root) / "apply.sh", "--finish", root) == ScriptResult(0, (), "")
    assert tree(root, MAY_DIFFER) == before


@pytest.mark.parametrize("shell", SHELLS)
def test_commit_completes_after_connection_is_closed(
    shell: str, root: Path, old_host: Path, old: Manifest, new: Manifest, tmp_path: Path
) -> None:
    copy_root(old_host, root)
    directory = unpack(plan_for(shell, root, new), tmp_path / "in2")
    process = subprocess.Popen(
        [shell, directory / "apply.sh", directory, root],
        stdout=subprocess.PIPE,
        stdin=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
    )
    assert process.stdout is not None
    assert process.stderr is not None
    for line in process.stdout:
        if line.startswith(b"step put"):
            break
    process.stdout.close()
    process.stderr.close()
    process.wait(30)
    assert_generation(shell, root, new, old)


@pytest.mark.parametrize("shell", SHELLS)
def test_finish_without_journal_changes_nothing(shell: str, root: Path, old: Manifest, tmp_path: Path) -> None:
    apply_sh = tmp_path / "apply.sh"
    apply_sh.write_text(load_shell_script("apply"))
    before = tree(root)
    assert call(shell, apply_sh, "--finish", root).code == 0
    assert tree(root) == before
    deploy(shell, root, old, tmp_path / "in1")
    before = tree(root)
    assert call(shell, state_dir(root) / "apply.sh", "--finish", root).code == 0
    assert tree(root) == before


@pytest.mark.parametrize("shell", SHELLS)
def test_finish_reverts_all_faults_before_completing_deploy(shell: str, root: Path, old_host: Path, tmp_path: Path) -> None:
    """A revert that fails must not block the other reverts or the deploy."""
    copy_root(old_host, root)
    (state_dir(root) / "pending").symlink_to(os.readlink(state_dir(root) / "current"))
    for name, code in (("a1", 3), ("b2", 0)):
        directory = state_dir(root) / "faults" / name
        directory.mkdir(parents=True)
        # Log the arguments, and whether the deploy was still pending.
        (directory / "fault.sh").write_text(
            f'echo "$@" "$(ls -d {state_dir(root)}/pending)" >>{tmp_path}/calls; exit {code}\n'
        )
    assert call(shell, state_dir(root) / "apply.sh", "--finish", root).code == 0
    pending = f"{state_dir(root)}/pending"
    expected = [f"{root} revert {name} --boot {pending}" for name in ("a1", "b2")]
    assert (tmp_path / "calls").read_text().splitlines() == expected
    assert not os.path.lexists(pending)


@pytest.mark.parametrize("shell", SHELLS)
def test_payload_and_state_directory_contain_complete_script(shell: str, root: Path, old: Manifest, tmp_path: Path) -> None:
    """Recovery at boot runs the copy in the state directory."""
    directory = unpack(plan_for(shell, root, old), tmp_path / "in")
    assert (directory / "apply.sh").read_text() == load_shell_script("apply")
    assert apply(shell, directory, root).code == 0
    assert (state_dir(root) / "apply.sh").read_text() == load_shell_script("apply")


@pytest.mark.parametrize("shell", SHELLS)
def test_apply_and_finish_ignore_callers_path(shell: str, root: Path, old: Manifest, tmp_path: Path) -> None:
    programs = tmp_path / "bin"
    programs.mkdir()
    for name in (*CRASHING, "awk", "flock", "readlink", "sed", "stat"):
        (programs / name).write_text("#!/bin/sh\nexit 1\n")
        (programs / name).chmod(0o755)
    env = {"PATH": str(programs)}
    program = shutil.which(shell) or shell
    assert apply(program, unpack(plan_for(shell, root, old), tmp_path / "in"), root, env=env).code == 0
    assert_generation(shell, root, old)
    (state_dir(root) / "pending").symlink_to(os.readlink(state_dir(root) / "current"))
    assert call(program, state_dir(root) / "apply.sh", "--finish", root, env=env).code == 0
    assert_generation(shell, root, old)


# --- crashes -------------------------------------------------------------------------------------------------------

CRASHING = ("mv", "ln", "cp", "install", "rm", "mkdir", "gzip", "sync")
# Counts modifying commands and kills the process group at the selected one. An interrupted copy leaves a partial file.
SHIM = """#!/bin/sh
case "NAME $*" in $NEXUS_CRASH_ON) ;; *) exec REAL "$@" ;; esac
read -r n <"$NEXUS_CRASH" || :
n=$((n + 1))
printf '%s\\n' "$n" >"$NEXUS_CRASH"
if [ "$n" = "$NEXUS_CRASH_AT" ]; then
  if [ NAME = cp ] || { [ NAME = install ] && [ "$1" != -d ]; }; then
    REAL "$@"
    for last; do :; done
    [ ! -d "$last" ] || last=$last/${1##*/}
    truncate -s 7 "$last"
  fi
  kill -9 0
fi
exec REAL "$@"
"""


class CrashHarness:
    """Runs and kills deploys of the new generation, each on its own copy of a host with the old one."""

    def __init__(self, shell: str, directory: Path, old_host: Path) -> None:
        self.shell, self.directory = shell, directory
        self.old, self.new = old_generation(directory), new_generation(directory)
        self.seed = copy_root(old_host, directory / "seed")
        self.plan = plan_for(shell, self.seed, self.new)
        self.bin = directory / "bin"
        self.bin.mkdir()
        for name in CRASHING:
            (self.bin / name).write_text(SHIM.replace("NAME", name).replace("REAL", shutil.which(name) or name))
            (self.bin / name).chmod(0o755)

    def start(self, trial: str, nth: int = 0, pattern: str = "*") -> tuple[Path, subprocess.Popen[bytes]]:
        """Start a deploy on a new copy of the host. See `run`."""
        root = self.directory / f"root-{trial}"
        shutil.copytree(self.seed, root, symlinks=True)
        return root, self.run(root, self.plan, nth, pattern)

    def run(self, root: Path, plan: HostPlan, nth: int = 0, pattern: str = "*") -> subprocess.Popen[bytes]:
        """Start a deploy that is killed before command number `nth` among those matching the glob `pattern` (0: never)."""
        payload = unpack(plan, root.with_name(f"payload-{root.name}"))
        count = root.with_name(f"count-{root.name}")
        count.write_text("0\n")
        if nth:
            prefer_programs(payload, self.bin)
        env = {"NEXUS_CRASH": str(count), "NEXUS_CRASH_AT": str(nth), "NEXUS_CRASH_ON": pattern}
        return subprocess.Popen(
            [self.shell, payload / "apply.sh", payload, root],
            env={**os.environ, **env},
            start_new_session=True,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )

    def crash(self, root: Path, plan: HostPlan, nth: int, pattern: str) -> None:
        assert self.run(root, plan, nth, pattern).wait(30) == -signal.SIGKILL
        shutil.rmtree(root.with_name(f"payload-{root.name}"))

    def finish(self, root: Path) -> None:
        assert call(self.shell, state_dir(root) / "apply.sh", "--finish", root).code == 0

    def interrupt_commit(self) -> Path:
        """Return a host whose commit was killed after the first rename."""
        root = self.directory / "root-interrupted"
        shutil.copytree(self.seed, root, symlinks=True)
        self.crash(root, self.plan, 2, "mv -f *.nexus-new-* *")
        assert (state_dir(root) / "pending").is_symlink()
        assert list(root.rglob("*.nexus-new-*"))
        return root

    def check(self, root: Path, trial: int) -> None:
        """Assert that no file is partial, and that `--finish` or another deploy leaves exactly one generation.

        Trials alternate between the two. After a kill before the commit, only every sixth trial runs the slower deploy.
        """
        contents = [{f.path: file_bytes(f) for f in m.files} for m in (self.old, self.new)]
        for path in manifest_paths(self.old, self.new):
            assert read_content(root, path) in [c.get(path) for c in contents], path
        state = state_dir(root)
        swapped = (state / "pending").is_symlink() or os.readlink(state / "current").endswith(self.new.id)
        if trial % (2 if swapped else 6):
            self.finish(root)
            assert not (state / "pending").is_symlink()
        else:
            swapped = True
            plan = plan_for(self.shell, root, self.new, self.old)
            result = apply(self.shell, unpack(plan, root.with_name(f"again-{root.name}")), root)
            assert result.code == 0, result.lines
            assert not list(root.rglob("*.nexus-new-*"))
        for path in manifest_paths(self.old, self.new):
            assert read_content(root, path) == contents[swapped].get(path), path
        assert os.readlink(state / "current").endswith((self.old, self.new)[swapped].id)
        shutil.rmtree(root)


@pytest.fixture
def crashes(request: pytest.FixtureRequest, tmp_path: Path, old_host: Path) -> CrashHarness:
    return CrashHarness(request.param, tmp_path, old_host)


@pytest.mark.slow  # 50 deploys; the next test samples the same property
@pytest.mark.parametrize("crashes", SHELLS[:1], indirect=True)
def test_kill_before_any_command_leaves_old_or_new_generation(crashes: CrashHarness) -> None:

    def trial(nth: int) -> bool:
        root, process = crashes.start(str(nth), nth)
        if process.wait(30) == 0:
            return False
        assert process.returncode == -signal.SIGKILL
        crashes.check(root, nth)
        return True

    with ThreadPoolExecutor(WORKERS) as pool:
        killed = list(pool.map(trial, range(1, COMMANDS + 2)))
    assert killed == [True] * killed.count(True) + [False] * killed.count(False)
    assert 30 <= killed.count(True) <= COMMANDS, "the trials do not reach the end of a deploy"


@pytest.mark.parametrize("crashes", SHELLS, indirect=True)
def test_kill_after_any_progress_line_leaves_old_or_new_generation(crashes: CrashHarness) -> None:
    root, process = crashes.start("whole")
    steps = len(process.communicate(timeout=60)[0].splitlines())
    crashes.check(root, 0)

    def trial(step: int) -> bool:
        root, process = crashes.start(str(step))
        assert process.stdout is not None
        for _ in range(step):
            process.stdout.readline()
        os.killpg(process.pid, signal.SIGKILL)
        crashed = process.wait(30) != 0
        crashes.check(root, step)
        return crashed

    with ThreadPoolExecutor(WORKERS) as pool:
        crashed = list(pool.map(trial, range(1, steps + 1)))
    assert any(crashed)


ONE_SHELL = pytest.mark.parametrize("crashes", SHELLS[:1], indirect=True)


@ONE_SHELL
def test_finish_completes_interrupted_commit(crashes: CrashHarness) -> None:
    root = crashes.interrupt_commit()
    crashes.finish(root)
    assert_generation(crashes.shell, root, crashes.new, crashes.old)


@ONE_SHELL
def test_ledger_stays_correct_after_interrupted_commit(crashes: CrashHarness) -> None:
    root = crashes.interrupt_commit()
    stale = replace(crashes.plan, base="another")
    assert apply(crashes.shell, unpack(stale, crashes.directory / "stale"), root).code == 3
    crashes.finish(root)
    facts = probe(crashes.shell, root, *manifest_paths(crashes.old, crashes.new))
    for path, fact in facts.files.items():
        assert fact.sha256 == sha256_hex(read_content(root, path) or b""), path


@ONE_SHELL
def test_killed_deploy_after_interrupted_commit_leaves_no_partial_file(crashes: CrashHarness) -> None:
    root = crashes.interrupt_commit()
    plan = plan_for(crashes.shell, root, crashes.new, crashes.old)
    crashes.crash(root, plan, 1, "install*.nexus-new-*")
    crashes.finish(root)
    for path in manifest_paths(crashes.old, crashes.new):
        contents = [file_bytes(f) for m in (crashes.old, crashes.new) for f in m.files if f.path == path]
        assert read_content(root, path) in [None, *contents], path


@ONE_SHELL
def test_kill_while_rewriting_manifest_leaves_it_intact(crashes: CrashHarness) -> None:
    root = crashes.seed
    (root / CONFIG.lstrip("/")).write_bytes(b"edited\n")
    crashes.crash(root, plan_for(crashes.shell, root, crashes.old), 1, "cp */manifest *")
    facts = probe(crashes.shell, root)
    assert facts.manifest.id == facts.current


@pytest.mark.slow_variants
@ONE_SHELL
@pytest.mark.parametrize("next_deploy", ["refused", "killed while copying", "killed before its own journal"])
def test_finish_completes_interrupted_commit_after_failed_deploy(crashes: CrashHarness, next_deploy: str) -> None:
    root = crashes.interrupt_commit()
    plan = plan_for(crashes.shell, root, crashes.new, crashes.old)
    if next_deploy == "refused":
        payload = unpack(plan, crashes.directory / "again")
        (payload / "blobs").mkdir(exist_ok=True)
        (payload / "blobs" / ("0" * 64)).write_bytes(b"damaged")
        assert apply(crashes.shell, payload, root).code == 3
    elif next_deploy == "killed while copying":
        crashes.crash(root, plan, 1, "install *.nexus-new-*")
    else:
        third = Manifest(files=(crashes.old.files[0], file(CONFIG, b"third\n")))
        crashes.crash(root, plan_for(crashes.shell, root, third, crashes.old, crashes.new), 1, "ln -s* *pending.*")
    crashes.finish(root)
    for item in crashes.new.files:
        assert read_content(root, item.path) == file_bytes(item), item.path


# --- full disk -----------------------------------------------------------------------------------------------------


@pytest.fixture
def small_root(tmp_path: Path) -> Iterator[Path]:
    """A host root on a separate 4 MiB file system."""
    directory = tmp_path / "small"
    directory.mkdir()
    options = ["-t", "tmpfs", "-o", "size=4m,mode=755", "nexus-test", str(directory)]
    if os.getuid() != 0 or subprocess.run(["mount", *options], capture_output=True, check=False).returncode:
        pytest.skip("needs root and permission to mount a tmpfs")
    try:
        yield make_root(directory / "root")
    finally:
        subprocess.run(["umount", "-l", str(directory)], check=True)


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize("kind", ["packed", "plain"])
def test_file_larger_than_disk_is_refused(
    shell: str, kind: str, small_root: Path, old_host: Path, old: Manifest, tmp_path: Path
) -> None:
    copy_root(old_host, small_root)
    content = bytes(6_000_000)
    extra = packed_file("/usr/local/bin/huge", content, tmp_path) if kind == "packed" else file("/etc/huge", content)
    desired = Manifest(files=(*old.files, extra))
    result = apply_refused(shell, small_root, unpack(plan_for(shell, small_root, desired), tmp_path / "in2"))
    assert result.failed.startswith("not enough disk space")
    assert_generation(shell, small_root, old)


@pytest.mark.parametrize("shell", SHELLS)
def test_full_disk_during_staging_changes_nothing(
    shell: str, small_root: Path, old_host: Path, old: Manifest, tmp_path: Path
) -> None:
    copy_root(old_host, small_root)
    desired = Manifest(old.accounts, old.directories, (*old.files, file("/etc/nexus/new", b"n" * 1_000_000)), old.units)
    free = os.statvfs(small_root).f_bavail * os.statvfs(small_root).f_frsize
    filler = small_root / "filler"
    filler.write_bytes(bytes(free - 1_300_000))
    result = apply_refused(shell, small_root, unpack(plan_for(shell, small_root, desired), tmp_path / "in2"))
    assert "nothing was changed" in result.failed
    assert "No space left" in result.err
    assert_generation(shell, small_root, old)
    filler.unlink()
    assert deploy(shell, small_root, desired, tmp_path / "in3").code == 0
    assert_generation(shell, small_root, desired)
