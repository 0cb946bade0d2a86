"""Test image pulls, which must finish before an instance starts or its old version stops.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import os
import shlex
import subprocess
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

from nexus_agents.worker import systemd
from nexus_agents.worker.images import anonymous_volumes, pulls
from nexus_agents.worker.images.pulls import Pull, render_pull_unit
from tests.unit.agents.worker.images import test_pulls as unit_tests
from tests.unit.agents.worker.images.test_pulls import NEW, READY, PullingHost
from tests.unit.agents.worker.test_agent import host as host
from tests.unit.agents.worker.units.test_service import split_words, values

pulling = unit_tests.pulling


def test_start_grace_begins_after_pull(pulling: PullingHost) -> None:
    agent = pulling.host.agent()
    pulling.host.run_for(agent, 600)
    assert pulling.host.listed() == {}
    pulling.pulls["web"] = READY
    pulling.host.run_for(agent, 1)
    pulling.host.run_for(agent, 59)
    assert "kill web" not in pulling.host.calls
    pulling.host.run_for(agent, 3)
    assert "kill web" in pulling.host.calls


def run_unit(tmp_path: Path, docker: str, image: str = "r.test/web:2", now: int | None = None) -> tuple[int, list[str], str]:
    """Run the pull unit's command with the script `docker` as a fake Docker. `now` enables the back-off.

    Returns:
        The exit code, the arguments of each Docker call, and the content of the output file.
    """
    program, output, log = tmp_path / "docker", tmp_path / "output", tmp_path / "log"
    program.write_text(f'#!/bin/sh\necho "$*" >>{log}\n{docker}\n')
    program.chmod(0o755)
    [line] = values(render_pull_unit(replace(NEW, image=image)), "ExecStart")
    shell, flag, script, *rest = split_words(line.removeprefix(":"))
    marker = f"{pulls.MANAGED_IMAGES_DIR}/{image.replace('/', '+')}"
    registry = image.partition("/")[0]
    files = [pulls.pull_layers_path("web"), anonymous_volumes.inspect_path("web", pulls.RUNTIME_DIR)]
    files.append(pulls.backoff_path(replace(NEW, name="other", image=image)))  # shared by all users of the image
    login = f"/etc/nexus/services/default/{registry}.login"
    assert rest == ["pull", image, pulls.pull_output_path("web"), registry, login, marker, *files]
    argv = [shell, flag, script.replace("/usr/bin/docker", shlex.quote(str(program))), "pull", image, str(output), registry]
    argv += [str(tmp_path / name) for name in ("logins", "images/marker", "layers", "inspect")]
    argv.append("" if now is None else str(tmp_path / "backoff"))
    (tmp_path / "date").write_text(f"#!/bin/sh\necho {now or 0}\n")
    (tmp_path / "date").chmod(0o755)
    (tmp_path / "runtime").mkdir(exist_ok=True)
    env = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "RUNTIME_DIRECTORY": str(tmp_path / "runtime")}
    code = subprocess.run(argv, check=False, timeout=60, capture_output=True, env=env, umask=0o077).returncode
    return code, log.read_text().splitlines(), output.read_text() if output.exists() else ""


def test_existing_image_is_not_pulled(tmp_path: Path) -> None:
    assert run_unit(tmp_path, "exit 0") == (0, ["image inspect r.test/web:2"], "")


@pytest.mark.parametrize("code", [0, 1])
def test_missing_image_is_pulled(code: int, tmp_path: Path) -> None:
    docker = f'[ "$1" = pull ] || exit 1; echo 2: Pulling; echo manifest unknown >&2; exit {code}'
    pulled = ["image inspect r.test/web:2", "pull r.test/web:2"]
    assert run_unit(tmp_path, docker) == (code, [*pulled, *pulled[: 1 - code]], "manifest unknown\n")
    assert (tmp_path / "layers").read_text() == "2: Pulling\n"


def test_failed_pull_backs_off_up_to_ten_minutes_and_keeps_its_reason(tmp_path: Path) -> None:
    docker, attempts = "echo manifest unknown >&2; exit 1", list[int]()
    for second in range(0, 2160, pulls.RETRY_DELAY):
        (tmp_path / "output").unlink(missing_ok=True)
        code, calls, output = run_unit(tmp_path, docker, now=10**9 + second)
        assert (code, output) == (1, "manifest unknown\n")
        if calls[-1].startswith("pull"):
            attempts.append(second)
    assert [after - before for before, after in pairwise(attempts)] == [15, 30, 60, 120, 240, 480, 600, 600]


@pytest.mark.parametrize("later", [-86400, 86400])
def test_back_off_ends_after_a_long_time_or_a_clock_change(tmp_path: Path, later: int) -> None:
    run_unit(tmp_path, "exit 1", now=10**9)
    assert run_unit(tmp_path, '[ "$1" = pull ]', now=10**9 + 1)[0] == 1
    assert run_unit(tmp_path, '[ "$1" = pull ]', now=10**9 + later)[0] == 0
    assert not (tmp_path / "backoff").exists()


def test_only_pulled_image_is_marked_as_managed(tmp_path: Path) -> None:
    """Managed images are pruned later, so a pre-existing image or a failed pull must not be marked."""
    marker = tmp_path / "images" / "marker"
    run_unit(tmp_path, "exit 0")
    run_unit(tmp_path, "exit 1")
    assert not marker.exists()
    run_unit(tmp_path, '[ "$1" = pull ]')
    assert marker.exists()


def test_registry_login_exists_only_during_pull(tmp_path: Path) -> None:
    """It is in a root-only temporary Docker config. Other registries use the host's Docker config."""
    docker = f'[ "$1" = pull ] && (cd "$DOCKER_CONFIG" && ls -l config.json && cat config.json) >{tmp_path}/seen'
    (tmp_path / "logins").write_text('{"auths": {"r.test": {"auth": "aHVzaA=="}}}')
    for code in (0, 1):
        assert run_unit(tmp_path, f"{docker}; [ $1 = pull ] && exit {code}")[0] == code
        seen = (tmp_path / "seen").read_text()
        assert (seen.startswith("-rw-------"), "aHVzaA==" in seen) == (True, True)
        assert list((tmp_path / "runtime").iterdir()) == []
    run_unit(tmp_path, f'[ "$1" = pull ] && echo "${{DOCKER_CONFIG-host}}" >{tmp_path}/seen', "other.test/web:2")
    assert str(tmp_path) not in (tmp_path / "seen").read_text()


