"""Convert one-off Compose services to release commands or jobs."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from itertools import islice
from typing import Any

from ..model import ProjectDraft, ServiceDraft, as_mapping
from ..values import is_false
from .compose_dependencies import reachable, required_dependencies
from .processes import MIGRATION_COMMAND

_MOUNT_KEYS = ("files", "volumes")  # the job's lists that can be appended to the service's
_JOB_ONLY_KEYS = ("image", "build", "local", "pull", "args", "check", "replicas", "init", "aliases", "update", "auto_revert")


def convert_one_off_services(
    project: ProjectDraft, by_name: Mapping[str, ServiceDraft], services: Mapping[str, Any]
) -> dict[str, str]:
    """Turn each service that runs to completion into another service's release command, or else into a job.

    Args:
        by_name: The drafts, by Compose service name.
        services: The Compose service definitions.

    Returns:
        One-off service -> the service whose release command it became, by their Compose names.
    """
    owners: dict[str, str] = {}
    graph = {name: required_dependencies(service) for name, service in services.items()}
    waiters: dict[str, list[str]] = {}
    for other, service in services.items():
        for name, dependency in as_mapping(as_mapping(service).get("depends_on")).items():
            if as_mapping(dependency).get("condition") == "service_completed_successfully":
                waiters.setdefault(name, []).append(other)
    by_image: dict[str, list[str]] = {}
    for name, draft in by_name.items():
        by_image.setdefault(_image_identity(draft), []).append(name)
    for name, job in by_name.items():
        waiting = [other for other in waiters.get(name, ()) if other in by_name and other not in owners]
        restart = str(as_mapping(services[name]).get("restart") or "no")
        may_exit = is_false(restart) or restart.startswith("on-failure")
        # A migration becomes the release command of a service with the same image, even if nothing waits for it.
        peers = by_image[_image_identity(job)] if may_exit and _is_migration(job) else []
        same_image = [other for other in peers if other != name and other not in owners]
        same_image.sort(key=lambda other: not by_name[other].exposed_ports)
        # A job cannot have a release command.
        apps = [app for app in waiting if app not in waiters and _can_be_release_command(by_name[app], job)]
        servers = (app for app in same_image if by_name[app].exposed_ports or not by_name[app].runs_once)
        others = (app for app in servers if app not in waiters and _can_be_release_command(by_name[app], job))
        if apps := apps or list(islice(others, 1)):
            # The command must run once, and before all of them, so its service must not depend on another one.
            among = set(apps)
            owners[name] = next((app for app in apps if among.isdisjoint(reachable(graph[app], graph))), apps[0])
            _convert_to_release_command(project, by_name[owners[name]], job)
        elif waiting:
            _convert_to_job(job, f"{by_name[waiting[0]].name} waits for it to complete")
        elif same_image:
            _convert_to_job(job, "it only runs migrations")
        elif may_exit and re.search(r"\bexit 0\W*$", " ".join([*job.keys.get("entrypoint", ()), *job.keys.get("args", ())])):
            _convert_to_job(job, "its script exits")
    converted = {id(by_name[name]) for name in owners}
    project.services = [draft for draft in project.services if id(draft) not in converted]
    return owners


def _is_migration(job: ServiceDraft) -> bool:
    argv = job.keys.get("args") or ["sh"]
    return not job.exposed_ports and argv[0] not in ("sh", "bash") and bool(MIGRATION_COMMAND.search(" ".join(argv)))


def _has_same_image(one: ServiceDraft, other: ServiceDraft) -> bool:
    return _image_identity(one) == _image_identity(other)


def _image_identity(draft: ServiceDraft) -> str:
    return json.dumps([draft.keys.get("image"), draft.keys.get("build")], sort_keys=True)


def _can_be_release_command(app: ServiceDraft, job: ServiceDraft) -> bool:
    """Return whether `job` can become the only release command of `app`, which runs with the variables of `app`."""
    if app is job or "release" in app.keys or not job.keys.get("args") or {"entrypoint", "release"} & job.keys.keys():
        return False
    if any(_mounts_by_target(app).get(target, entry) != entry for target, entry in _mounts_by_target(job).items()):
        return False  # the command would run against different data
    variables_match = all(app.variables.get(name, value) == value for name, value in job.variables.items())
    return _has_same_image(app, job) or (variables_match and bool(_release_image_keys(app, job)))


def _mounts_by_target(draft: ServiceDraft) -> dict[str, Any]:
    """Index the service's mounts by container path."""
    entries = [*draft.keys.get("volumes", ()), *draft.keys.get("files", ())]
    return {as_mapping(e).get("target") or re.sub(r":(ro|exec)$", "", str(e)).rpartition(":")[2]: e for e in entries}


