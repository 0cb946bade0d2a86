"""Pull container images on a host."""

from __future__ import annotations

from nexus_agents.protocol.images import docker_auth_key, image_registry

from ..common.scripts import load_shell_script
from .ssh.execute import CommandResult
from .ssh.remote import Remote

_PULL_TIMEOUT = 1800.0  # seconds without output from an image pull


def pull_missing_image(remote: Remote, image: str) -> CommandResult:
    """Pull an image that the host lacks, using the registry credentials that a deploy has installed.

    The caller must check the exit code of the result.
    """
    argv = ["sh", "-s", "--", "", "pull", image, docker_auth_key(image_registry(image))]
    return remote.run(argv, [load_shell_script("images").encode()], timeout=_PULL_TIMEOUT, repeat=True)
