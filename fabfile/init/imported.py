"""Complete the services of a Compose file or Kamal's file with what their code needs in production."""

from __future__ import annotations

import re
from contextlib import suppress

from ..common.dockerfile import parse_dockerfile
from ..common.formatting import join_truncated
from ..importers.convert import read_drafts
from ..importers.model import ProjectDraft, ServiceDraft
from ..importers.safety import is_signing_key
from . import production, stacks
from .code import RAILS_MASTER_KEY
from .compose import replace_domain
from .ignore import build_paths
from .model import Application, Settings
from .packages import PYTHON_MANIFESTS, read_dependencies
from .production import Code
from .repository import Repository
from .variables import find_fixed_signing_keys, own_address, read_variables

KAMAL_FILE = "config/deploy.yml"
_ONLY_LOCAL_HOSTS = re.compile(r"(\.?localhost|127\.0\.0\.1|0\.0\.0\.0|\[::1\]|[, ])*")


def read_kamal_project(repository: Repository, domain: str) -> ProjectDraft:
    """Read Kamal's file, and give the domain to its web service."""
    project = read_drafts({"deploy.yml": repository.read(KAMAL_FILE)}, repository.files, repository.lookup)
    if routed := [draft for draft in project.services if "domain" in draft.keys]:
        replace_domain(repository, routed, domain)
        if repository.domains_of(routed[0].keys) == ["app.example.com"]:  # from `kamal init`
            routed[0].keys["domain"] = domain
    for draft in project.services:
        if (secrets := draft.keys.get("secrets", {})) and "RAILS_MASTER_KEY" in secrets and repository.has(RAILS_MASTER_KEY):
            project.secret_paths[secrets["RAILS_MASTER_KEY"]] = RAILS_MASTER_KEY
    return project


def complete_imported(top: Repository, project: ProjectDraft, domain: str, app: Application) -> ProjectDraft:
    """Add what the code of an imported project needs behind a load balancer, and volumes for its files."""
    has_database = any(draft.is_database and "redis" not in draft.keys["image"] for draft in project.services)
    for draft in project.services:
        is_behind_proxy = draft.exposed_ports and not any(port.public for port in draft.exposed_ports)
        if not (paths := build_paths(draft)) or not ("domain" in draft.keys or is_behind_proxy):
            continue
        with suppress(OSError):  # the conversion reports a missing or refused context
            top.files.check_path(paths[0])
            repository = Repository(top.directory / paths[0], {})
            stage = parse_dockerfile(repository.read(paths[1]))
            code = Code(repository=repository, dependencies=frozenset(), stack=None, dockerfile=paths[1], stage=stage)
            if any(map(repository.has, PYTHON_MANIFESTS)):
                draft.env |= {name: value for name, value in stacks.TRUST_BALANCER.items() if name not in draft.variables}
            _allow_domain(draft, domain)
            mounted = [str(entry).split(":")[1] for entry in draft.keys.get("volumes", ()) if ":" in str(entry)]
            settings = Settings(volumes=[*mounted])
            # A variable may already point the database at a volume.
            is_configured = any(path in value for path in mounted for value in draft.variables.values())
            production.keep_files(code, settings, app, with_sqlite=not (has_database or is_configured))
            production.add_volumes(draft, settings.volumes[len(mounted) :], draft.name)
            _complete_variables(code, draft, project, domain, app)
            _complete_release(code, draft, project, app)
            if not any("SECRET" in name for name in (*draft.variables, *draft.keys.get("secrets", ()))):
                files = find_fixed_signing_keys(repository)
                app.steps += [f"Replace the signing key in {name} with a secret" for name in files]
    return project


def _allow_domain(draft: ServiceDraft, domain: str) -> None:
    """Replace a list of host names that only suits development, with which Django rejects every visitor."""
    for name, value in draft.variables.items():
        if name.endswith("ALLOWED_HOSTS") and _ONLY_LOCAL_HOSTS.fullmatch(value):
            # A check may need the local names. Only a list shows which separator the code expects.
            separator = next((character for character in ", " if character in value), "")
            draft.env[name] = f"{value}{separator}{domain}" if separator else domain


def _complete_variables(code: Code, web: ServiceDraft, project: ProjectDraft, domain: str, app: Application) -> None:
    """Set the signing keys that the code reads. Otherwise it would not start, or would use a published default."""
    variables = read_variables(code.repository, code.dockerfile)
    known = {name.removesuffix("_FILE") for name in (*web.variables, *web.keys.get("secrets", ()))}
    unset = [name for name in variables.names if name not in known]
    examples = {name: text for name, text in variables.examples.items() if name in unset and "localhost" in text}
    web.env |= {name: value for name, text in examples.items() if (value := own_address(name, text, domain))}
    unset = [name for name in unset if name not in web.env]
    keys = {name: name for name in unset if name in variables.generated and is_signing_key(name)}
    for draft in (draft for draft in project.services if keys and build_paths(draft) == build_paths(web)):
        draft.keys["secrets"] = {n: n for n in keys if n not in draft.variables} | draft.keys.get("secrets", {})
    if others := [n for n in unset if n not in keys and (variables.examples.get(n) or n in variables.generated)]:
        app.notes.append(f"{web.name} does not set {join_truncated(others, 12)}, which its code may need")


def _complete_release(code: Code, web: ServiceDraft, project: ProjectDraft, app: Application) -> None:
    """Migrate the database unless a service does that. In development, it is often done by hand."""
    commands = [str(d.keys.get(key, "")) for d in project.services for key in ("args", "entrypoint", "release")]
    dependencies = read_dependencies(code.repository)
    stack = stacks.find_framework(code.repository, dependencies)
    if stack and "entrypoint" not in web.keys and not re.search(r"migrat|upgrade|db:|\.sh\b", " ".join(commands)):
        production.add_release(code, stack.inspect(code.repository, dependencies), web, app)
