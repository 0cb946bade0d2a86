"""Complete the services of a Compose file or Kamal's file with what their code needs in production."""

from __future__ import annotations

import posixpath
import re
from contextlib import suppress

from ..common.formatting import join_truncated
from ..config.yaml.interpolation import VariableLookup
from ..importers.builds import read_stage
from ..importers.convert import read_drafts
from ..importers.model import ProjectDraft, ServiceDraft
from ..importers.safety import is_signing_key
from ..importers.secrets import is_secret
from ..importers.values import as_list, single_variable_name, try_interpolate
from . import production, stacks
from .code import RAILS_MASTER_KEY
from .compose import replace_domain
from .databases import SQL_DATABASES, database_of_image
from .ignore import build_paths
from .model import Application, Settings
from .packages import PYTHON_MANIFESTS, read_dependencies
from .production import Code
from .repository import Repository
from .sources import KAMAL_FILE
from .storage import UPLOAD_PATH
from .variables import Variables, find_fixed_signing_keys, library_values, own_address, read_variables

_OWN_LOGIN = re.compile(r"(\w+_)?(PIN|PASSCODE|ACCESS_CODE)")
_ONLY_LOCAL_HOSTS = re.compile(r"(\.?localhost|127\.0\.0\.1|0\.0\.0\.0|\[::1\]|[, ])*")


def read_kamal_project(repository: Repository, domain: str, app: Application) -> ProjectDraft:
    """Read Kamal's file, and give the domain to its web service."""
    project = read_drafts({"deploy.yml": repository.read(KAMAL_FILE)}, repository.files, repository.lookup)
    if routed := [draft for draft in project.services if "domain" in draft.keys]:
        replace_domain(repository, project, routed, domain, app)
        if repository.domains_of(routed[0].keys) == ["app.example.com"]:  # from `kamal init`
            routed[0].keys["domain"] = domain
    for draft in project.services:
        if (secrets := draft.keys.get("secrets", {})) and "RAILS_MASTER_KEY" in secrets and repository.has(RAILS_MASTER_KEY):
            project.secret_paths[secrets["RAILS_MASTER_KEY"]] = RAILS_MASTER_KEY
    return project


def complete_imported(top: Repository, project: ProjectDraft, domain: str, app: Application) -> ProjectDraft:
    """Add what the code of an imported project needs behind a load balancer, and volumes for its files."""
    has_database = any(draft.is_database and "redis" not in draft.keys["image"] for draft in project.services)
    inspected = set()  # services that share a build need one migration
    for draft in sorted(project.services, key=lambda draft: not _is_served(draft)):
        if not (paths := build_paths(draft)):
            continue
        with suppress(OSError):  # the conversion reports a missing or refused context
            top.files.check_path(paths[0])
            repository = Repository(top.directory / paths[0], {})
            stage = read_stage(draft.keys["build"], top.files)
            code = Code(repository=repository, dependencies=frozenset(), stack=None, dockerfile=paths[1], stage=stage)
            if paths not in inspected and not draft.is_disabled and "schedule" not in draft.keys:
                inspected.add(paths)
                _complete_release(code, draft, project, app)
            if not _is_served(draft):
                continue
            if any(map(repository.has, PYTHON_MANIFESTS)):
                draft.env |= {name: value for name, value in stacks.TRUST_BALANCER.items() if name not in draft.variables}
            _allow_domain(draft, domain)
            _replace_local_urls(top, draft, domain)
            needed = library_values(read_dependencies(repository), domain, app)
            needed |= production.select_django_settings(code, draft.variables, app)
            draft.env |= {name: value for name, value in needed.items() if name not in draft.variables}
            mounted = [str(entry).split(":")[1] for entry in draft.keys.get("volumes", ()) if ":" in str(entry)]
            settings = Settings(volumes=[*mounted])
            # A variable may already point the database at a volume.
            is_configured = any(path in value for path in mounted for value in draft.variables.values())
            production.keep_files(code, settings, app, with_sqlite=not (has_database or is_configured))
            # Docker would mount an anonymous volume over that part of a named one.
            parents = tuple(posixpath.join(path, "") for path in settings.volumes)
            declared = (path.rstrip("/") for path in stage.volumes if posixpath.join(path, "") not in parents)
            settings.volumes += [path for path in declared if path.startswith(parents) or UPLOAD_PATH.search(path)]
            production.add_volumes(draft, settings.volumes[len(mounted) :], draft.name)
            _complete_variables(code, draft, project, domain, app, lookup=top.lookup)
            if not any("SECRET" in name for name in (*draft.variables, *draft.keys.get("secrets", ()))):
                files = find_fixed_signing_keys(repository, code.settings_module(draft.variables))
                app.steps += [f"Replace the signing key in {name} with a secret" for name in files]
    if any("release" in draft.keys for draft in project.services):  # such as a back end, after its front end
        app.steps = [step for step in app.steps if step != production.NO_MIGRATION]
    return project


def _is_served(draft: ServiceDraft) -> bool:
    is_behind_proxy = bool(draft.exposed_ports) and not any(port.public for port in draft.exposed_ports)
    return "domain" in draft.keys or is_behind_proxy


