"""Build, inspect and save images with the local Docker daemon."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO, Any

from ..common.errors import NexusError
from ..common.formatting import Reporter, sanitize_line
from ..common.paths import display_path
from ..config.model.image import ImageBuild
from ..config.yaml.file_reader import PathRefusedError
from .dockerignore import is_excluded
from .project_paths import ProjectPaths, scan_file

_SHOW_OUTPUT_AFTER_SECONDS = 5.0  # faster builds print nothing
_ERROR_TAIL_LINES = 20  # lines of output to show for a failed build
_DOCKER_HINT = "check that Docker is installed and running on this machine: docker info"


def build_image(
    build: ImageBuild,
    directory: Path,
    state: Path,
    tag: str,
    arch: str | None,
    report: Reporter,
    output: Reporter | None = None,
) -> None:
    """Build and tag an image, as Docker Compose does.

    Args:
        directory: The directory of services.yml.
        state: The cluster's state directory, which must not be in the build context.
        arch: The architecture of the target hosts, as Docker names it. None builds for the local one.
        output: Receives the output of a slow build, instead of `report`.

    Raises:
        NexusError: The build context is refused, or the build fails. A failure includes the last lines of output.
    """
    paths, context_path = ProjectPaths(directory, state), Path(build.context).expanduser()
    try:
        context = paths.resolve(context_path)
        paths.resolve(context_path / build.dockerfile)
    except PathRefusedError as error:
        raise NexusError(f"cannot build the image {tag}: {sanitize_line(str(error))}", "see build in services.yml") from None
    if not context.is_dir():
        raise NexusError(f"cannot build the image {tag}: directory {build.context} not found", "see build in services.yml")
    for name in _scan_context(paths, context, build.dockerfile, tag):
        report(f"warning: {sanitize_line(name)} in the build context of {tag} looks like a secret; add it to .dockerignore")
    platform = ["--platform", f"linux/{arch}"] if arch and arch != _local_arch() else []
    args = [part for name, value in build.args.items() for part in ("--build-arg", f"{name}={value}")]
    target = ["--target", build.target] if build.target else []
    file = ["--file", str(context / build.dockerfile)]
    _run_build(["docker", "build", "--tag", tag, *file, *platform, *args, *target, str(context)], tag, output or report)


def _scan_context(paths: ProjectPaths, context: Path, dockerfile: str, tag: str) -> Iterator[str]:
    """Yield the likely secrets that `COPY . .` would copy. Raises NexusError for state files and private keys."""
    # BuildKit prefers it to .dockerignore; the legacy builder ignores it.
    dockerfile_ignore = context / f"{dockerfile}.dockerignore"
    ignore_files = {
        file: file.read_text(encoding="utf-8-sig", errors="replace") if file.is_file() else ""
        for file in (context / ".dockerignore", *([dockerfile_ignore] if dockerfile_ignore.exists() else []))
    }
    pending = [context]
    while pending:
        for path in sorted(pending.pop().iterdir()):
            name = path.relative_to(context)
            including = [file for file, text in ignore_files.items() if not is_excluded(text, name.parts)]
            # Docker copies a link, not its target. What this user cannot read, the Docker client cannot send.
            if not including or path.is_symlink() or not os.access(path, os.R_OK):
                continue
            try:
                if path.is_dir():
                    if paths.is_state(path):
                        raise PathRefusedError(name, "is a state directory, with the cluster's secrets")
                    pending.append(path)
                elif path.is_file():
                    paths.check_hard_link(name, path)
                    if scan_file(str(name), path):
                        yield str(name)
            except PathRefusedError as error:
                raise NexusError(
                    f"cannot build the image {tag}: in its build context, {sanitize_line(str(error))}",
                    f"add the line {sanitize_line(str(name))} at the end of {display_path(including[0])}",
                ) from None


def _run_build(argv: Sequence[str], tag: str, report: Reporter) -> None:
    """Run a build. Its output is shown only once it proves slow, so that a fully cached build stays quiet."""
    # Attestations would give the same image a different ID on every build.
    env = {**os.environ, "BUILDX_NO_DEFAULT_ATTESTATIONS": "1"}
    lines: list[str] = []
    printed, started = 0, time.monotonic()
    try:
        process = subprocess.Popen(argv, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    except OSError as error:
        raise NexusError(f"cannot run docker: {os.strerror(error.errno or 0).lower()}", _DOCKER_HINT) from error
    with process:
        assert process.stdout is not None  # noqa: S101
        for line in process.stdout:
            lines.append(sanitize_line(line.decode("utf-8", "replace").rstrip()))
            if time.monotonic() - started > _SHOW_OUTPUT_AFTER_SECONDS:
                for text in lines[printed:]:
                    report(f"  {text}")
                printed = len(lines)
    if process.returncode:
        last = [line for line in lines[max(printed, len(lines) - _ERROR_TAIL_LINES) :] if line]
        hint = "docker build runs on this machine; see build in services.yml"
        if any("Install the buildx component" in line for line in lines):
            hint += "; if the Dockerfile uses RUN --mount or heredocs, install Docker's buildx plugin"
        raise NexusError("\n".join([f"building the image {tag} failed", *last]), hint)


def _local_arch() -> str:
    return _run_docker("version", "--format", "{{.Server.Arch}}").decode().strip()


def inspect_image(image: str) -> Any:
    """Return the image's entry from `docker image inspect`. Raises NexusError if the image is not found."""
    try:
        return json.loads(_run_docker("image", "inspect", "--", image))[0]
    except (ValueError, LookupError) as error:
        raise NexusError(f"cannot parse the output of docker image inspect {image}") from error


def inspect_all_images() -> list[Any]:
    """Return the entries of all images, including those that lost their tag to a newer build. Raises NexusError."""
    ids = sorted(set(_run_docker("image", "ls", "--all", "--quiet", "--no-trunc").decode().split()))
    try:
        return list(json.loads(_run_docker("image", "inspect", "--", *ids))) if ids else []
    except ValueError as error:
        raise NexusError("cannot parse the output of docker image inspect") from error


def save_image(image: str, file: Path) -> None:
    """Write the output of `docker save` to `file`.

    The data goes through stdout because Docker installed as a snap sees a different file system.
    """
    with file.open("wb") as out:
        _run_docker("save", "--", image, out=out)


def _run_docker(*args: str, out: IO[bytes] | None = None) -> bytes:
    """Run `docker ARGS` and return its stdout, unless `out` receives it. Raises NexusError with Docker's message."""
    stdout, null = out or subprocess.PIPE, subprocess.DEVNULL
    try:
        result = subprocess.run(["docker", *args], stdin=null, stdout=stdout, stderr=subprocess.PIPE, check=False)
    except OSError as error:
        raise NexusError(f"cannot run docker: {os.strerror(error.errno or 0).lower()}", _DOCKER_HINT) from error
    if result.returncode:
        lines = result.stderr.decode("utf-8", "replace").strip().splitlines() or [f"exit code {result.returncode}"]
        raise NexusError(f"local Docker: {sanitize_line(lines[-1])}", _DOCKER_HINT)
    return result.stdout or b""
