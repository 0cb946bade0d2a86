"""The tests without a lab pass for a new, ordinary user on a minimal Debian 13, in a checkout whose path has a space."""

from __future__ import annotations

import os
import ssl
import subprocess
import sys
from collections.abc import Iterator

import pytest

from fabfile.lab import engine, node_image, nodes
from fabfile.lab.engine import Engine
from tests.e2e.support import own_python
from tests.e2e.support.base_images import image_exists, recipe_tag
from tests.e2e.support.baseline import log
from tests.e2e.support.lab import ROOT

_CONTAINER = "nexus-lab-workstation"
_SUDO_CALLS, _CERTIFICATES = "/tmp/sudo-calls", "/etc/ssl/certs/ca-certificates.crt"
# The user IDs differ from Debian's usual ones, and sudo only records that a test called it.
_STEPS = f"""
RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends git
RUN useradd --create-home --uid 4242 dev && usermod --uid 77 daemon
RUN printf '#!/bin/sh\\necho "$PYTEST_CURRENT_TEST" >>{_SUDO_CALLS}; exit 1\\n' >/usr/bin/sudo
ENV PATH=/usr/local/bin:/usr/bin:/bin USER=dev
USER dev
WORKDIR /home/dev
"""


def _ensure_image(docker: Engine) -> str:
    base = node_image.ensure_node_image(docker, nodes.STATE_DIRECTORY, log, "13")
    tag = recipe_tag("workstation", base, _STEPS)
    if not image_exists(docker, tag):
        docker.run("build", "--tag", tag, "-", stdin=f"FROM {base}{_STEPS}", timeout=900)
    return tag


def _download_options() -> list[str]:
    """Return the options of `docker run` that give pip this machine's index, proxy and certificate authorities."""
    options = ["--network=host", *(f"--env={name}" for name in os.environ if name.lower().endswith("_proxy"))]
    argv = [sys.executable, "-m", "pip", "config", "get", "global.index-url"]
    if index := os.environ.get("PIP_INDEX_URL") or subprocess.run(argv, capture_output=True, text=True, check=False).stdout:
        options.append(f"--env=PIP_INDEX_URL={index.strip()}")
    if authorities := ssl.get_default_verify_paths().cafile:
        options += [f"--volume={authorities}:{_CERTIFICATES}:ro", f"--env=PIP_CERT={_CERTIFICATES}"]
    return options


@pytest.fixture
def workstation(docker_compose_file: str) -> Iterator[list[str]]:
    """The prefix of a command that runs a shell script as the user."""
    docker = engine.ensure_engine(nodes.STATE_DIRECTORY, log)
    options = ["--name", _CONTAINER, "--init", "--tmpfs=/dev/shm:exec,size=5g", *_download_options()]
    options += [f"--volume={own_python.volume()}", f"--env=NEXUS_PYTHON={own_python.EXECUTABLE}"]
    docker.run("rm", "--force", _CONTAINER)
    docker.run("run", "--detach", *options, _ensure_image(docker), "sleep", "infinity")
    yield ["docker", "exec", "--interactive", _CONTAINER, "sh", "-ec"]
    docker.run("rm", "--force", _CONTAINER)


def test_suite_passes_without_root_and_never_calls_sudo(workstation: list[str]) -> None:
    pack = "git ls-files -z --cached --others --exclude-standard | tar -c --null --ignore-failed-read -T -"
    files = subprocess.run(["sh", "-c", pack], cwd=ROOT, capture_output=True, check=True).stdout
    script = "mkdir 'nexus ops'; cd 'nexus ops'; tar -x; git init -q; git add .; "
    script += "./inv test --full lint,format,types,docs,unit,integration"
    code = subprocess.run([*workstation, script], input=files, timeout=3600, check=False).returncode
    callers = subprocess.run([*workstation, f"sort -u {_SUDO_CALLS}"], capture_output=True, text=True, check=False).stdout
    assert (code, callers) == (0, "")
