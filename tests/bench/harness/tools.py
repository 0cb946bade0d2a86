"""Build each tool's command line and check its output. pyinfra and Ansible run in a separate virtual environment."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from fabfile.common.errors import NexusError
from tests.bench.harness.end_state import EndState
from tests.bench.harness.measure import Progress, Tool
from tests.bench.harness.targets import Target, ansible_inventory, pyinfra_inventory

ROOT = Path(__file__).resolve().parents[3]
WORK = ROOT / ".nexus" / "bench"
NEXUS, PYINFRA, ANSIBLE = "Nexus Ops", "pyinfra", "Ansible"
_PEERS = Path(__file__).parent / "peers"
_PINS = _PEERS / "requirements.txt"
Check = Callable[[int, str], str]


def environment(progress: Progress) -> Path:
    """Return the `bin` directory of that environment. It is created on first use and when the pinned versions change."""
    venv = WORK / "venv"
    stamp = venv / ".stamp"
    if not stamp.exists() or stamp.read_bytes() != _PINS.read_bytes():
        progress("bench: installing pyinfra and Ansible in a separate virtual environment")
        _run([sys.executable, "-m", "venv", "--clear", str(venv)])
        _run([str(venv / "bin" / "python"), "-m", "pip", "install", "--quiet", "-r", str(_PINS)])
        stamp.write_bytes(_PINS.read_bytes())
    return venv / "bin"


def _run(argv: Sequence[str]) -> str:
    result = subprocess.run(argv, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        lines = result.stderr.strip().splitlines() or [f"exit code {result.returncode}"]
        raise NexusError(f"{' '.join(argv[:4])} …: {lines[-1]}")
    return result.stdout


def versions(binaries: Path) -> str:
    """Return the installed versions: `pyinfra 3.10.0, ansible-core 2.19.14, Python 3.11.7`."""
    script = "from importlib.metadata import version as v; import platform as p; "
    script += "print(f\"pyinfra {v('pyinfra')}, ansible-core {v('ansible-core')}, Python {p.python_version()}\")"
    return _run([str(binaries / "python"), "-c", script]).strip()


def inv(name: str, arguments: Sequence[str], inventory: Path, check: Check, state: Path | None = None) -> Tool:
    """Return a Nexus Ops command run through the launcher. `state` overrides the state directory."""
    env = {"NEXUS_STATE": str(state)} if state else {}
    return Tool(name, (str(ROOT / "inv"), *arguments, "--inventory", str(inventory)), ROOT, check, env)


def pyinfra(targets: Sequence[Target], state: EndState, binaries: Path, work: Path, changing: bool) -> Tool:
    """Return pyinfra with its default parallelism (20 hosts per CPU) and -y, which skips the dry run and is fastest."""
    inventory = work / "pyinfra_inventory.py"
    inventory.write_text(pyinfra_inventory(targets, state.binary, state.host_files))
    argv = (str(binaries / "pyinfra"), "-y", str(inventory), str(_PEERS / "pyinfra_deploy.py"))
    expected = sum(state.host_files[t.files.name].operations for t in targets)
    return Tool(PYINFRA, argv, work, pyinfra_check(expected, changing))


def ansible(targets: Sequence[Target], state: EndState, binaries: Path, work: Path, sockets: Path, changing: bool) -> Tool:
    """Return Ansible with pipelining, one fork per host and ControlPersist. Old connections are closed before a run."""
    inventory = work / "ansible_inventory.json"
    inventory.write_text(ansible_inventory(targets, state.binary, state.host_files))
    argv = (str(binaries / "ansible-playbook"), "-i", str(inventory), str(_PEERS / "ansible_playbook.yml"))
    env = {
        "ANSIBLE_CONFIG": str(_PEERS / "ansible.cfg"),
        "ANSIBLE_HOME": str(work / "ansible"),
        "ANSIBLE_SSH_CONTROL_PATH_DIR": str(sockets),
        "PATH": f"{binaries}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        "LC_ALL": "C.UTF-8",
    }
    check = ansible_check(len(targets), changing)
    return Tool(ANSIBLE, argv, work, check, env, before=lambda: _close_connections(sockets))


def _close_connections(sockets: Path) -> None:
    for socket in sockets.iterdir():
        subprocess.run(["ssh", "-o", f"ControlPath={socket}", "-O", "exit", "x"], capture_output=True, check=False)


def output_check(text: str) -> Check:
    """Return a check that the tool succeeds and prints `text`."""

    def check(code: int, output: str) -> str:
        if code:
            return f"exit code {code}: {last_line(output)}"
        return "" if text in output else f"did not print {text!r}: {last_line(output)}"

    return check


def pyinfra_check(expected: int, changing: bool) -> Check:
    """Return a check that all `expected` operations ran, and that some made changes exactly if `changing` is set."""

    def check(code: int, text: str) -> str:
        if code:
            return f"exit code {code}: {last_line(text)}"
        total, changed, failed = pyinfra_totals(text)
        if failed or total != expected:
            return f"{total} operations of {expected}, {failed} failed"
        return "" if (changed > 0) == changing else f"{changed} operations changed something"

    return check


def pyinfra_totals(text: str) -> tuple[int, int, int]:
    """Parse the numbers of total, changed and failed operations from pyinfra's summary table."""
    match = re.search(r"Grand total +(\S+) +(\S+) +(\S+) +(\S+)", text)
    cells = [0 if cell == "-" else int(cell) for cell in match.groups()] if match else [0, 0, 0, 0]
    return cells[0], cells[1], cells[2]


def ansible_check(hosts: int, changing: bool) -> Check:
    """Return a check that every host succeeded, and that some tasks made changes exactly if `changing` is set."""

    def check(code: int, text: str) -> str:
        if code:
            return f"exit code {code}: {last_line(text)}"
        changes = [int(n) for n in re.findall(r"ok=\d+ +changed=(\d+)", text)]
        if len(changes) != hosts:
            return f"{len(changes)} of {hosts} hosts are in its recap"
        changed = sum(changes)
        return "" if (changed > 0) == changing else f"{changed} tasks changed something"

    return check


def last_line(text: str) -> str:
    lines = text.strip().splitlines()
    return lines[-1].strip() if lines else "no output"
