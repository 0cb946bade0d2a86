"""Find, install, start and stop the Docker engine and its Compose plugin.

The lab uses the running engine, or starts one: with systemctl, or as a detached process on machines without systemd. It
stops only a detached daemon that it started itself.

The operator's Docker settings are never changed, because every call uses the lab's own DOCKER_CONFIG. The engine is still
selected by DOCKER_HOST, then the current context, then the default. If Compose v2 is not installed, a pinned version is
placed in the lab's plugin directory.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from ..common.errors import ArtifactError, NexusError
from ..common.paths import home_directory
from ..common.polling import Attempts
from ..session.artifacts import debian
from . import apt, daemons
from .apt import Log

# Since Debian 13, the Docker client is a separate package. On older releases this pattern matches nothing.
DOCKER_CLI_PACKAGE = "?exact-name(docker-cli)"
_INSTALL_DOCS_URL = "https://docs.docker.com/engine/install/"
_START_TIMEOUT = 60.0  # seconds; a small machine needs 2 to 8
_STOP_TIMEOUT = 30.0  # seconds
# Docker's default ranges may overlap a real network. These are reserved for testing (RFC 2544).
_BRIDGE_OPTIONS = ("--bip", "198.18.0.1/24", "--default-address-pool", "base=198.18.128.0/17,size=24")
# In Docker's usual group, all nodes together would get the CPU share of one process, and starve beside other work.
# Under systemd, Docker has its own slice, which gets as much as all of the user's processes.
_CGROUP_OPTIONS = ("--cgroup-parent", "/")

# Debian trixie's docker-compose 2.26.1-4. Paths and checksums are from Debian's Packages index. Needs libc6 >= 2.34.
_COMPOSE_DEB_PATH = "pool/main/d/docker-compose/docker-compose_2.26.1-4_{arch}.deb"
_COMPOSE_CHECKSUMS = {
    "amd64": "47681197cb2b1ab88206b42a1a92fc75f50d9530a6322d03494a473eed0408ea",
    "arm64": "bbafaa666f3e7fa00ad36f2a8bab889f1c791ca8743d674e7267a3d07203869c",
}
_COMPOSE_DEB_MEMBER = "usr/libexec/docker/cli-plugins/docker-compose"
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


@dataclass(frozen=True, slots=True)
class Engine:
    """A running Docker engine, with the environment for `docker` calls and the engine's CPU architecture."""

    env: Mapping[str, str]
    arch: str

    def run(self, *args: str, stdin: str = "", timeout: float = 120) -> str:
        """Run `docker ARGS` and return its stdout. Raises NexusError if it fails or exceeds `timeout` seconds."""
        try:
            result = subprocess.run(
                ["docker", *args],
                env=self.env,
                input=stdin,
                capture_output=True,
                text=True,
                timeout=timeout,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            problem = f"docker {args[0]} timed out after {timeout:.0f} s"
            raise NexusError(problem, "check the engine: docker info") from error
        if result.returncode != 0:
            lines = result.stderr.strip().splitlines() or [f"exit code {result.returncode}"]
            raise NexusError(f"docker {args[0]}: {lines[-1]}")
        return result.stdout


def docker_environment(root: Path) -> dict[str, str]:
    """Return the environment for `docker` and `docker compose` calls. `root` is the lab's state directory.

    The operator's current context is honored, because it may point to another socket (rootless, Docker Desktop).
    """
    env = {**os.environ, "DOCKER_CONFIG": str(root / "docker")}
    if not env.get("DOCKER_HOST") and (host := _context_host(operator_docker_config())):
        env["DOCKER_HOST"] = host
    env.pop("DOCKER_CONTEXT", None)  # the context does not exist in the lab's DOCKER_CONFIG
    return env


def operator_docker_config() -> Path:
    """Return the operator's own Docker configuration directory."""
    return Path(os.environ.get("DOCKER_CONFIG") or home_directory(os.environ) / ".docker")


def find_engine(root: Path) -> Engine | None:
    """Return the running engine, or None. Does not start one."""
    if shutil.which("docker") is None:
        return None
    env = docker_environment(root)
    info = _docker_info(env)
    return Engine(env, info["Architecture"]) if info else None


def ensure_engine(root: Path, log: Log) -> Engine:
    """Return the running engine, installing and starting it if necessary. Raises NexusError if that is not possible."""
    if engine := find_engine(root):
        return engine
    _require_startable(docker_environment(root))
    if apt.can_install() and not (shutil.which("dockerd") and shutil.which("docker")):
        apt.install_packages(["docker.io", DOCKER_CLI_PACKAGE], log)
        if engine := find_engine(root):  # under systemd the package starts it
            return engine
    start_daemon(root, log, lambda: find_engine(root) is not None)
    engine = find_engine(root)
    if engine is None:
        raise NexusError("Docker exited right after it started", f"read {daemon_log_file(root)}")
    return engine


def _require_startable(env: Mapping[str, str]) -> None:
    """Raise NexusError if the engine is remote, the user is not root, or Docker is missing and cannot be installed."""
    if env.get("DOCKER_HOST"):
        raise NexusError(
            f"the Docker engine at {env['DOCKER_HOST']} is unreachable",
            "start it, or unset DOCKER_HOST (or `docker context use default`) to use the local engine",
        )
    if os.geteuid() != 0:
        if shutil.which("docker") and "permission denied" in _docker_error(env):
            raise NexusError(
                "permission denied for the local Docker engine",
                "join its group: sudo usermod -aG docker $USER, then log in again",
            )
        raise NexusError(
            "the lab requires Docker, but no engine is running",
            f"install and start Docker ({_INSTALL_DOCS_URL}), or run this as root on Debian or Ubuntu",
        )
    if not apt.can_install() and shutil.which("dockerd") is None:
        raise NexusError(
            "Docker is not installed, and can be installed automatically only on Debian or Ubuntu",
            f"install and start Docker: {_INSTALL_DOCS_URL}",
        )


def _docker_info(env: Mapping[str, str]) -> dict[str, str] | None:
    result = subprocess.run(
        ["docker", "info", "--format", "{{json .}}"], env=env, capture_output=True, text=True, check=False
    )
    # Without an engine, older clients exit with 0 and list the errors in the output.
    if result.returncode != 0 or not result.stdout.strip():
        return None
    info = json.loads(result.stdout)
    info.setdefault("Architecture", info.get("host", {}).get("arch"))  # Podman, so that it is refused by name
    return None if info.get("ServerErrors") or not info.get("Architecture") else dict(info)


def _docker_error(env: Mapping[str, str]) -> str:
    return subprocess.run(["docker", "ps"], env=env, capture_output=True, text=True, check=False).stderr


def _context_host(config: Path) -> str:
    """Return the endpoint of the operator's current Docker context, or "" for the default context."""
    name = os.environ.get("DOCKER_CONTEXT")
    if not name:
        try:
            name = json.loads((config / "config.json").read_text()).get("currentContext")
        except OSError, ValueError, AttributeError, RecursionError:  # missing or malformed file
            return ""
    if not isinstance(name, str) or not name or name == "default":
        return ""
    result = subprocess.run(
        ["docker", "context", "inspect", name, "--format", "{{.Endpoints.docker.Host}}"],
        capture_output=True,
        text=True,
        check=False,
    )
    return result.stdout.strip()


def daemon_log_file(root: Path) -> Path:
    """Return the path of the log of the dockerd that the lab starts."""
    return root / "dockerd.log"


def _pid_file(root: Path) -> Path:
    return root / "dockerd.pid"


def managed_daemon_pid(root: Path) -> int | None:
    """Return the PID of the dockerd that was started for this state directory, or None if it is not running."""
    return daemons.running_pid("dockerd", _pid_file(root))


def start_daemon(root: Path, log: Log, is_ready: Callable[[], bool]) -> None:
    """Start the engine and wait until `is_ready` returns true. Raises NexusError with the last line of its log."""
    if Path("/run/systemd/system").is_dir():
        log("starting Docker (systemctl start docker)")
        result = subprocess.run(["systemctl", "start", "docker"], capture_output=True, text=True, check=False)
        if result.returncode != 0:
            raise NexusError(f"Docker failed to start: {result.stderr.strip()}", "journalctl -u docker")
    elif managed_daemon_pid(root) is None:
        log("starting the Docker engine")
        _spawn_daemon(root)
    for waited in Attempts(_START_TIMEOUT, 0.1):
        if is_ready():
            return
        # dockerd writes its PID file immediately, so a missing file after two seconds means that it exited.
        if waited > 2 and not Path("/run/systemd/system").is_dir() and managed_daemon_pid(root) is None:
            break
    raise NexusError(f"Docker failed to start: {_last_log_line(root)}", f"read {daemon_log_file(root)}")


def stop_daemon(root: Path, log: Log) -> None:
    """Stop the dockerd that the lab started, if any, along with its containerd. Raises NexusError after 30 s."""
    pid = managed_daemon_pid(root)
    if pid is None:
        return
    log("stopping the Docker engine that lab.up started")
    if not daemons.stop(pid, signal.SIGTERM, _STOP_TIMEOUT):
        raise NexusError(f"dockerd ({pid}) did not stop within {_STOP_TIMEOUT:.0f} s", f"read {daemon_log_file(root)}")
    _pid_file(root).unlink(missing_ok=True)


def _spawn_daemon(root: Path) -> None:
    _pid_file(root).unlink(missing_ok=True)  # dockerd refuses to start with a stale PID file
    with daemon_log_file(root).open("wb") as log_file:
        subprocess.Popen(
            ["dockerd", "--pidfile", str(_pid_file(root)), *_BRIDGE_OPTIONS, *_CGROUP_OPTIONS],
            stdin=subprocess.DEVNULL,
            stdout=log_file,
            stderr=log_file,
            cwd="/",
            start_new_session=True,  # Ctrl-C at the operator's terminal must not reach it
        )


def _last_log_line(root: Path) -> str:
    try:
        lines = daemon_log_file(root).read_text(errors="replace").strip().splitlines()
    except OSError:
        lines = []
    return lines[-1] if lines else "its log is empty"


def ensure_compose_plugin(engine: Engine, root: Path, log: Log) -> None:
    """Make `docker compose` work with the lab's DOCKER_CONFIG. Raises NexusError if the plugin cannot be installed."""
    plugin = root / "docker" / "cli-plugins" / "docker-compose"
    if os.access(plugin, os.X_OK) or _has_compose_plugin(engine):
        return
    operator_plugin = operator_docker_config() / "cli-plugins" / "docker-compose"
    # Docker Desktop installs the plugin there, where docker does not look when DOCKER_CONFIG is overridden.
    if os.access(operator_plugin, os.X_OK):
        plugin.parent.mkdir(parents=True, exist_ok=True)
        plugin.unlink(missing_ok=True)
        plugin.symlink_to(operator_plugin)
        return
    _install_compose_plugin(plugin, log)
    if not _has_compose_plugin(engine):
        raise NexusError("the Compose plugin does not run on this machine", "install Compose v2 and try again")


def _install_compose_plugin(plugin: Path, log: Log) -> None:
    arch = _ARCHITECTURES.get(os.uname().machine, "")
    hint = "install Compose v2: https://docs.docker.com/compose/install/"
    if arch not in _COMPOSE_CHECKSUMS or not apt.is_debian_like(apt.read_os_release()):
        raise NexusError("docker has no Compose v2 plugin (`docker compose version` fails)", hint)
    log("fetching the Compose plugin from the apt mirror")
    try:
        deb = debian.fetch_deb(
            _COMPOSE_DEB_PATH.format(arch=arch), _COMPOSE_CHECKSUMS[arch], plugin.parents[2] / "docker-compose.deb"
        )
        debian.extract_from_deb(deb, _COMPOSE_DEB_MEMBER, plugin)
        deb.unlink()
    except ArtifactError as error:
        # Ubuntu's mirrors do not have Debian's pool, but Ubuntu has its own package
        if apt.read_os_release().get("ID") != "ubuntu" or not apt.can_install():
            raise NexusError(f"downloading the Compose v2 plugin failed: {error.message}", hint) from error
        apt.install_packages(["docker-compose-v2"], log)


def _has_compose_plugin(engine: Engine) -> bool:
    argv = ["docker", "compose", "version"]
    return subprocess.run(argv, env=engine.env, capture_output=True, check=False).returncode == 0
