"""The wheel: its contents, and the installed program in an environment without this checkout."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from fabfile.common.resources import RESOURCES_DIR
from fabfile.common.version import VERSION

# Renders a host with every role, as `inv plan` does, from the installed templates, agents and scripts.
RENDER = """
import sys
from pathlib import Path
from nexus_ops.session.artifacts.agents import build_agents
from nexus_ops.session.artifacts.model import Artifact
from nexus_ops.common import resources
from nexus_ops.common.scripts import bundle_python_script, load_shell_script
from nexus_ops.config.inventory.parser import parse_inventory
from nexus_ops.deploy.desired.host import ClusterContext, desired_manifest
from nexus_ops.session.facts.addresses import HostAddress
from nexus_ops.session.workspace.vault.store import Vault

root = Path(sys.argv[1])
text = "cluster: c\\nhosts: {m1: {ssh: 198.51.100.1, roles: [manager, worker, loadbalancer]}}\\n"
cluster, _ = parse_inventory(text, root / "hosts.yml", state_root=root, home=root)
secrets = Vault(cluster.state).ensure(cluster)
agents = build_agents(root)
context = ClusterContext(cluster, "id", {"m1": HostAddress("198.51.100.1", "198.51.100.1", "198.19.1.1")}, secrets, agents)
binaries = {
    name: Artifact(name, (1, 22, 7), "1.22.7", "amd64", "0" * 64, 1, root / "x.gz", "0" * 64, 1, "a test")
    for name in ("consul", "caddy")
}
manifest = desired_manifest(context, cluster.hosts[0], binaries)
assert resources.IS_INSTALLED and str(resources.RESOURCES_DIR).startswith(sys.prefix)
assert all(load_shell_script(name).endswith('main "$@"\\n') for name in ("apply", "fault", "probe", "lock"))
assert b"def main(" in bundle_python_script("check_ports")
print(len(manifest.files), "files,", len(manifest.units), "units, agents", agents.version)
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the wheel from a copy of the source, so that no build files are left in the checkout."""
    copy, out = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("wheel")
    args = ["git", "ls-files", "-z", "-co", "--exclude-standard"]
    listed = subprocess.run(args, cwd=RESOURCES_DIR, capture_output=True, check=True)
    for name in filter(None, listed.stdout.decode().split("\0")):
        if (RESOURCES_DIR / name).is_file():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            (copy / name).write_bytes((RESOURCES_DIR / name).read_bytes())
    pip = [sys.executable, "-m", "pip", "wheel", "--quiet", "--disable-pip-version-check", "--no-deps"]
    result = subprocess.run([*pip, "--wheel-dir", str(out), str(copy)], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return next(out.glob("*.whl"))


@pytest.fixture(scope="module")
def environment(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A new virtual environment with only the wheel and its dependencies."""
    directory = tmp_path_factory.mktemp("environment")
    subprocess.run([sys.executable, "-m", "venv", str(directory)], check=True)
    pip = [str(directory / "bin/python"), "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    # Hashes in a constraints file would make pip require one for the wheel as well.
    constraints = directory / "constraints.txt"
    constraints.write_text(re.sub(r" \\\n +--hash=\S+", "", (RESOURCES_DIR / "requirements.lock").read_text()))
    args = [*pip, "-c", str(constraints), str(wheel)]
    result = subprocess.run(args, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return directory


def nexus(environment: Path, directory: Path, *args: str) -> subprocess.CompletedProcess[str]:
    env = {"PATH": "/usr/bin:/bin", "HOME": str(directory), "COLUMNS": "100"}
    argv = [str(environment / "bin/nexus"), *args]
    return subprocess.run(argv, cwd=directory, env=env, capture_output=True, text=True, check=False, timeout=60)


@pytest.mark.slow
def test_every_package_and_shipped_file_is_in_the_wheel(wheel: Path) -> None:
    """pyproject.toml must list every data file that is read at run time."""
    with zipfile.ZipFile(wheel) as archive:
        packaged = {name for name in archive.namelist() if name.startswith(("nexus_ops/", "nexus_agents/"))}
    expected = {
        f"nexus_ops/{p.relative_to(RESOURCES_DIR / 'fabfile')}"
        for p in (RESOURCES_DIR / "fabfile").rglob("*")
        if p.is_file()
    }
    for subdirectory in ("remote_agents", "templates", "examples/hello", "examples/visits"):
        expected |= {
            f"nexus_ops/{p.relative_to(RESOURCES_DIR)}" for p in (RESOURCES_DIR / subdirectory).rglob("*") if p.is_file()
        }
    expected |= {f"nexus_ops/{p.relative_to(RESOURCES_DIR)}" for p in RESOURCES_DIR.glob("docs/**/*.md")}
    expected = {name.replace("nexus_ops/remote_agents/nexus_agents/", "nexus_agents/") for name in expected}
    assert {name for name in expected if "__pycache__" not in name} == packaged


@pytest.mark.slow
def test_version_help_and_list_work_in_an_empty_directory(environment: Path, tmp_path: Path) -> None:
    assert nexus(environment, tmp_path, "--version").stdout == f"Nexus Ops {VERSION}\n"
    assert "Show what deploy would change" in nexus(environment, tmp_path, "plan", "--help").stdout
    assert re.search(r"^  chaos\.kill-service ", nexus(environment, tmp_path, "--list").stdout, re.MULTILINE)


@pytest.mark.slow
def test_nexus_has_all_commands_except_developer_commands(environment: Path, tmp_path: Path) -> None:
    inv = [sys.executable, "-m", "invoke", "--search-root", str(RESOURCES_DIR), "--list", "--list-format=flat"]
    checkout = subprocess.run(
        inv, cwd=RESOURCES_DIR, env={**os.environ, "COLUMNS": "100"}, capture_output=True, text=True, check=True
    )
    installed = nexus(environment, tmp_path, "--list", "--list-format=flat")
    names = [re.findall(r"^  (\w\S*)", text, re.MULTILINE) for text in (checkout.stdout, installed.stdout)]
    for_developers = [name for name in names[0] if name in ("test", "docs") or name.startswith("bench.")]
    assert {"test", "docs", "bench.deploy"} <= set(for_developers)
    assert sorted(name for name in names[0] if name not in for_developers) == sorted(names[1])
    assert len(names[0]) > 40


@pytest.mark.slow
def test_cited_page_is_installed(environment: Path, tmp_path: Path) -> None:
    page = (RESOURCES_DIR / "docs/runbook/host-down.md").read_text()
    assert nexus(environment, tmp_path, "help", "runbook/host-down").stdout == page


@pytest.mark.slow
def test_hints_say_nexus_instead_of_inv(environment: Path, tmp_path: Path) -> None:
    result = nexus(environment, tmp_path, "deply")
    assert (result.returncode, result.stdout) == (1, "")
    assert result.stderr.splitlines() == ["error: deply: unknown command; did you mean deploy?", "hint: nexus --list"]


@pytest.mark.slow
def test_python_files_in_the_current_directory_are_not_imported(environment: Path, tmp_path: Path) -> None:
    for name in ("tasks", "fabfile", "random", "json", "invoke", "nexus_ops", "tests"):
        (tmp_path / f"{name}.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')\n")
    (tmp_path / "hosts.yml").write_text("cluster: c\nhosts: {}\n")
    assert "no host has the role manager" in nexus(environment, tmp_path, "plan").stderr
    assert not (tmp_path / "ran").exists()


@pytest.mark.slow
def test_developer_commands_are_not_installed(environment: Path, tmp_path: Path) -> None:
    for args in (["test"], ["docs"], ["bench.deploy", "--yes"]):
        result = nexus(environment, tmp_path, *args)
        assert result.returncode == 1
        assert "unknown command" in result.stderr, result.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("shell", "expected"), [("bash", "complete -F"), ("zsh", "compctl"), ("fish", "complete ")])
def test_completion_script_is_printed_for_each_shell(shell: str, expected: str, environment: Path, tmp_path: Path) -> None:
    result = nexus(environment, tmp_path, f"--print-completion-script={shell}")
    assert expected.split()[0] in result.stdout
    assert "nexus" in result.stdout


@pytest.mark.slow
def test_a_host_is_rendered_from_the_installed_copy(environment: Path, tmp_path: Path) -> None:
    """Templates, agent sources and scripts must be found inside the package."""
    argv = [str(environment / "bin/python"), "-I", "-c", RENDER, str(tmp_path)]
    result = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, check=False, timeout=60)
    assert result.returncode == 0, result.stderr
    assert re.fullmatch(rf"\d+ files, 15 units, agents {re.escape(VERSION)}\+[0-9a-f]{{12}}\n", result.stdout), result.stdout
