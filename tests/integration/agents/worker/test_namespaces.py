"""Test running a command inside an instance, with its user, working directory and environment."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from nexus_agents.worker import namespaces
from nexus_agents.worker.units.service import render_env
from tests.unit.agents.worker.units.test_service import HOSTILE, spec

PRINT_IDENTITY = "id -u; id -G; pwd; grep -E 'NoNewPrivs|CapEff' /proc/self/status"
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root may become another user")


@pytest.mark.linux
def test_instance_environment_comes_from_unit_env_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A process may overwrite its own environment, for example when it sets its title."""
    env = {f"V{n}": value for n, value in enumerate((*HOSTILE, 'a\\\nV0="b"\r\n'))}
    file = tmp_path / "web.env"
    file.write_text(render_env(spec(env=env), "w1"))
    monkeypatch.setattr(namespaces, "env_path", lambda _: str(file))
    process = subprocess.Popen(["/bin/sleep", "30"], env={"LANG": "C.UTF-8", "V0": "overwritten"})
    try:
        environment = namespaces.instance_environment("web", process.pid)
    finally:
        process.kill()
        process.wait()
    assert {name: environment[name] for name in env} == env
    assert (environment["LANG"], environment["NEXUS_SERVICE"], environment["PATH"]) == ("C.UTF-8", "web", namespaces._PATH)


@contextlib.contextmanager
def instance(directory: Path, *credentials: str) -> Iterator[int]:
    """Run a process without privileges, as systemd does, and yield its PID."""
    argv = ["setpriv", "--no-new-privs", "--bounding-set=-all", *credentials, "sh", "-c", "echo; read line"]
    with subprocess.Popen(argv, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout
        assert process.stdout.readline()
        yield process.pid


def run_in(pid: int, script: str) -> str:
    enter = namespaces.make_enter_hook(pid)
    return subprocess.run(["sh", "-c", script], preexec_fn=enter, capture_output=True, text=True, check=True).stdout


@pytest.mark.linux
@needs_root
@pytest.mark.parametrize("uid", [65534, 0])
def test_symlink_replacing_working_directory_grants_no_access(tmp_path: Path, uid: int) -> None:
    secrets, deleted = tmp_path / "closed" / "secrets", tmp_path / "d"
    secrets.mkdir(parents=True)
    (secrets / "PASSWORD").write_text("hunter2")
    os.chown(secrets.parent, 65000, 65000)
    secrets.parent.chmod(0o700)
    deleted.mkdir()
    with instance(deleted, f"--reuid={uid}") as pid:
        deleted.rmdir()
        (tmp_path / "d (deleted)").symlink_to(secrets)
        assert run_in(pid, "cat PASSWORD; pwd") == "/\n"


@pytest.mark.linux
def test_process_that_is_still_privileged_is_not_entered() -> None:
    if "NoNewPrivs:\t1" in Path("/proc/self/status").read_text():
        pytest.skip("every process here inherits no_new_privs")
    with pytest.raises(OSError, match="still starting"):
        namespaces.make_enter_hook(os.getpid())


@pytest.mark.linux
@needs_root
def test_command_has_instance_credentials_and_no_capabilities() -> None:
    with instance(Path("/usr"), "--reuid=65534", "--regid=65533", "--groups=65532") as pid:
        output = run_in(pid, PRINT_IDENTITY)
    uid, groups, directory, capabilities, no_new_privileges = output.splitlines()
    assert (uid, set(groups.split()), directory) == ("65534", {"65533", "65532"}, "/usr")
    assert (int(capabilities.split()[1], 16), no_new_privileges.split()[1]) == (0, "1")


@pytest.mark.linux
@needs_root
def test_command_has_open_file_limit_of_instance() -> None:
    with instance(Path("/usr"), "--reuid=65534", "prlimit", "--nofile=300:400") as pid:
        assert run_in(pid, "ulimit -Sn; ulimit -Hn").split() == ["300", "400"]
