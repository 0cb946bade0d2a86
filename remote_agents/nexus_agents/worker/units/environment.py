"""Write the files from which an instance gets its variables."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from ...common.atomic_files import write_atomically
from ...protocol.spec import ServiceSpec
from .service import env_path, exports_path, render_env, render_exports


def write_environment(spec: ServiceSpec, host: str, secrets: Mapping[str, str], one_off: str = "") -> None:
    """Write the files of the instance, or of the one-off run with that name. Only root can read them. Raises OSError."""
    name = one_off or spec.instance
    if exports := render_exports(spec, secrets):
        write_atomically(exports_path(name), exports, 0o600)
    else:
        Path(exports_path(name)).unlink(missing_ok=True)
    write_atomically(env_path(name), render_env(spec, host, secrets, one_off), 0o600)