def _release_image_keys(app: ServiceDraft, job: ServiceDraft) -> dict[str, Any]:
    """Return `release_image` or `release_target` for the job's image, or nothing if neither can express it."""
    if "build" not in job.keys:
        return {"release_image": job.keys["image"]} if "image" in job.keys and "local" not in job.keys else {}
    app_build, job_build = (
        {"context": ".", **(as_mapping(d.keys.get("build")) or {"context": d.keys.get("build")})} for d in (app, job)
    )
    same_file = all(app_build.get(key) == job_build.get(key) for key in ("context", "dockerfile"))
    same_args = job_build.get("args", {}).items() <= app_build.get("args", {}).items()
    return {"release_target": job_build["target"]} if same_file and same_args and "target" in job_build else {}


def _convert_to_release_command(project: ProjectDraft, app: ServiceDraft, job: ServiceDraft) -> None:
    app.keys["release"] = job.keys["args"]
    if not _has_same_image(app, job):
        app.keys |= _release_image_keys(app, job)
    _merge_job_settings(job, app)
    project.add_note("decide", job.name, f"is now the release command of {app.name}, and runs before each new version")
    project.notes += [note for note in job.notes if note.kind == "lost"]


def _merge_job_settings(job: ServiceDraft, app: ServiceDraft) -> None:
    """Copy the job's variables and mounts to the service, whose settings the release command uses.

    Other differences are reported in a note.
    """
    variables = {name: value for name, value in job.variables.items() if name not in app.variables}
    app.env |= variables
    app.new_volumes += [name for name in job.new_volumes if name not in app.new_volumes]
    app.host_paths += [path for path in job.host_paths if path not in app.host_paths]
    added, differing = list(variables), [name for name, value in job.variables.items() if app.variables[name] != value]
    for key, value in job.keys.items():
        if key in _MOUNT_KEYS:
            if missing := [entry for entry in value if entry not in app.keys.get(key, ())]:
                app.keys[key] = [*app.keys.get(key, ()), *missing]
                added.append(key)
        elif key == "secret_files":
            if value.keys() - app.keys.get(key, {}).keys():
                app.keys[key] = {**value, **app.keys.get(key, {})}
                added.append(key)
            if not value.items() <= app.keys[key].items():
                differing.append(key)
        elif key == "networks" and {*value} == {*app.keys.get(key, ())}:
            continue
        elif key == "source" and not {"source", "build"} & app.keys.keys():
            app.keys[key] = value
            added.append(key)
        elif key not in (*_JOB_ONLY_KEYS, "env_file") and app.keys.get(key) != value:
            differing.append(key)
    if added:
        app.note_decision("release", f"the service now also has these settings of {job.name}: {', '.join(added)}")
    if differing:
        app.note_unsupported("release", f"runs without these settings of {job.name}: {', '.join(differing)}")


def _convert_to_job(job: ServiceDraft, reason: str) -> None:
    """Give a one-off service a schedule, so that it is not restarted every time it exits."""
    if "schedule" in job.keys:
        return
    job.keys["schedule"] = "@yearly"
    for key in ("check", "replicas", "update", "auto_revert"):
        job.keys.pop(key, None)
    job.notes = [note for note in job.notes if note.key != "restart"]
    job.note_decision(
        "schedule",
        f"{reason}, so it is now a job that runs on inv service.start {job.name} and every January 1; "
        "use a service's release for commands that must run on every deploy",
    )
