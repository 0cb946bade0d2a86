"""Pull container images on a host."""

from __future__ import annotations

from nexus_agents.protocol import calls
from nexus_agents.protocol.call_messages import ImagePull
from nexus_agents.protocol.images import docker_auth_key, image_registry

from .ssh.execute import CommandResult
from .ssh.host_call import stream_call
from .ssh.remote import Remote


def pull_missing_image(remote: Remote, image: str) -> CommandResult:
    """Pull an image that the host lacks, using the registry credentials that a deploy has installed.

    The caller must check the exit code of the result.
    """
    return stream_call(remote, calls.PULL_IMAGE, ImagePull(image, docker_auth_key(image_registry(image))))
