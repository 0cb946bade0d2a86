"""Generate the services for a project that has only code, a Dockerfile or a Procfile."""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from typing import NoReturn

from ...common.dockerfile import Stage, parse_dockerfile
from ...common.errors import InputError
from ...common.templates import render_template
from ...config.yaml.file_reader import null_reader
from ...session.workspace.services_file import SERVICES_FILE
from ..importers.builds import to_image_build
from ..importers.formats.procfile import read_procfile
from ..importers.model import ProjectDraft, ServiceDraft
from ..importers.mounts import DROPPED_VOLUME_STEP, find_code_mount
from ..importers.safety import is_console
from ..importers.values import as_list
from . import production, sites, stacks
from .compose import runs_development_server
from .databases import database_of_image
from .model import Application, Settings
from .packages import PYTHON_MANIFESTS, read_dependencies, workspace_dependencies
from .production import Code
from .repository import Repository
from .sources import FRAMEWORK, Source, SourceKind, production_candidates
from .stacks import Recipe, Stack

DJANGO_SETTINGS = "nexus_settings.py"
RAILS_MASTER_KEY = "config/master.key"
OTHER_MANIFESTS = ("Gemfile", "Cargo.toml", "composer.json", "pom.xml", "build.gradle", "build.gradle.kts", "mix.exs")
_DEFAULT_PORT = 8080
_GENERATED_NAMES = ("Dockerfile", "Dockerfile.production", "Dockerfile.nexus")
_SERVER_CODE = r"""^(from|import) (flask|fastapi|django)\b|<\?php|(require\(|from )["']express["']"""
_QUEUES = ("redis", "valkey", "rabbitmq")
_QUEUE_WORKER = re.compile(r"\b(celery|rq)\b.* worker\b|\bsidekiq\b")  # these retry forever without a queue
BACKGROUND_PROCESS = re.compile(r"worker|celery|sidekiq|huey|jobs|consumer|scheduler|beat|clock")  # process names
_KEEPS_CLIENTS_IN_MEMORY = frozenset(("express-session", "socket.io", "flask-socketio"))


def require_dockerfile(reason: str, alternative: str = "") -> NoReturn:
    """Raise InputError for code that `init` cannot build."""
    raise InputError([reason], f"add a Dockerfile{alternative and ' or '}{alternative}, then run this command again")


