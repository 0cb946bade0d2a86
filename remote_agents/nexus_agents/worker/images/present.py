"""Find the images that are already on this host. Skipping their pull unit saves a reload of systemd before each start."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterable

from ...common import docker_api
from ...common.atomic_files import write_atomically
from ...protocol.spec import ServiceSpec
from ..files import asset_versions
from ..units.service import RUNTIME_DIR
from .anonymous_volumes import inspect_path
from .pulls import Pull, image_marker_path, pull_target


def find_present(specs: Iterable[ServiceSpec]) -> dict[str, Pull]:
    """Return a finished pull for each instance whose image and assets are present, and update the pull unit's files.

    After an error, the remaining instances are left to their pull units, which report it.
    """
    found = {}
    with contextlib.suppress(OSError):
        for spec in specs:
            if spec.image is None or (image := docker_api.inspect("images", spec.image)) is None:
                continue
            if asset_versions.is_merged(spec, image["Id"]):
                write_atomically(inspect_path(spec.instance, RUNTIME_DIR), json.dumps([image]), 0o600)
                with contextlib.suppress(FileNotFoundError):
                    os.utime(image_marker_path(spec.image))
                found[spec.instance] = Pull(pull_target(spec), "ready")
    return found
