"""Write the services for code that has no description of its deployment, or only a Dockerfile or a Procfile."""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import NoReturn

from ..common.dockerfile import Stage, parse_dockerfile
from ..common.errors import InputError
from ..common.templates import render_template
from ..config.yaml.file_reader import null_reader
from ..importers.builds import to_image_build
from ..importers.formats.procfile import read_procfile
from ..importers.model import ProjectDraft, ServiceDraft
from ..importers.mounts import DROPPED_VOLUME_STEP, find_code_mount
from ..workspace.services_file import SERVICES_FILE
from . import production, sites, stacks
from .compose import runs_development_server
from .databases import database_of_image
from .model import Application, Settings
from .packages import PYTHON_MANIFESTS, package_scripts, read_dependencies, workspace_dependencies
from .production import Code
from .repository import PLAIN_PATH, Repository
from .sources import FRAMEWORK, Source, SourceKind
from .stacks import Recipe, Stack

DJANGO_SETTINGS, RAILS_MASTER_KEY = "nexus_settings.py", "config/master.key"
OTHER_MANIFESTS = ("Gemfile", "Cargo.toml", "composer.json", "pom.xml", "build.gradle", "build.gradle.kts", "mix.exs")
_DEFAULT_PORT = 8080
_GENERATED_NAMES = ("Dockerfile", "Dockerfile.production", "Dockerfile.nexus")
_DOCKERFILE_PATTERNS = ("Dockerfile.prod*", "Containerfile", *(f"{'*/' * depth}Dockerfile" for depth in (1, 2, 3)))
_NOT_THE_APPLICATION = re.compile(
    r"(^|/)(\.\w+|node_modules|venv|vendor|tests?|e2e|docs?|examples?|dev\w*|nginx|db|deb\w*|rpm)/"
)
_SERVER_CODE = r"""^(from|import) (flask|fastapi|django)\b|<\?php|(require\(|from )["']express["']"""
_COMPILED_IN = re.compile("PUBLIC_|VITE_|REACT_APP_")
_RUNS_SCRIPT = re.compile(r"\bnpm\W+run\W+(\w[\w:-]*)")
_LOOPBACK = r"""["'](localhost|127\.0\.0\.1)"""
_LISTENS_ON_LOOPBACK = rf"\.(Run|Start|Listen|ListenAndServe)\({_LOOPBACK}:|\.listen\(\w+, *{_LOOPBACK}"
_KEEPS_CLIENTS_IN_MEMORY = frozenset(("express-session", "socket.io", "flask-socketio"))


def require_dockerfile(reason: str, alternative: str = "") -> NoReturn:
    """Raise InputError for code that `init` cannot build."""
    raise InputError([reason], f"add a Dockerfile{alternative and ' or '}{alternative}, then run this command again")


