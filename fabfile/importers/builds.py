"""Convert image build settings, and apply what the Dockerfile declares."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Mapping
from pathlib import PurePosixPath
from typing import Any

from ..common.dockerfile import Stage, parse_dockerfile
from ..config.model.image import ImageBuild
from ..config.yaml.interpolation import VariableLookup
from .checks import set_image_check
from .model import SUPPORTS_IMAGE_BUILDS, ProjectDraft, ProjectFiles, ServiceDraft, as_mapping
from .secrets import is_secret
from .values import try_interpolate

_BUILD_DEFAULTS = (("context", "."), ("dockerfile", "Dockerfile"))
_DEVELOPMENT_VALUE = re.compile(r"(?<![a-zA-Z])(?i:dev(elop(ment)?)?|local(host)?|debug|test(ing)?)(?![a-z/])")
_ADDRESS_VARIABLE = re.compile("URL|URI|HOST|DOMAIN|ORIGIN|MAIL")
_CONNECTION_VARIABLE = re.compile("URL|URI|DSN|HOST|ADDR|SERVER|ENDPOINT|USER|NAME|DB|DATABASE")
BUILD_KEYS = ("context", "dockerfile", "args", "target", "secrets")


def read_build(draft: ServiceDraft, settings: Mapping[str, Any], key: str) -> None:
    """Set the service's `build` key.

    Args:
        settings: The build's context, dockerfile, target, and the mappings args and secrets. Others are unsupported.
        key: The input key that notes refer to.
    """
    context = str(settings.get("context") or ".")
    if "://" in context or context.startswith("git@"):
        draft.note_decision(
            key, f"{context} is not a local directory; build the image elsewhere and set image", required=True
        )
    elif SUPPORTS_IMAGE_BUILDS:
        build = {name: settings[name] for name in BUILD_KEYS if settings.get(name)}
        build["args"] = _build_args_without_secrets(draft, build.get("args", {}), key)
        non_default = {name: value for name, value in build.items() if value and (name, value) not in _BUILD_DEFAULTS}
        draft.keys["build"] = context if not non_default.keys() - {"context"} else non_default
    else:
        draft.keys.setdefault("image", f"{draft.name}:latest")
        draft.note_decision(
            key, f"the image is built from {context}; push it before each deploy, and set its full name and tag"
        )
    if unsupported := sorted(settings.keys() - {*BUILD_KEYS}):
        draft.note_unsupported(key, f"{', '.join(unsupported)}: not supported in services.yml")


def is_build_context(draft: ServiceDraft, path: str) -> bool:
    """Return whether `path` is the service's build context, in which case the image already contains its files."""
    build = draft.keys.get("build", "")
    context = build.get("context", ".") if isinstance(build, Mapping) else build
    return bool(build) and posixpath.normpath(str(context)) == posixpath.normpath(path)


def find_build(service: Mapping[str, Any], services: Iterable[Mapping[str, Any]]) -> Any:
    """Return the `build` value of a service, or of the one that builds its image. None if the image is not built."""
    builds = {str(s["image"]).removesuffix(":latest"): s["build"] for s in services if s.get("image") and s.get("build")}
    return service.get("build") or builds.get(str(service.get("image")).removesuffix(":latest"))


def to_image_build(build: Any) -> ImageBuild:
    """Return the paths and the stage that a `build` value selects."""
    settings = {"context": build} if isinstance(build, str) else as_mapping(build)
    context, dockerfile = (str(settings.get(key) or default) for key, default in _BUILD_DEFAULTS)
    return ImageBuild(context, dockerfile, target=str(settings.get("target") or ""))


def read_stage(build: Any, project_files: ProjectFiles) -> Stage:
    """Return the stage that a `build` value selects. It is empty if there is no build or no readable Dockerfile."""
    settings = to_image_build(build)
    path = posixpath.join(settings.context, settings.dockerfile)
    try:
        text = project_files.read(posixpath.normpath(path)).decode("utf-8-sig", "replace") if build else ""
    except OSError:
        return Stage()
    return parse_dockerfile(text, settings.target)


def apply_dockerfile(draft: ServiceDraft, project_files: ProjectFiles) -> None:
    """Use the image's HEALTHCHECK unless the service has a check, and add a step if the image lacks mounted code."""
    if not draft.builds_image or not (stage := read_stage(draft.keys["build"], project_files)).base:
        return
    command = [*draft.keys.get("entrypoint", ()), *draft.keys.get("args", ())]
    # A worker that shares the web server's image would fail its check. Docker only reports that; the cluster restarts it.
    is_worker = command and not (draft.exposed_ports or draft.listen_port or {"port", "domain"} & draft.keys.keys())
    if not is_worker and not {"check", "schedule"} & draft.keys.keys():
        set_image_check(draft, stage.healthcheck, {})
    for target in map(posixpath.normpath, draft.code_mounts):
        uses = [*(command or [stage.command]), str(draft.keys.get("working_dir", stage.workdir))]
        is_needed = not stage.code_paths or any(target in text for text in uses)
        if is_needed and not any(PurePosixPath(path).is_relative_to(target) for path in stage.code_paths):
            draft.steps.append(
                f"Add `COPY . {target}` to the Dockerfile: the code was mounted there, and is not in the image"
            )


def prefer_image_variables(draft: ServiceDraft, project: ProjectDraft, files: ProjectFiles, lookup: VariableLookup) -> None:
    """Remove the development values that would override those of the Dockerfile's ENV."""
    build = find_build(draft.keys, (other.keys for other in project.services))
    # A value that leads to another service or to a volume must stay, such as the database `shop_dev`.
    names = {other.name for other in project.services}
    names |= {
        try_interpolate(v, lookup) for other in project.services if other.is_database for v in other.variables.values()
    }
    volumes = [entry.split(":")[1] for entry in map(str, draft.keys.get("volumes", ())) if ":" in entry]
    for name, default in dict(read_stage(build, files).env).items():
        value = try_interpolate(draft.variables.get(name, ""), lookup)
        is_production = default and "$" not in default and not _DEVELOPMENT_VALUE.search(default)
        may_be_public = _ADDRESS_VARIABLE.search(name) and "local" not in value and "prod" not in default  # shop.dev
        is_connection = _CONNECTION_VARIABLE.search(name) and not names.isdisjoint(re.split("[/:@]", value))
        is_in_volume = any(f"{posixpath.basename(path.rstrip('/'))}/" in value for path in volumes)
        is_needed = may_be_public or is_connection or is_in_volume or is_secret(name, value) or is_secret(name, default)
        if is_production and _DEVELOPMENT_VALUE.search(value) and not is_needed:
            draft.env.pop(name, None)
            if name in draft.env_from_files or as_mapping(build).get("args"):  # either could override it again
                draft.env[name] = default
            draft.note_unsupported("environment", f"{name} had a development value; the image's {default} is used")


def _build_args_without_secrets(draft: ServiceDraft, args: Mapping[str, Any], key: str) -> dict[str, str]:
    """Drop the build arguments that are secrets, because anyone who has an image can read its build arguments."""
    values = {name: f"${{{name}}}" if value is None else str(value) for name, value in args.items()}
    secret_names = [name for name, value in values.items() if is_secret(name, value)]
    if secret_names:
        draft.note_unsupported(
            key,
            f"args: {', '.join(secret_names)}: anyone with the image could read the value; use build.secrets instead",
        )
    return {name: value for name, value in values.items() if name not in secret_names}
