"""Two servers with the traits of a current Ubuntu, and an operator's machine. They replace three of the lab's nodes.

The servers run Debian 13 with systemd-resolved, needrestart, ufw, and sudo-rs with a password. Installing Docker gives
them Debian testing's, with the containerd image store. The local Docker engine caches the images.
"""

from __future__ import annotations

import shlex
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from fabfile.lab import apt, compose, engine, keys, node_image, nodes, os_releases
from fabfile.lab.engine import Engine
from fabfile.session.artifacts.debian import mirror_sites
from tests.e2e.support import own_python
from tests.e2e.support.base_images import image_exists, recipe_tag
from tests.e2e.support.baseline import log
from tests.e2e.support.lab import ROOT, Lab
from tests.e2e.support.namespaces import exec_argv

FIRST, SECOND, OPERATOR = "lb1", compose.SPARE, "m1"
OUTSIDE_NAME = "outside.lab.test"  # the operator's machine, in the servers' upstream DNS
HOME = "/home/ops"

_PASSWORD = "correct horse"
_PACKAGES = (
    "systemd,systemd-sysv,systemd-resolved,dbus,openssh-server,python3,iproute2,procps,curl,ca-certificates,"
    "sudo,needrestart,ufw"
)
_NODE_DIRECTORY = ROOT / "fabfile/lab/node"
_DOCKERFILE = Path(__file__).parent / "current/Dockerfile"
_LOCK_FILE = ROOT / "requirements.lock"
_RECIPE = (
    *(_DOCKERFILE.with_name(name) for name in ("current.sh", "boot.sh")),
    *(_NODE_DIRECTORY / name for name in ("setup.sh", "init.sh", "nexus-lab-hostkey.service")),
)


@dataclass
class Operator:
    """An unprivileged user on the operator's machine, who has an SSH key, the sudo password and a checkout."""

    directory: str = HOME

    def attempt(self, script: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run a script in `directory`, in a login shell."""
        prologue = f"set -e; export NEXUS_SUDO_PASSWORD_FILE=~/password COLUMNS=200; cd {self.directory}; "
        argv = [*exec_argv(OPERATOR), "runuser", "--login", "ops", "--command", prologue + script]
        result = subprocess.run(argv, input=stdin, text=True, capture_output=True, timeout=600, check=False)
        print(f"$ {script}\n{result.stdout}{result.stderr}", flush=True)
        return result

    def run(self, script: str, stdin: str = "") -> str:
        """Run a script, assert that it succeeds, and return stdout and stderr."""
        result = self.attempt(script, stdin)
        assert result.returncode == 0, f"{script} exited with {result.returncode}:\n{result.stdout}{result.stderr}"
        return result.stdout + result.stderr

    def write(self, name: str, text: str) -> None:
        self.run(f"cat >{name}", text)

    def receive(self, directory: Path, names: list[str]) -> None:
        """Copy files from a directory of this machine to the home directory."""
        archive = subprocess.run(["tar", "-chC", directory, *names], capture_output=True, check=True).stdout
        argv = [*exec_argv(OPERATOR), "runuser", "-u", "ops", "--", "tar", "-xC", HOME]
        subprocess.run(argv, input=archive, check=True)


def start(lab: Lab) -> Operator:
    """Replace the nodes, and return the operator. Skips the test if this machine cannot build the images."""
    docker = engine.find_engine(nodes.STATE_DIRECTORY)
    assert docker is not None
    host_image, operator_image = _ensure_images(docker)
    document = yaml.safe_load(compose.compose_file(nodes.STATE_DIRECTORY).read_text())
    for name, image in ((FIRST, host_image), (SECOND, host_image), (OPERATOR, operator_image)):
        # The operator has no power switch, so Docker starts a node after its reboot. Overlays cannot be stacked on the
        # root file system; a volume on /var/lib leaves the directories of Docker and containerd for the deploy to create.
        document["services"][name] |= {"image": image, "restart": "unless-stopped", "volumes": ["/var/lib"]}
    document["services"][OPERATOR]["networks"]["nodes"]["aliases"] = [OUTSIDE_NAME]
    document["services"][OPERATOR]["volumes"].append(own_python.volume())
    docker.run("compose", "--file", "-", "up", "--detach", "--timeout", "0", stdin=yaml.safe_dump(document))
    settle = f"sh -s -- {shlex.quote(keys.ensure_key(nodes.STATE_DIRECTORY))} ops"
    for name in (FIRST, SECOND, OPERATOR):
        assert lab.run(name, settle, stdin=(_NODE_DIRECTORY / "settle.sh").read_text()).startswith("running\n")
        lab.run(name, "ufw allow 22/tcp")
    user = Operator()
    user.run("umask 077; cat >.ssh/id_ed25519", keys.key_file(nodes.STATE_DIRECTORY).read_text())
    user.run("umask 077; cat >password", _PASSWORD)
    files = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, text=True, capture_output=True, check=True).stdout
    user.receive(ROOT, ["--transform=s,^,nexus-ops/,", *files.split("\0")[:-1]])
    return user


def _ensure_images(docker: Engine) -> tuple[str, str]:
    """Return the tags of the servers' image and the operator's, building them if necessary."""
    if not apt.can_install() or apt.read_os_release()["ID"] != "debian":
        pytest.skip("building the current hosts requires root on Debian")
    try:
        source = os_releases.apt_source_line("13", mirror_sites())
    except os_releases.NoMirrorError as error:
        pytest.skip(error.message)
    base = _ensure_base(docker, source)
    inputs = (base, _PASSWORD, sys.version, *(file.read_text() for file in (_DOCKERFILE, _LOCK_FILE, *_RECIPE)))
    tags = {stage: recipe_tag(f"current-{stage}", *inputs) for stage in ("host", "operator")}
    if not image_exists(docker, tags["operator"]):
        log("building the current hosts' images (once; about a minute)")
        arguments = (
            f"--build-arg={pair}" for pair in (f"BASE={base}", f"MIRROR={source.split()[1]}", f"PASSWORD={_PASSWORD}")
        )
        options = ("--file", str(_DOCKERFILE), *arguments)
        with tempfile.TemporaryDirectory() as context:
            _fill_context(Path(context))
            for stage, tag in tags.items():
                docker.run("build", "--target", stage, "--tag", tag, *options, context, timeout=900)
    return tags["host"], tags["operator"]


def _ensure_base(docker: Engine, source: str) -> str:
    tag = recipe_tag("current", _PACKAGES)
    if not image_exists(docker, tag):
        log("building the current hosts' base image (once; about a minute)")
        node_image.ensure_mmdebstrap(log)
        excluded = (f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in ("doc", "man", "locale"))
        command = [
            "mmdebstrap",
            "--variant=minbase",
            "--format=tar",
            f"--include={_PACKAGES}",
            *excluded,
            "trixie",
            "-",
            source,
        ]
        node_image.bootstrap_image(docker, "base image", command, ROOT, '["sh"]', tag, nodes.STATE_DIRECTORY / "image.log")
    return tag


def _fill_context(context: Path) -> None:
    """Copy the recipe, and download what pipx needs. Only this machine's pip knows its index, proxy and certificates."""
    (context / "recipe").mkdir()
    for file in _RECIPE:
        shutil.copy(file, context / "recipe")
    download = [sys.executable, "-m", "pip", "download", "--quiet", "--only-binary=:all:"]
    for requirements in (["--requirement", str(_LOCK_FILE)], ["pip", "setuptools"]):
        subprocess.run([*download, "--dest", str(context / "wheels"), *requirements], check=True)
