"""The builds of restic and rest-server that a deploy installs."""

from __future__ import annotations

import functools
import os
from pathlib import Path

import pytest

from fabfile.common.errors import ArtifactUnavailableError
from fabfile.session.artifacts.binaries import cache_dir, resolve_pinned
from fabfile.session.artifacts.model import Program
from tests.support.caddy.binaries import ARCH
from tests.support.local_servers import unpacked_binary
from tests.support.platforms import skip_unless_linux


def restic_binary() -> Path:
    """Return the path of restic. Skip the test if it is not cached and no source is reachable."""
    return _require("restic")


def rest_server_binary() -> Path:
    """Return the path of rest-server. Skip the test if it is not cached and no source is reachable."""
    return _require("rest-server")


def _require(program: Program) -> Path:
    skip_unless_linux()
    result = _download(program)
    return result if isinstance(result, Path) else pytest.skip(result.message)


@functools.cache
def _download(program: Program) -> Path | ArtifactUnavailableError:
    try:
        return unpacked_binary(resolve_pinned(program, ARCH, cache_dir(os.environ), print))
    except ArtifactUnavailableError as error:
        return error