def _allow_domain(draft: ServiceDraft, domain: str) -> None:
    """Replace a list of host names that only suits development, with which Django rejects every visitor."""
    for name, value in draft.variables.items():
        if name.endswith("ALLOWED_HOSTS") and _ONLY_LOCAL_HOSTS.fullmatch(value):
            # A check may need the local names. Only a list shows which separator the code expects.
            separator = next((character for character in ", " if character in value), "")
            draft.env[name] = f"{value}{separator}{domain}" if separator else domain


def _replace_local_urls(repository: Repository, draft: ServiceDraft, domain: str) -> None:
    """Replace the URL that the service had on the developer's machine, in its variables and its build arguments."""
    ports = "|".join(str(port.host) for port in draft.exposed_ports)
    for name, text, changed in draft.variables_and_build_args():
        local = re.fullmatch(rf"https?://localhost(?::(?:{ports}))?(/[\w/-]*)?", try_interpolate(text, repository.lookup))
        if local and (address := own_address(name, local[0], domain)):
            changed[name] = address + (local[1] or "")


def _complete_variables(
    code: Code, web: ServiceDraft, project: ProjectDraft, domain: str, app: Application, *, lookup: VariableLookup
) -> None:
    """Set the signing keys that the code reads. Otherwise it would not start, or would use a published default."""
    variables = read_variables(code.repository, code.dockerfile)
    _share_database_variables(variables, web, project)
    known = {name.removesuffix("_FILE") for name in (*web.variables, *web.keys.get("secrets", ()))}
    unset = [name for name in variables.names if name not in known]
    examples = {name: text for name, text in variables.examples.items() if name in unset and "localhost" in text}
    web.env |= {name: value for name, text in examples.items() if (value := own_address(name, text, domain))}
    unset = [name for name in unset if name not in web.env]
    keys = {name: name for name in unset if name in variables.generated and is_signing_key(name)}
    for draft in (draft for draft in project.services if keys and build_paths(draft) == build_paths(web)):
        draft.keys["secrets"] = {n: n for n in keys if n not in draft.variables} | draft.keys.get("secrets", {})
    unset = [name for name in unset if name not in keys and name not in dict(code.stage.env)]
    needed = {
        *variables.required,
        *variables.matching(r"(SQLALCHEMY_)?(DATABASE|DB|POSTGRES|MYSQL|MONGO(DB)?)_(UR[LI]|DSN)"),
    }
    if missing := [name for name in unset if name in needed]:
        app.steps.append(f"Set {', '.join(missing)} for {web.name} in services.yml: its code needs a value")
    if empty := [n for n, text in web.variables.items() if _OWN_LOGIN.fullmatch(n) and not try_interpolate(text, lookup)]:
        app.steps.append(f"Set {', '.join(empty)} in .env: without a value, {web.name} may be open to everyone")
    if others := [n for n in unset if n not in needed and (variables.examples.get(n) or n in variables.generated)]:
        app.comments.append(f"{web.name} does not set {join_truncated(others, 12)}, which its code may need")


def _share_database_variables(variables: Variables, web: ServiceDraft, project: ProjectDraft) -> None:
    """Pass on what a database takes from `.env` and the code reads too. Under Compose, that file was in the image."""
    clients = [draft for draft in project.services if build_paths(draft) == build_paths(web)]
    for database in (draft for draft in project.services if draft.is_database):
        for key, text in list(database.env.items()):
            if (name := single_variable_name(text)) and name in variables.names:
                example = variables.examples.get(name, "")
                if text == f"${{{name}}}" and re.fullmatch(r"[\w-]+", example) and not is_secret(key, example):
                    for draft in project.services:
                        draft.env |= {n: v.replace(text, f"${{{name}:-{example}}}") for n, v in draft.env.items()}
                for client in (client for client in clients if name not in client.variables):
                    client.env[name] = database.env[key]


def _complete_release(code: Code, web: ServiceDraft, project: ProjectDraft, app: Application) -> None:
    """Migrate the database unless a service does that. In development, it is often done by hand."""
    lists = (as_list(draft.keys.get(key)) for draft in project.services for key in ("args", "entrypoint", "release"))
    commands = " ".join(word for words in lists for word in words)
    if production.migrates(commands) or "release" in web.keys:
        return
    code, recipe = production.find_recipe(code)
    script = next((word for word in re.findall(r"[\w./-]+", commands) if word.endswith(".sh")), "")
    production.add_release(code, recipe, web, app, script)
    sql = [draft for draft in project.services if database_of_image(draft.image_name) in SQL_DATABASES]
    # One that waits for another service may be a client, and could form a cycle.
    servers = [d.name for d in sql if not (d.is_disabled or {"depends_on", "entrypoint", "schedule"} & d.keys.keys())]
    if servers and "release" in web.keys:
        web.keys["depends_on"] = list(dict.fromkeys((*web.keys.get("depends_on", ()), *servers)))
    if sql and not (recipe.release or production.migrates(code.stage.command) or production.NO_MIGRATION in app.steps):
        app.steps.append(production.NO_MIGRATION)