def test_uploaded_image_is_never_pulled(tmp_path: Path) -> None:
    """No registry has it. A deploy uploads it from the operator's Docker."""
    image = "nexus.invalid/web:12ab"
    assert run_unit(tmp_path, "exit 0", image) == (0, [f"image inspect {image}"], "")
    code, calls, output = run_unit(tmp_path, "exit 1", image)
    assert (code, set(calls), output) == (
        1,
        {f"image inspect {image}"},
        "it is not on this host; if this lasts, run inv deploy\n",
    )


def test_pulls_are_started_listed_and_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """systemctl is not called if there is no pull unit file."""
    log, tools = tmp_path / "log", tmp_path / "bin"
    tools.mkdir()
    (tools / "systemctl").write_text(
        f'#!/bin/sh\necho "$*" >>{log}\n[ "$1" != show ] || '
        "printf 'Id=nexus-pull-web.service\\nActiveState=activating\\nSubState=auto-restart\\nResult=exit-code\\n'\n"
    )
    (tools / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tools}:{os.environ['PATH']}")
    monkeypatch.setattr(systemd, "UNIT_DIR", str(tmp_path))
    monkeypatch.setattr(systemd, "RUNTIME_DIR", str(tmp_path / "env"))
    monkeypatch.setattr(pulls, "RUNTIME_DIR", str(tmp_path / "env"))
    assert systemd.list_pulls() == {}
    assert not log.exists()
    systemd.start_pulls([NEW])
    assert log.read_text().splitlines() == [
        "daemon-reload",
        "reset-failed nexus-pull-web.service",
        "restart --no-block nexus-pull-web.service",
    ]
    Path(pulls.pull_output_path("web")).write_text("no route to host\n")
    assert systemd.list_pulls() == {"web": Pull("r.test/web:2", "failed", "no route to host")}
    systemd.remove_pulls(["web"])
    assert systemd.list_pulls() == {}
    assert [p.name for p in tmp_path.rglob("*pull*")] == []