@dataclass(frozen=True, slots=True)
class CodeReader:
    """One inspection of the code. Files, notes and steps are added to `app`.

    Attributes:
        workers: The number of workers in the cluster.
        development: The supporting services from the project's Compose file, such as databases.
        is_compose_unused: Whether the Compose file runs the application only in development mode. The Dockerfile may then
            be for development too.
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
        """Inspect the code, and return the value for `Application.found` and the services.

        Returns None if there is no code to run.

        Raises:
            InputError: The code needs a Dockerfile.
        """
        repository = self.repository
        dependencies = read_dependencies(repository)
        stack = stacks.find_framework(repository, dependencies)
        if self.source.kind is SourceKind.FRAMEWORK or not any(
            map(repository.has, ("Dockerfile", "Procfile", self.source.path))
        ):
            site = sites.find_hugo_site(repository, self.domain, self.app) or sites.find_exported_site(repository, self.app)
            if not site and not stack:
                site = sites.find_bundled_site(repository, dependencies, self.app)
            if site:
                return site[0], ProjectDraft([ServiceDraft("web", {**site[1], "domain": self.domain})])
        if not (stack or any(map(repository.has, OTHER_MANIFESTS))):
            stack = next((stack for stack in stacks.LANGUAGES if stack.matches(repository, dependencies)), None)
        recipe = stack.inspect(repository, dependencies) if stack else Recipe()
        dockerfile = self._find_dockerfile()
        text = repository.read(dockerfile) if dockerfile else stacks.GENERATED_HEADER
        is_generated = text.startswith(stacks.GENERATED_HEADER)
        stage = parse_dockerfile(text)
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
        if is_generated:
            self.app.used_sources.append(FRAMEWORK)
        found = f"a {stack.name} application" if stack and not dockerfile else dockerfile
        return found, self._for_production(code, recipe, self._web_service(code, recipe))

    def _without_image(self, stack: Stack | None) -> tuple[str, ProjectDraft] | None:
        """Handle code for which no image can be built: return the Procfile's services, or None.

        Raises InputError for any other server code, so that its templates and sources are not published as a static site.
        """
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

    def _find_dockerfile(self) -> str:
        """Return the application's most likely Dockerfile, or an empty string."""
        repository = self.repository
        if self.source.kind in (SourceKind.DOCKERFILE, SourceKind.FRAMEWORK):
            return self.source.path
        if repository.has("Dockerfile") and not (self.is_compose_unused and self._is_for_development()):
            return "Dockerfile"
        names = (name for name in production_candidates(repository, SourceKind.DOCKERFILE) if name != "Dockerfile")
        stages = {name: parse_dockerfile(repository.read(name)) for name in names}
        servers = [name for name, stage in stages.items() if stage.command or stage.http_port]
        return min(servers, key=lambda name: ("prod" not in name, not stages[name].http_port), default="")

    def _is_for_development(self) -> bool:
        has_command = parse_dockerfile(self.repository.read("Dockerfile")).command
        return not has_command or runs_development_server(self.repository, ServiceDraft("web", {"build": "."}))

    def _build_key(self, code: Code) -> str | dict[str, str]:
        """Return the value of the `build` key.

        The build context is the Dockerfile's own directory if that directory has a package manifest and no stack was
        detected at the top. Otherwise it is the project directory.
        """
        parent = code.dockerfile.rpartition("/")[0]
        manifests = (*PYTHON_MANIFESTS, *OTHER_MANIFESTS, "package.json", "go.mod")
        if parent and not code.stack and any(self.repository.has(f"{parent}/{name}") for name in manifests):
            name = code.dockerfile.rpartition("/")[2]
            return parent if name == "Dockerfile" else {"context": parent, "dockerfile": name}
        return "." if code.dockerfile == "Dockerfile" else {"dockerfile": code.dockerfile}

    def _web_service(self, code: Code, recipe: Recipe) -> ProjectDraft:
        port = code.stage.http_port or recipe.port
        if not (port or code.is_generated):
            self.app.notes.append(
                f"{code.dockerfile} has no EXPOSE, so the port of web is a guess; it is also passed as $PORT"
            )
        keys = {"build": self._build_key(code), "port": port or (code.stack.port if code.stack else _DEFAULT_PORT)}
        web = ServiceDraft("web", {**keys, "domain": self.domain})
        project = ProjectDraft([web], from_docker=not code.is_generated)
        if self._procfile_name and self.repository.has(self._procfile_name):
            self._add_procfile_processes(code, project)
        return project

    def _add_procfile_processes(self, code: Code, project: ProjectDraft) -> None:
        """Add the Procfile's release command, workers and schedulers. Any other process may be only for development."""
        skipped = re.findall(r"(?m)^(?!web:)([\w-]+):", self.repository.read(self._procfile_name))
        has_only_server = code.is_generated and code.stack is stacks.GO
        processes = [] if has_only_server else self._procfile(code).services
        for process in processes:
            if (release := process.keys.pop("release", None)) and not production.ignores_arguments(code):
                project.services[0].keys["release"] = release
                skipped = [name for name in skipped if name != "release"]
            if BACKGROUND_PROCESS.search(process.name):
                project.services.append(process)
                skipped = [name for name in skipped if name.lower().replace("_", "-") != process.name]
                self.app.notes.append(f"the Procfile's {process.name} runs in the image of web")
        if skipped:
            self.app.steps.append(
                f"Add the Procfile's {', '.join(skipped)} to {SERVICES_FILE}, if production needs that: "
                "a process is a copy of web with its command as entrypoint, and without port and domain"
            )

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
                if production.ignores_arguments(code):
                    draft.keys["entrypoint"] = ["env"]
            if draft.name == "web":
                draft.keys["domain"] = self.domain
                draft.notes = [note for note in draft.notes if note.key != "domain"]
        if code is None:
            stage = Stage(workdir="/run/source")
            plain = Code(repository=self.repository, dependencies=frozenset(), stack=None, dockerfile="", stage=stage)
            settings = production.configure(plain, self.domain, {}, self.app)[0]
            production.ask_for_volumes(plain, settings, self.app, "web", is_declared=False)
            _apply(settings, project, [])
        return project

    def _for_production(self, code: Code, recipe: Recipe, project: ProjectDraft) -> ProjectDraft:
        """Complete the application's processes in `project`, and add its databases."""
        known = [(draft, database_of_image(str(draft.keys.get("image")))) for draft in self.development.services]
        images = {database.name: str(draft.keys["image"]) for draft, database in known if database}
        if (context := to_image_build(self._build_key(code)).context) != ".":
            code = replace(code, repository=Repository(self.repository.directory / context, {}))
        settings, databases = production.configure(code, self.domain, images, self.app)
        for draft in (draft for draft, database in known if not database):
            if draft.is_database or (draft.new_volumes and not (draft.builds_image or is_console(draft))):
                draft.keys.pop("depends_on", None)
                databases.append(draft)
                url = re.compile(rf"\w+://{re.escape(draft.name)}(:\d+)?(/.*)?")  # no credentials: they may change
                addresses = {name: value for name, value in self.development.development_env.items() if url.fullmatch(value)}
                if addresses and draft.image_name in _QUEUES:
                    settings.env |= addresses
                else:
                    self.app.steps.append(f"Give the application the address of the service {draft.name}")
            elif BACKGROUND_PROCESS.search(draft.name):
                self.app.steps.append(f"Add the Compose file's {draft.name} to {SERVICES_FILE} if production needs it")
            else:
                self.app.notes.append(f"the Compose file's {draft.name} is not deployed")
        if code.stack is stacks.RAILS and self.repository.has(RAILS_MASTER_KEY):
            settings.secrets["RAILS_MASTER_KEY"] = "RAILS_MASTER_KEY"
            project.secret_paths["RAILS_MASTER_KEY"] = RAILS_MASTER_KEY
        build = {"context": ".", "dockerfile": code.dockerfile}
        mounts = (find_code_mount("", path, build, code.repository.files) for path in code.stage.volumes)
        over_code = [mount.target for mount in mounts if mount and mount.is_copied]
        self.app.steps += map(DROPPED_VOLUME_STEP.format, over_code)
        declared = [path for path in code.stage.volumes if path not in over_code]
        settings.guessed_volumes += self.development.development_volumes
        settings.volumes[:0] = declared
        production.ask_for_volumes(code, settings, self.app, "web", is_declared=bool(declared))
        _apply(settings, project, databases)
        has_queue = any(draft.image_name in _QUEUES for draft in databases)
        for draft in project.services:
            if not has_queue and _QUEUE_WORKER.search(" ".join(as_list(draft.keys.get("args")))):
                self.app.steps.append(
                    f"Add a queue for {draft.name} to {SERVICES_FILE}, and give the application its address"
                )
        recipe = replace(recipe, release=recipe.release or production.find_recipe(code)[1].release)
        for web in (draft for draft in project.services if "domain" in draft.keys):
            production.add_release(code, recipe, web, self.app)
            # Replicas that migrate when they start would do so at the same time.
            is_understood = code.is_generated or (databases and ("release" in web.keys or not recipe.release))
            is_understood = is_understood and web.name not in self.app.single_reasons
            has_state = settings.volumes or settings.has_unmounted_data or _KEEPS_CLIENTS_IN_MEMORY & code.dependencies
            if self.workers > 1 and is_understood and not has_state:
                web.keys["replicas"] = 2
            elif has_state:
                state = "writes local files" if settings.has_unmounted_data else "may keep sessions in memory"
                self.app.single_reasons[web.name] = f"it {state}"
        if code.is_generated and code.stack:
            self._generate_files(code.dockerfile, code.stack, recipe, settings, project)
        project.services += databases
        return project

    def _generate_files(
        self, dockerfile: str, stack: Stack, recipe: Recipe, settings: Settings, project: ProjectDraft
    ) -> None:
        """Add the Dockerfile, and for Django the settings module, to `app.files`. Existing files are not replaced."""
        values = {
            name: re.sub(r"\$\{\w+\}", "build", value) for name, value in settings.env.items() if name not in stack.env
        }
        stand_ins = [*settings.secrets, *settings.unset]
        # A Node.js build can compile variables into the pages, so it needs their real values instead of placeholders.
        if stack.template == "node" and recipe.build:
            own = [name for name, secret in settings.secrets.items() if secret not in self.app.random_secrets]
            stand_ins = [name for name in settings.secrets if name not in own]
            recipe = replace(recipe, build_secrets=own, build_arguments=settings.unset)
            if own:
                for draft in project.services:
                    build = draft.keys["build"]
                    long_form = {"context": build} if isinstance(build, str) else build
                    draft.keys["build"] = {**long_form, "secrets": {n: n for n in own}}
        values |= dict.fromkeys(stand_ins, "build")
        variables = "".join(
            f"{name}='{value}' " for name, value in values.items() if re.fullmatch(r"[\w./:@*,+?=-]+", value)
        )
        files = {dockerfile: stack.render(replace(recipe, links=settings.links, build_variables=variables))}
        if stack is stacks.DJANGO:
            module = stacks.django_settings_module(self.repository)
            files[DJANGO_SETTINGS] = render_template("init/django_settings.py.j2", module)
        self.app.files |= {name: text for name, text in files.items() if name not in self.repository.names}


def _apply(settings: Settings, project: ProjectDraft, databases: list[ServiceDraft]) -> None:
    """Add the variables, secrets, volumes and database dependencies to every service in `project`."""
    for draft in project.services:
        draft.env |= settings.env
        keys = {"secrets": dict(settings.secrets), "depends_on": [database.name for database in databases]}
        draft.keys |= {key: value for key, value in keys.items() if value}
        production.add_volumes(draft, settings.volumes, "web")
