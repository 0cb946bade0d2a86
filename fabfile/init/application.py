"""Detect the application in a directory, and generate its services.yml.

The importers do the conversion. This module makes the decisions that they leave to the operator: which service gets the
domain, how a Procfile's dependencies are installed, and the values of the secrets. It reads files and writes none.
"""

from __future__ import annotations

import json
import os
import posixpath
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from ..common.errors import InputError
from ..common.secret_detection import has_private_name
from ..config.services.keys.secrets import all_secret_names
from ..config.services.parser import parse_services
from ..config.yaml.document import parse_yaml
from ..config.yaml.file_reader import null_reader
from ..config.yaml.variables import DOTENV_FILE, VariableResolver
from ..importers.convert import convert_drafts
from ..importers.dockerfile import copied_paths, parse_dockerfile
from ..importers.files import open_project_files
from ..importers.formats.compose_merge import BASE_FILE_NAMES
from ..importers.formats.procfile import read_procfile
from ..importers.model import LOOPBACK_ONLY, ProjectDraft, ServiceDraft, as_mapping
from ..importers.writer import list_required_variables, list_service_steps, render_services_file, render_value
from ..workspace.services_file import SERVICES_FILE
from .compose import builds_image, read_compose_project
from .dockerfiles import MANIFESTS, generate_dockerfile
from .model import ANY_DOMAIN, Application, to_name
from .repository import Repository
from .secrets import collect_secrets, secret_files

_DEFAULT_PORT = 8080
_SITE_DIRECTORIES = ("dist", "_site", "build", "public", "site")
# The package, the page that is only an input of its build, and the build's output directory.
_BUNDLERS = (
    ("vite", "index.html", "./dist"),
    ("react-scripts", "public/index.html", "./build"),
    ("@vue/cli-service", "public/index.html", "./dist"),
)
_SITE_ARCHIVE = ".nexus-site.tar"
_WEB_FILE = re.compile(
    r".*\.(html?|css|m?js|wasm|png|jpe?g|gif|svg|webp|avif|ico|woff2?|[ot]tf|mp[34]|webm|webmanifest)|robots\.txt|sitemap\.xml",
    re.IGNORECASE,
)
_PRIVATE_SUFFIX = re.compile(
    r"\.(sql|dump|db|sqlite3?|log|bak|env|ini|conf|php|py|rb)(\.(gz|bz2|xz|zst|zip))?$", re.IGNORECASE
)
_PROJECT_FILES = ("hosts.yml", SERVICES_FILE)  # editing them must not create a new version of the application
_ENV_FILES = (DOTENV_FILE, ".env.local")
_PACKAGES = (".venv", "venv", "node_modules")
# Debug modes of Flask and Django. Their error pages show source code and settings, and Flask's has a Python console.
_DEBUG_MODE = re.compile(r"""(?m)^DEBUG\s*=\s*True|^[^#\n]*(\.run\(.*debug\s*=\s*True|FLASK_DEBUG[=: '"]+(1|[Tt]rue))""")
_DEBUG_MODE_FILES = ("*.py", "*/app.py", "*/settings.py", "Dockerfile", "Procfile")
_HELLO_PAGE = "<!doctype html>\n<title>Hello</title>\n<h1>Hello from Nexus Ops</h1>\n"


def describe_application(directory: Path, environment: Mapping[str, str], *, domain: str = "") -> Application:
    """Return the files and secrets that the application in `directory` needs.

    Args:
        domain: The web service's domain. Without one, it serves every domain and address over HTTP.

    Raises:
        InputError: The application's files are invalid or cannot be converted.
    """
    detector = _Detector(directory, environment, domain)
    return detector.review() if os.path.lexists(directory / SERVICES_FILE) else detector.describe()


