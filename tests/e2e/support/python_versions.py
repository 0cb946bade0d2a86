"""Run the agents on a host with another Python version."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from fabfile.lab.compose import container_name
from tests.e2e.support.lab import Lab

MIN_MINOR, MAX_MINOR = 10, 15  # minor versions of Python 3 to look for
INSTALL_DIR = "/opt/nexus-test-python"
DROP_IN = "/run/systemd/system/{unit}.service.d/other-python.conf"
_EXCLUDED = {"test", "site-packages", "__pycache__", "idlelib", "tkinter", "share", "include"}


@dataclass(frozen=True)
class Python:
    version: str  # 3.10
    prefix: Path  # contains bin/ and lib/ of this Python only


def find_other_python() -> Python | None:
    """Return the oldest local Python that differs from the running version and can be copied to a host, or None.

    The system Python cannot be copied, because its prefix contains other programs too.
    """
    current = f"{sys.version_info[0]}.{sys.version_info[1]}"
    script = "import json, sys; print(json.dumps(['%d.%d' % sys.version_info[:2], sys.base_prefix]))"
    for program in _programs():
        try:
            result = subprocess.run([program, "-I", "-c", script], text=True, capture_output=True, timeout=20, check=True)
            version, prefix = json.loads(result.stdout)
        except OSError, subprocess.SubprocessError, ValueError:
            continue
        if version != current and prefix not in ("/", "/usr", "/usr/local"):
            return Python(version, Path(prefix))
    return None


def _programs() -> Iterator[str]:
    directories = [str(p) for p in sorted(Path.home().glob(".pyenv/versions/*/bin"))]
    for minor in range(MIN_MINOR, MAX_MINOR + 1):
        for search_path in (None, os.pathsep.join(directories)):
            if program := shutil.which(f"python3.{minor}", path=search_path):
                yield program


def install(lab: Lab, host: str, python: Python, tmp_path: Path) -> None:
    """Copy the Python to `INSTALL_DIR` on the host. It needs LD_LIBRARY_PATH to find its libraries."""
    archive = tmp_path / "python.tar"
    with tarfile.open(archive, "w") as tar:
        tar.add(python.prefix, INSTALL_DIR[1:], filter=lambda e: None if Path(e.name).name in _EXCLUDED else e)
    with archive.open("rb") as source:
        subprocess.run(["docker", "cp", "-", f"{container_name(host)}:/"], stdin=source, check=True, capture_output=True)
    assert lab.run(
        host, f"LD_LIBRARY_PATH={INSTALL_DIR}/lib {INSTALL_DIR}/bin/python{python.version} -I --version"
    ).startswith(f"Python {python.version}.")


def run_unit_with(lab: Lab, host: str, unit: str, python: Python) -> None:
    """Restart the unit with this Python, keeping its arguments and sandbox. `restore` undoes this."""
    lines = lab.run(host, f"systemctl cat {unit}").splitlines()
    [exec_start] = [line for line in lines if line.startswith("ExecStart=")]
    arguments = exec_start.removeprefix("ExecStart=/usr/bin/python3 ")
    assert arguments != exec_start
    text = (
        f"[Service]\nEnvironment=LD_LIBRARY_PATH={INSTALL_DIR}/lib\n"
        f"ExecStart=\nExecStart={INSTALL_DIR}/bin/python{python.version} {arguments}\n"
    )
    path = Path(DROP_IN.format(unit=unit))
    lab.run(host, f"mkdir -p {path.parent} && cat >{path}", stdin=text)
    lab.run(host, f"systemctl daemon-reload && systemctl restart {unit}")
    assert lab.run(host, f"readlink /proc/$(systemctl show -P MainPID {unit})/exe").startswith(INSTALL_DIR)


def restore(lab: Lab, host: str, *units: str) -> None:
    """Restart the units with the system Python, and remove the copied one."""
    paths = " ".join(DROP_IN.format(unit=unit) for unit in units)
    lab.run(host, f"rm -f {paths}; systemctl daemon-reload; systemctl restart {' '.join(units)}; rm -rf {INSTALL_DIR}")
