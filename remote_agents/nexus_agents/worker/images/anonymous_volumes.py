"""Find the data directories of an image that no volume covers."""

from __future__ import annotations

import json
from pathlib import Path

from ...protocol.spec import ServiceSpec
from ..files.source import mounts

MAX_DIRECTORIES = 5  # reported per service
MAX_PATH_LENGTH = 200  # characters


def inspect_path(instance: str, runtime_dir: str) -> str:
    """Return the path of the `docker image inspect` output, which the pull unit writes before each start."""
    return f"{runtime_dir}/{instance}.image"


def find_anonymous_volumes(spec: ServiceSpec, inspect_output: str) -> list[str]:
    """Return the image's VOLUME directories whose data is lost when the container is removed.

    Docker creates an anonymous volume even below another volume, so only a mount at the exact path covers a directory. A
    tmpfs counts, because it shows that the data is disposable. Jobs are skipped, because they have no data to retain.

    Args:
        inspect_output: The output of `docker image inspect`.
    """
    if spec.image is None or spec.is_job_run:
        return []
    try:
        declared = json.loads(inspect_output)[0]["Config"].get("Volumes") or {}
        directories = {str(directory).rstrip("/") or "/" for directory in declared}
    except (ValueError, LookupError, TypeError, AttributeError):
        return []
    covered = {volume.target for volume in spec.volumes} | {spec.assets}
    covered |= {mount.partition(":")[0] for mount in spec.options.tmpfs}
    covered |= {target for _, target in mounts(spec)}
    return sorted(directory for directory in directories - covered if len(directory) <= MAX_PATH_LENGTH)[:MAX_DIRECTORIES]


class AnonymousVolumeCache:
    """A cache of `find_anonymous_volumes` that reads each service's inspect file once per revision."""

    def __init__(self, runtime_dir: str) -> None:
        self._runtime_dir = runtime_dir
        self._known: dict[str, tuple[str, list[str]]] = {}

    def get(self, spec: ServiceSpec) -> list[str]:
        """Return the anonymous volumes of an instance that is running the revision of `spec`."""
        name, revision = spec.instance, spec.revision
        if self._known.get(name, ("",))[0] != revision:
            try:
                inspect_output = Path(inspect_path(name, self._runtime_dir)).read_text(encoding="utf-8", errors="replace")
            except OSError:
                return []
            self._known[name] = revision, find_anonymous_volumes(spec, inspect_output)
        return self._known[name][1]
