"""Build the large Django site of the benchmarks: Wagtail's project template in `app`, and its packages in `lib`."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

from fabfile.common.errors import NexusError
from tests.bench.harness.measure import Progress
from tests.bench.harness.tools import last_line
from tests.bench.network.density import run_on_node

FILES = Path(__file__).with_name("files")
VERSION_FILE = "app/version.py"  # has the one line that changes
URL_PATH = "/version"


def build(directory: Path, node: str, progress: Progress) -> None:
    """Create the site with a migrated SQLite database, unless it exists with the same requirements.

    Raises:
        NexusError: A step failed, or this machine lacks the lab node's Python version, for which packages are compiled.
    """
    host_python = run_on_node(node, "python3 -c 'import sysconfig; print(sysconfig.get_python_version())'").strip()
    python = shutil.which(f"python{host_python}")
    if python is None:
        raise NexusError(f"the site must be built with the lab's Python {host_python}", "install that version on your PATH")
    requirements, stamp = FILES / "requirements.txt", directory / "requirements.txt"
    if not stamp.exists() or stamp.read_bytes() != requirements.read_bytes():
        progress("building the Wagtail site")
        shutil.rmtree(directory, ignore_errors=True)
        (directory / "app").mkdir(parents=True)
        install = ("install", "--no-compile", "--target", "lib", "-r", str(requirements))
        _python(sys.executable, directory, "-m", "pip", "--python", python, *install)
        _python(python, directory, "lib/bin/wagtail", "start", "mysite", "app")
        for command in ("migrate", "collectstatic"):
            _python(python, directory, "app/manage.py", command, "--no-input")
        shutil.copy(requirements, stamp)
    shutil.copy(FILES / "serve.py.txt", directory / "app/serve.py")


def _python(python: str, directory: Path, *arguments: str) -> None:
    env = {**os.environ, "PYTHONPATH": str(directory / "lib"), "PYTHONDONTWRITEBYTECODE": "1"}
    result = subprocess.run([python, *arguments], cwd=directory, env=env, capture_output=True, text=True, check=False)
    if result.returncode:
        raise NexusError(f"python {' '.join(arguments[:3])}: {last_line(result.stderr)}")


def set_version(directory: Path, version: str | None) -> None:
    """Change the one line. None writes a bad import."""
    (directory / VERSION_FILE).write_text(f"VERSION = {version!r}\n" if version else "import missing_module\n")


def describe(directory: Path) -> str:
    """Return the site's packages and size, such as `wagtail 8.1.1, gunicorn 27.0.1; 130 MB in 9,000 files`."""
    sizes = [path.stat().st_size for path in directory.rglob("*") if path.is_file()]
    packages = ", ".join((FILES / "requirements.txt").read_text().split()).replace("==", " ")
    return f"{packages}; {sum(sizes) / 1e6:.0f} MB in {len(sizes):,} files"