@dataclass(frozen=True, slots=True)
class CodeReader:
    """One inspection of the code. Files, notes and steps are added to `app`.

    Attributes:
        workers: The number of workers in the cluster.
        development: The services of a Compose file that does not have the application itself.
        is_compose_unused: Whether that file also runs the application, but for development. So may the Dockerfile.
    """

    repository: Repository
    domain: str
    workers: int
    app: Application
    development: ProjectDraft
    is_compose_unused: bool = False
    source: Source = field(default_factory=Source)

    @property
    def _procfile_name(self) -> str:
        return {SourceKind.AUTOMATIC: "Procfile", SourceKind.PROCFILE: self.source.path}.get(self.source.kind, "")

    def read(self) -> tuple[str, ProjectDraft] | None:
        """Return what was found and its services, or None if there is no code to run.

        Raises:
            InputError: The code needs a Dockerfile, or one of several must be chosen.
        """
        repository, dependencies = self.repository, read_dependencies(self.repository)
        stack = stacks.find_framework(repository, dependencies)
        if self.source.kind is SourceKind.FRAMEWORK or not any(
            map(repository.has, ("Dockerfile", "Procfile", self.source.path))
        ):
            site = sites.find_hugo_site(repository, self.domain, self.app) or sites.find_exported_site(repository, self.app)
            if site := site or (None if stack else sites.find_bundled_site(repository, dependencies, self.app)):
                return site[0], ProjectDraft([ServiceDraft("web", {**site[1], "domain": self.domain})])
        if not (stack or any(map(repository.has, OTHER_MANIFESTS))):
            stack = next((stack for stack in stacks.LANGUAGES if stack.matches(repository, dependencies)), None)
        recipe = stack.inspect(repository, dependencies) if stack else Recipe()
        dockerfile = self._find_dockerfile(can_generate=bool(recipe.command))
        text = repository.read(dockerfile) if dockerfile else stacks.GENERATED_HEADER
        is_generated, stage = text.startswith(stacks.GENERATED_HEADER), parse_dockerfile(text)
        # A Go project's Procfile names a binary that only a buildpack creates.
        has_procfile = self.source.kind is SourceKind.PROCFILE or (
            repository.has(self._procfile_name) and not stage.command and not (is_generated and stack is stacks.GO)
        )
        if not (dockerfile or recipe.command or (has_procfile and stack)):
            return self._without_image(stack)
        code = Code(
            repository=repository,
            dependencies=dependencies | workspace_dependencies(repository),
            stack=stack,
            dockerfile=dockerfile
            or next((name for name in _GENERATED_NAMES if not repository.has(name)), _GENERATED_NAMES[-1]),
            stage=Stage(workdir=stacks.WORKING_DIRECTORY) if is_generated else stage,
            is_generated=is_generated,
        )
        if has_procfile:
            return self._procfile_name, self._for_production(code, replace(recipe, command=()), self._procfile(code))
        self.app.used_sources += [FRAMEWORK] * is_generated
        found = f"a {stack.name} application" if stack and not dockerfile else dockerfile
        return found, self._for_production(code, recipe, self._web_service(code, recipe))

    def _without_image(self, stack: Stack | None) -> tuple[str, ProjectDraft] | None:
        """Refuse server code, so that its templates and sources do not become a static site."""
        if manifest := next(filter(self.repository.has, OTHER_MANIFESTS), ""):
            require_dockerfile(f"{manifest}: init cannot build this kind of project")
        if self.repository.has(self._procfile_name) and stack is None:
            return self._procfile_name, self._procfile(None)
        if stack in stacks.FRAMEWORKS:
            require_dockerfile(f"found {stack and stack.name}, but not the file that starts the server")
        for path, _ in self.repository.search(_SERVER_CODE):
            alternative = "a requirements.txt" if path.endswith(".py") and stack is None else ""
            require_dockerfile(f"{path} is server code, but init cannot build it from this directory", alternative)
        return None

    def _find_dockerfile(self, *, can_generate: bool) -> str:
        """Return the application's Dockerfile, or an empty string. Raises InputError if one of several must be chosen."""
        repository, top = self.repository, self.repository.directory
        if self.source.kind in (SourceKind.DOCKERFILE, SourceKind.FRAMEWORK):
            return self.source.path
        if repository.has("Dockerfile") and not (self.is_compose_unused and self._is_for_development()):
            return "Dockerfile"
        found = (path.relative_to(top).as_posix() for pattern in _DOCKERFILE_PATTERNS for path in sorted(top.glob(pattern)))
        usable = (name for name in filter(PLAIN_PATH.fullmatch, found) if not _NOT_THE_APPLICATION.search(name))
        stages = {name: parse_dockerfile(repository.read(name)) for name in usable}
        names = [name for name, stage in stages.items() if stage.command or stage.http_port]
        names = [name for name in names if "prod" in name] or names
        if len(names) > 1 and not can_generate:
            hint = "choose one with --from, or write a Compose file that builds them"
            raise InputError([f"there are several Dockerfiles: {', '.join(names)}"], hint)
        if len(names) > 1:
            self.app.notes.append(f"{', '.join(names)}: not used; --from chooses one")
        return names[0] if len(names) == 1 else ""

    def _is_for_development(self) -> bool:
        has_command = parse_dockerfile(self.repository.read("Dockerfile")).command
        return not has_command or runs_development_server(self.repository, ServiceDraft("web", {"build": "."}))

    def _build_key(self, code: Code) -> str | dict[str, str]:
        """Return `build`. A Dockerfile is built in its own directory if the manifests are there."""
        parent, manifests = (
            code.dockerfile.rpartition("/")[0],
            (*PYTHON_MANIFESTS, *OTHER_MANIFESTS, "package.json", "go.mod"),
        )
        if parent and not code.stack and any(self.repository.has(f"{parent}/{name}") for name in manifests):
            name = code.dockerfile.rpartition("/")[2]
            return parent if name == "Dockerfile" else {"context": parent, "dockerfile": name}
        return "." if code.dockerfile == "Dockerfile" else {"dockerfile": code.dockerfile}

    def _web_service(self, code: Code, recipe: Recipe) -> ProjectDraft:
        port = code.stage.http_port or recipe.port
        is_go = code.stack is stacks.GO  # the other generated images choose the port; Gin's Run() reads PORT
        is_known = port or (any(self.repository.search(r'\.Run\(\)|"PORT"')) if is_go else code.is_generated)
        if not (is_known or any(self.repository.search(r"(?i:env)\w{0,20}(\.\w+)?\W{1,3}PORT\b"))):
            step = f"Change port in {SERVICES_FILE} unless the program listens on $PORT or on that port (no EXPOSE found)"
            self.app.steps.append(step)
        script, scripts = _RUNS_SCRIPT.search(code.stage.command), package_scripts(self.repository)
        if script and scripts and script[1] not in scripts:
            self.app.steps.append(f"Add the script {script[1]} to package.json: {code.dockerfile} runs it")
        for path, _ in islice(self.repository.search(_LISTENS_ON_LOOPBACK), 1):
            self.app.steps.append(f"Make {path} listen on 0.0.0.0: the load balancer cannot reach localhost in a container")
        if self._procfile_name and (others := re.findall(r"(?m)^(?!web:)([\w-]+):", self.repository.read("Procfile"))):
            self.app.steps.append(
                f"Add the Procfile's {', '.join(others)} to {SERVICES_FILE}: "
                "a process is a copy of web with its command as entrypoint, and without port and domain"
            )
        keys = {"build": self._build_key(code), "port": port or (code.stack.port if code.stack else _DEFAULT_PORT)}
        return ProjectDraft([ServiceDraft("web", {**keys, "domain": self.domain})], from_docker=not code.is_generated)

    def _procfile(self, code: Code | None) -> ProjectDraft:
        """Return one service per process, which runs in the image of `code` or else directly on the workers."""
        text = self.repository.read(self._procfile_name)
        if code is None:
            text = re.sub(r"(?<=[\s:])python(?=\s)", "python3", text)  # Debian and Ubuntu have no `python`
            for program in dict.fromkeys(re.findall(r"(?m)^[\w-]+:\s*(node|ruby|php|java|gunicorn|uvicorn)\s", text)):
                self.app.steps.append(f"Install {program} on every worker: there is no requirements.txt or package.json")
        # Next to a Procfile, .env is for local development, and could turn on a debug mode.
        project = read_procfile(text, null_reader, self.repository.lookup)
        project.notes = [note for note in project.notes if note.key != "source"]
        for draft in project.services:
            if code:
                del draft.keys["source"]
                draft.keys |= {"build": self._build_key(code), "args": draft.keys.pop("command")}
                draft.keys |= {"entrypoint": ["env"]} if production.ignores_arguments(code) else {}
            if draft.name == "web":
                draft.keys["domain"] = self.domain
                draft.notes = [note for note in draft.notes if note.key != "domain"]
        if code is None:
            stage = Stage(workdir="/run/source")
            plain = Code(repository=self.repository, dependencies=frozenset(), stack=None, dockerfile="", stage=stage)
            _apply(production.configure(plain, self.domain, {}, self.app)[0], project, [])
        return project

    def _for_production(self, code: Code, recipe: Recipe, project: ProjectDraft) -> ProjectDraft:
        """Complete the application's processes in `project`, and add its databases."""
        known = [(draft, database_of_image(str(draft.keys.get("image")))) for draft in self.development.services]
        images = {database.name: str(draft.keys["image"]) for draft, database in known if database}
        if (context := to_image_build(self._build_key(code)).context) != ".":
            code = replace(code, repository=Repository(self.repository.directory / context, {}))
        settings, databases = production.configure(code, self.domain, images, self.app)
        for draft in (draft for draft, database in known if not database):
            if draft.is_database:
                databases.append(draft)
                self.app.steps.append(f"Give the application the address of the service {draft.name}")
            elif draft.builds_image:
                self.app.steps.append(f"Add the Compose file's {draft.name} to {SERVICES_FILE} if production needs it")
            else:
                self.app.comments.append(f"the Compose file's {draft.name} is not deployed")
        if code.stack is stacks.RAILS and self.repository.has(RAILS_MASTER_KEY):
            settings.secrets["RAILS_MASTER_KEY"] = "RAILS_MASTER_KEY"
            project.secret_paths["RAILS_MASTER_KEY"] = RAILS_MASTER_KEY
        build = {"context": ".", "dockerfile": code.dockerfile}
        mounts = (find_code_mount("", path, build, code.repository.files) for path in code.stage.volumes)
        over_code = [mount.target for mount in mounts if mount and mount.is_copied]
        self.app.steps += map(DROPPED_VOLUME_STEP.format, over_code)
        settings.volumes[:0] = [path for path in code.stage.volumes if path not in over_code]
        _apply(settings, project, databases)
        recipe = replace(recipe, release=recipe.release or production.find_recipe(code)[1].release)
        for web in (draft for draft in project.services if "domain" in draft.keys):
            production.add_release(code, recipe, web, self.app)
            # Replicas that migrate when they start would do so at the same time.
            is_understood = code.is_generated or (databases and ("release" in web.keys or not recipe.release))
            has_state = settings.volumes or settings.has_unmounted_data or _KEEPS_CLIENTS_IN_MEMORY & code.dependencies
            if self.workers > 1 and is_understood and not has_state:
                web.keys["replicas"] = 2
            elif has_state:
                state = "writes local files" if settings.has_unmounted_data else "may keep sessions in memory"
                self.app.single_reasons[web.name] = f"it {state}"
        if code.is_generated and code.stack:
            self._generate_files(code.dockerfile, code.stack, recipe, settings)
        project.services += databases
        return project

    def _generate_files(self, dockerfile: str, stack: Stack, recipe: Recipe, settings: Settings) -> None:
        values = {
            name: re.sub(r"\$\{\w+\}", "build", value) for name, value in settings.env.items() if name not in stack.env
        }
        values |= {name: "build" for name in (*settings.secrets, *settings.unset) if not _COMPILED_IN.search(name)}
        if (
            stack.template == "node"
            and recipe.build
            and (public := ", ".join(filter(_COMPILED_IN.search, (*settings.secrets, *settings.unset))))
        ):
            self.app.steps.append(f"Also set {public} with ENV before the build in the Dockerfile: the pages contain them")
        variables = "".join(
            f"{name}='{value}' " for name, value in values.items() if re.fullmatch(r"[\w./:@*,+?=-]+", value)
        )
        files = {dockerfile: stack.render(replace(recipe, links=settings.links, build_variables=variables))}
        if stack is stacks.DJANGO:
            module = stacks.django_settings_module(self.repository)
            files[DJANGO_SETTINGS] = render_template("init/django_settings.py.j2", module)
        self.app.files |= {name: text for name, text in files.items() if name not in self.repository.names}


def _apply(settings: Settings, project: ProjectDraft, databases: list[ServiceDraft]) -> None:
    for draft in project.services:
        draft.env |= settings.env
        keys = {"secrets": dict(settings.secrets), "depends_on": [database.name for database in databases]}
        draft.keys |= {key: value for key, value in keys.items() if value}
        production.add_volumes(draft, settings.volumes, "web")
