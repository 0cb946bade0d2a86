"""Build the Debian image that the lab's nodes run.

The image is a minimal Debian that boots systemd and sshd. Each recipe is built once and cached by Docker.

mmdebstrap builds it from Debian's packages, so no registry is needed. Where mmdebstrap is missing or fails, Docker builds
the same recipe on `debian:12` or `debian:13`.
"""

from __future__ import annotations

import contextlib
import hashlib
import shutil
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from ..common.errors import NexusError
from ..session.artifacts.debian import mirror_sites
from . import apt, os_releases
from .apt import Log
from .engine import DOCKER_CLI_PACKAGE, Engine
from .os_releases import DEFAULT_RELEASE, SUITES

REPOSITORY = "nexus-lab-node"
PACKAGES = (
    "systemd",
    "systemd-sysv",
    "dbus",
    "openssh-server",
    "python3",
    "python3-cryptography",
    "iproute2",
    "nftables",
    "curl",
    "age",
    "ca-certificates",
    "procps",
    "sudo",
    "docker.io",
    "iptables",
    "busybox-static",
    "xz-utils",
    "gzip",
    "redis-server",
    "wireguard-tools",
    "wireguard-go",
    "dnsmasq-base",
    "conntrack",
    "btrfs-progs",
)
_RECIPE_DIRECTORY = Path(__file__).parent / "node"
_IMAGE_FILES = ("setup.sh", "init.sh", "nexus-lab-hostkey.service")
_INIT_COMMAND = '["/usr/local/sbin/nexus-lab-init"]'
_EXCLUDED_PATHS = ("/usr/share/doc/*", "/usr/share/man/*", "/usr/share/locale/*")
_DEBIAN_KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")  # not installed by default on Ubuntu
_BUILD_DIRECTORY = "/root/nexus-lab"  # in the root file system, during the build


def bootstrap_image(
    engine: Engine, description: str, command: Sequence[str], directory: Path, cmd: str, tag: str, log_path: Path
) -> None:
    """Run mmdebstrap and import its output into Docker as the image `tag`.

    Args:
        description: The image's name in error messages.
        command: An mmdebstrap command that writes a tar to stdout.
        directory: The command's working directory.
        cmd: The image's CMD, as JSON.
        log_path: The file that receives mmdebstrap's messages.

    Raises:
        NexusError: The build failed.
    """
    with log_path.open("wb") as log_file:
        source = subprocess.Popen(command, cwd=directory, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log_file)
        try:
            sink = subprocess.run(
                ["docker", "import", "--change", f"CMD {cmd}", "-"],
                env=engine.env,
                stdin=source.stdout,
                capture_output=True,
                text=True,
                check=False,
            )
        finally:
            if source.stdout:
                source.stdout.close()
            failed = source.wait() != 0  # on Ctrl-C or a closed pipe, mmdebstrap cleans up and exits
    image = sink.stdout.strip()
    if failed or sink.returncode != 0:
        if image:  # Docker also imports a truncated tar
            engine.run("rmi", image)
        reason = sink.stderr.strip() if sink.returncode else build_failure_reason(log_path)
        raise NexusError(f"building the {description} failed: {reason}", f"read {log_path}")
    engine.run("tag", image, tag)


def build_failure_reason(log_path: Path) -> str:
    """Return the line of a build log that best explains the failure."""
    lines = log_path.read_text(errors="replace").strip().splitlines()
    errors = [line for line in lines if line.startswith("E:")]
    return (errors or lines[-1:] or ["no reason given"])[0]  # the first error causes the later ones


def image_tag(release: str = DEFAULT_RELEASE) -> str:
    """Return a tag such as `nexus-lab-node:debian12-HASH`. The hash covers all inputs of the build."""
    recipe = hashlib.sha256("\0".join((*PACKAGES, DOCKER_CLI_PACKAGE, _INIT_COMMAND, *_EXCLUDED_PATHS)).encode())
    for name in _IMAGE_FILES:
        recipe.update((_RECIPE_DIRECTORY / name).read_bytes())
    return f"{REPOSITORY}:debian{release}-{recipe.hexdigest()[:12]}"


def image_os_release(image: str) -> str:
    """Return the release in a tag from `image_tag`, or DEFAULT_RELEASE if the tag is not recognized."""
    version = image.removeprefix(f"{REPOSITORY}:debian").partition("-")[0]
    return version if version in SUITES else DEFAULT_RELEASE