class _Detector:
    """One inspection of a project directory."""

    def __init__(self, directory: Path, environment: Mapping[str, str], domain: str) -> None:
        self._directory, self._environment, self._domain = directory, environment, domain or ANY_DOMAIN
        self._names = sorted(os.listdir(directory))
        self._files = open_project_files(directory)
        self._lookup = VariableResolver(environment, self._files.read)
        self._repository = Repository(directory, environment)
        self._read, self._domains_of = self._repository.read, self._repository.domains_of
        self._app = Application("")
        self._generated: list[str] = []  # the secrets for which app.json requests a random value

    def review(self) -> Application:
        """Return what an existing services.yml still needs."""
        app, text = self._app, self._read(SERVICES_FILE)
        app.found = SERVICES_FILE
        entries = as_mapping(as_mapping(parse_yaml(text, merges=True).value).get("services"))
        project = ProjectDraft([ServiceDraft(name, dict(as_mapping(keys))) for name, keys in entries.items()])
        self._exclude_private_files(project)
        try:
            services = parse_services(text, Path(SERVICES_FILE), self._files.read, self._environment)
        except InputError as error:
            app.steps += [f"Fix {problem}" for problem in error.problems]
            return app
        app.missing_secrets = list(dict.fromkeys(name for service in services for name in all_secret_names(service)))
        app.domains = [name for keys in entries.values() for name in self._domains_of(as_mapping(keys))]
        if self._domain not in (ANY_DOMAIN, *app.domains):
            app.steps.append(f"Set domain: {self._domain} in {SERVICES_FILE}, which init does not change")
        return app

    def describe(self) -> Application:
        """Return a new services.yml and what it needs."""
        app = self._app
        app.found, project = self._detect()
        self._exclude_private_files(project)
        result = convert_drafts(project, app.found, self._files, self._environment, chosen_domain=self._domain)
        app.notes += [
            f"{' '.join(filter(None, (note.service, note.key)))}: {note.text}"
            for note in result.notes
            if note.kind == "lost" or note.key == "allow_from"
        ]
        if not project.services:
            raise InputError(
                [f"{app.found}: no service can be converted", *app.notes], "fix it, then run this command again"
            )
        is_dotenv_unused = DOTENV_FILE in self._names and any(DOTENV_FILE in names for names in app.ignore.values())
        if app.found in ("Dockerfile", "Procfile") and is_dotenv_unused:
            app.notes.append(f"{DOTENV_FILE} is not deployed; to set variables, see docs/guides/configuration.md")
        origin = f" from {app.found}" if app.found else ""
        title = f"Generated{origin} by nexus init. `nexus service.keys` lists all settings."
        app.files[SERVICES_FILE] = "\n".join(render_services_file(project, app.found, title).lines) + "\n"
        app.random_secrets += self._generated
        collect_secrets(self._repository, project, app)
        app.steps += list_service_steps(project)
        self._summarize(project)
        if any(note.kind == "decide" and note.key != "domain" for note in result.notes):
            app.notes.append(f"review the comments in {SERVICES_FILE}: they list the differences from {app.found}")
        return app

    def _detect(self) -> tuple[str, ProjectDraft]:
        for name in BASE_FILE_NAMES:
            if name in self._names:
                return name, read_compose_project(self._repository, name, self._domain, self._app)
        if "Procfile" in self._names and not parse_dockerfile(self._read("Dockerfile")).command:
            return "Procfile", self._procfile()
        if "Dockerfile" in self._names:
            return "Dockerfile", self._dockerfile()
        for package, template, output in _BUNDLERS:
            if os.path.isfile(self._directory / template) and f'"{package}"' in self._read("package.json"):
                if "node_modules" not in self._names:
                    self._app.steps.append("Run: npm install")
                return template, self._single("web", static=output, build=["npm", "run", "build"])
        if "index.html" in self._names:
            return "index.html", self._root_site()
        for name in _SITE_DIRECTORIES:
            if os.path.isfile(self._directory / name / "index.html"):
                return f"{name}/index.html", self._single("web", static=f"./{name}")
        return "", self._hello()

    def _single(self, name: str, **keys: object) -> ProjectDraft:
        return ProjectDraft([ServiceDraft(name, {**keys, "domain": self._domain})])

    def _dockerfile(self) -> ProjectDraft:
        stage = parse_dockerfile(self._read("Dockerfile"))
        project = self._single("web", build=".", port=stage.http_port or _DEFAULT_PORT)
        project.from_docker = True
        if stage.volumes:
            project.services[0].keys["volumes"] = _volume_entries(stage.volumes)
        if not stage.http_port:
            self._app.steps.append(
                f"Change port in {SERVICES_FILE} unless the program listens on $PORT or {_DEFAULT_PORT} (no EXPOSE found)"
            )
        return project

    def _procfile(self) -> ProjectDraft:
        text, has_image = self._read("Procfile"), "Dockerfile" in self._names
        if not has_image and (dockerfile := generate_dockerfile(self._names, self._read)):
            self._app.files["Dockerfile"], has_image = dockerfile, True
        if not has_image:
            text = re.sub(r"(?<=[\s:])python(?=\s)", "python3", text)  # Debian and Ubuntu have no `python`
            for program in dict.fromkeys(re.findall(r"(?m)^[\w-]+:\s*(node|ruby|php|java|gunicorn|uvicorn)\s", text)):
                self._app.steps.append(f"Install {program} on every worker: there is no requirements.txt or package.json")
        # Next to a Procfile, .env is for local development, and could turn on a debug mode.
        project = read_procfile(text, null_reader, self._lookup)
        project.notes = [note for note in project.notes if note.key != "source"]
        for draft in project.services:
            if has_image:
                draft.keys |= {"build": draft.keys.pop("source"), "args": draft.keys.pop("command")}
            if draft.name == "web":
                draft.keys["domain"] = self._domain
                draft.notes = [note for note in draft.notes if note.key != "domain"]
        self._read_app_json(project)
        packages = re.sub(r"(?m)^\s*#.*", "", self._read("requirements.txt")) + self._read("package.json")
        if re.search(r'(?i)psycopg|mysql|redis|mongo|"pg"', packages):
            self._app.notes.append("a Procfile does not describe databases; to add one, see docs/guides/volumes.md")
        return project

    def _read_app_json(self, project: ProjectDraft) -> None:
        """Generate the secrets that Heroku would. Without them, an application may fall back to an insecure default."""
        try:
            variables = as_mapping(as_mapping(json.loads(self._read("app.json"))).get("env"))
        except ValueError:
            return
        names = [name for name in variables if name.isascii() and name.isidentifier()]
        self._generated = [name for name in names if as_mapping(variables[name]).get("generator") == "secret"]
        for draft in project.services:
            for name in self._generated:
                draft.keys.setdefault("secrets", {})[name] = name
        if others := [name for name in names if name not in self._generated]:
            self._app.notes.append(f"app.json lists {', '.join(others)}; to set them, see docs/guides/configuration.md")

    def _root_site(self) -> ProjectDraft:
        """Publish an explicit list of files, because the project directory also has private ones."""
        candidates = {
            name: _file_names(self._directory / name)
            for name in self._names
            if re.fullmatch(r"\w[^$]*|\.well-known", name) and name.isprintable() and name not in _PACKAGES
        }
        public = [name for name, files in candidates.items() if any(map(_WEB_FILE.fullmatch, files))]
        private = sorted({f"*{m[0]}" for name in public for file in candidates[name] if (m := _PRIVATE_SUFFIX.search(file))})
        others = {file for name in public for file in candidates[name] if not _PRIVATE_SUFFIX.search(file)}
        private += sorted(file for file in others if has_private_name(file) and re.fullmatch(r"[\w#][\w .~#-]*", file))
        listed = ", ".join(public) + (f" (without {', '.join(private)})" if private else "")
        self._app.ignore[".gitignore"] = (_SITE_ARCHIVE,)
        self._app.notes.append(f"these become public: {listed}; the list is under build in {SERVICES_FILE}")
        excludes = [f"--exclude={pattern}" for pattern in private]
        return self._single("web", static=_SITE_ARCHIVE, build=["tar", "-cf", _SITE_ARCHIVE, *excludes, *public])

    def _hello(self) -> ProjectDraft:
        name = "hello"
        while os.path.lexists(self._directory / name):  # never publish an existing directory
            name += "-example"
        self._app.files[f"{name}/index.html"] = _HELLO_PAGE
        if any(manifest in self._names for manifest in MANIFESTS):
            self._app.notes.append(
                f"to deploy your own code, add a Dockerfile or a Procfile (web: COMMAND), delete {SERVICES_FILE}, "
                "and run this command again"
            )
        return self._single(
            "hello", source=f"./{name}", command=["python3", "-m", "http.server", str(_DEFAULT_PORT)], port=_DEFAULT_PORT
        )

    def _exclude_private_files(self, project: ProjectDraft) -> None:
        """Keep the state, secrets and locally installed packages out of the services that contain the whole directory."""
        dockerfiles = []
        for draft in project.services:
            if _is_project_root(draft.keys.get("source")):
                self._app.ignore[".nexusignore"] = (*(f"/{name}" for name in _PROJECT_FILES), *_ENV_FILES, *_PACKAGES)
            build = draft.keys.get("build")
            options = {"context": build} if isinstance(build, str) else as_mapping(build)
            if builds_image(draft) and _is_project_root(options.get("context", ".")):
                dockerfiles.append(str(options.get("dockerfile", "Dockerfile")))
        if dockerfiles:
            compose = [name for name in BASE_FILE_NAMES if name in self._names]  # it can contain passwords
            self._exclude_from_images(dockerfiles, [".git", *_ENV_FILES, *compose, *secret_files(project).values()])

    def _exclude_from_images(self, dockerfiles: list[str], private: list[str]) -> None:
        """Exclude the private paths from the build context, except those that a COPY or a `!` pattern names."""
        specific = [name for file in dockerfiles if (name := posixpath.normpath(f"{file}.dockerignore")) in self._names]
        ignore_files = [".dockerignore", *specific]
        named = [path for file in dockerfiles for path in copied_paths(self._read(file))]
        for file in ignore_files:
            with suppress(InputError):  # a link out of the project, for which the operator gets a manual step
                named += re.findall(r"(?m)^!(\S+)", self._read(file))
        needed = {name for name in (*private, *_PACKAGES) if any(_is_within(path, name) for path in named)}
        for file in ignore_files:
            optional = private if file in self._names else [*private, *_PACKAGES]  # its author has decided on packages
            self._app.ignore[file] = (".nexus", *_PROJECT_FILES, *(name for name in optional if name not in needed))
        self._app.notes += [
            f"{name} can end up in the image, because the Dockerfile or .dockerignore names it"
            for name in private
            if name in needed and os.path.lexists(self._directory / name)
        ]

    def _files_with_debug_mode(self) -> list[str]:
        texts = dict(self._app.files)
        for path in (path for pattern in _DEBUG_MODE_FILES for path in self._directory.glob(pattern)):
            name = str(path.relative_to(self._directory))
            with suppress(InputError):  # an unreadable file is no reason to refuse the project
                texts[name] = self._read(name)
        return sorted(name for name, text in texts.items() if _DEBUG_MODE.search(text))

    def _summarize(self, project: ProjectDraft) -> None:
        app = self._app
        if unset := [name for name in list_required_variables(project) if not self._lookup(name)]:
            app.steps.append(f"Set {', '.join(unset)} in {DOTENV_FILE}")
        for draft in project.services:
            if draft.keys.get("allow_from") != list(LOOPBACK_ONLY):
                app.domains += self._domains_of(draft.keys)
            if public := [str(entry) for entry in draft.keys.get("publish", ()) if not str(entry).startswith("127.")]:
                app.notes.append(
                    f"{draft.name} opens {', '.join(public)} to everyone; remove its publish key to prevent that"
                )
        if app.domains and "manage.py" in self._names:
            host = "the server's address" if app.domains[0] == ANY_DOMAIN else app.domains[0]
            app.steps.append(f"Check that Django's ALLOWED_HOSTS includes {host}")
        if app.found and app.domains and (files := self._files_with_debug_mode()):
            app.steps.append(f"Turn off debug mode in {', '.join(files)}: it shows your code and settings to visitors")
        if not app.domains:
            domain = render_value(self._domain)
            app.notes.append(f"no web service was found; to serve one, set its port and domain: {domain} in {SERVICES_FILE}")


def _file_names(path: Path) -> list[str]:
    return [file.name for file in (path.rglob("*") if path.is_dir() else [path])]


def _is_project_root(path: object) -> bool:
    return isinstance(path, str) and posixpath.normpath(path) == "."


def _is_within(path: str, parent: str) -> bool:
    return Path(path.lstrip("/")).is_relative_to(parent)


def _volume_entries(paths: Iterable[str]) -> list[str]:
    """Give each path its own volume, even if their shortened names are equal."""
    volumes: dict[str, str] = {}
    for path in dict.fromkeys(map(posixpath.normpath, paths)):
        name = f"web-{to_name(path)}"
        while name in volumes:
            name += f"-{len(volumes) + 1}"
        volumes[name] = path
    return [f"{name}:{path}" for name, path in volumes.items()]