def ensure_node_image(engine: Engine, root: Path, log: Log, release: str = DEFAULT_RELEASE) -> str:
    """Return the tag of the node image, building it if necessary (one to two minutes on two cores).

    Raises:
        NoMirrorError: This machine runs Debian, and none of its apt mirrors has the release.
        NexusError: The build failed.
    """
    tag = image_tag(release)
    if engine.run("images", "--quiet", tag).strip():
        return tag
    started = time.monotonic()
    log(f"building the Debian {release} node image (once; about a minute)")
    if not (ensure_mmdebstrap(log) and _try_bootstrap(engine, root, log, release)):
        _docker_build(engine, tag, release)
    log(f"node image ready in {time.monotonic() - started:.0f} s")
    return tag


def ensure_mmdebstrap(log: Log) -> bool:
    """Install mmdebstrap and Debian's signing keys if that is possible. Return whether both are present."""

    def is_installed() -> bool:
        return shutil.which("mmdebstrap") is not None and _DEBIAN_KEYRING.exists()

    if not is_installed() and apt.can_install():
        apt.install_packages(["mmdebstrap", "debian-archive-keyring"], log)
    return is_installed()


def _try_bootstrap(engine: Engine, root: Path, log: Log, release: str) -> bool:
    """Return false if mmdebstrap fails, as it does for a user without subordinate IDs, or with outdated keys."""
    uses_local_mirror = release != DEFAULT_RELEASE and apt.read_os_release().get("ID") == "debian"
    source = os_releases.apt_source_line(release, mirror_sites()) if uses_local_mirror else ""
    command = bootstrap_command(SUITES[release], source)
    try:
        bootstrap_image(
            engine, "node image", command, _RECIPE_DIRECTORY, _INIT_COMMAND, image_tag(release), root / "image.log"
        )
    except NexusError as error:
        log(f"{error.message}; {error.hint}")
        log(f"building it from the image debian:{release} instead")
        return False
    return True


def prune_images(engine: Engine) -> None:
    """Remove images built from older recipes, unless a container still uses them."""
    listed = engine.run("images", "--format", "{{.Repository}}:{{.Tag}}", REPOSITORY).split()
    for old in set(listed) - {image_tag(release) for release in SUITES}:
        with contextlib.suppress(NexusError):
            engine.run("rmi", old)


def bootstrap_command(suite: str, source: str = "") -> list[str]:
    """Return the mmdebstrap command that writes a tar to stdout. Without `source`, it uses its default mirror."""
    return ["mmdebstrap", "--format=tar", *bootstrap_options(), suite, "-", *([source] if source else [])]


def bootstrap_options() -> list[str]:
    """Return the node recipe as mmdebstrap options. The hooks expect node/ as the working directory."""
    files = " ".join(_IMAGE_FILES)
    hooks = (
        f'mkdir "$1{_BUILD_DIRECTORY}"',
        f'cp {files} "$1{_BUILD_DIRECTORY}/"',
        f'chroot "$1" sh {_BUILD_DIRECTORY}/setup.sh {_BUILD_DIRECTORY}',
        f'rm -r "$1{_BUILD_DIRECTORY}"',
    )
    return [
        "--variant=minbase",
        f"--include={','.join(PACKAGES)}",
        f"--include={DOCKER_CLI_PACKAGE}",
        *(f"--dpkgopt=path-exclude={path}" for path in _EXCLUDED_PATHS),
        *(f"--customize-hook={hook}" for hook in hooks),
    ]


def render_dockerfile(version: str = DEFAULT_RELEASE) -> str:
    """Render the same recipe for `docker build`, with node/ as the build context."""
    exclude = "\\n".join(f"path-exclude={path}" for path in _EXCLUDED_PATHS)
    return "\n".join(
        (
            f"FROM debian:{version}",
            f"RUN printf '{exclude}\\n' >/etc/dpkg/dpkg.cfg.d/99-nexus-lab",
            "RUN apt-get update -qq && DEBIAN_FRONTEND=noninteractive "
            f"apt-get install -y -qq --no-install-recommends {' '.join(PACKAGES)} '{DOCKER_CLI_PACKAGE}' "
            "&& rm -rf /var/lib/apt/lists/*",
            f"COPY {' '.join(_IMAGE_FILES)} {_BUILD_DIRECTORY}/",
            f"RUN sh {_BUILD_DIRECTORY}/setup.sh {_BUILD_DIRECTORY} && rm -r {_BUILD_DIRECTORY}",
            f"CMD {_INIT_COMMAND}",
            "",
        )
    )


def _docker_build(engine: Engine, tag: str, version: str) -> None:
    try:
        engine.run(
            "build", "--tag", tag, "--file", "-", str(_RECIPE_DIRECTORY), stdin=render_dockerfile(version), timeout=1800
        )
    except NexusError as error:
        raise NexusError(
            f"building the node image failed: {error.message}",
            f"Docker must be able to pull debian:{version}; as root on Debian or Ubuntu, no registry is needed",
        ) from error
